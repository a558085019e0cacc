"""List and inspect endpoints, served from the local store."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgspec

from skep.domain.messages import joining
from skep.domain.messages.autolock import GetUnlockKeyRequest, UnlockKeyView
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Config, Network, Object, Secret, Service, Task, Volume
from skep.errors import CallError, Code, Rejected
from skep.manager.api.dockerapi.context import CONTROL, Context
from skep.manager.api.dockerapi.core import objects
from skep.manager.api.dockerapi.core.cluster import info_object, swarm_object, version_object
from skep.manager.api.dockerapi.core.containers import container_list
from skep.manager.api.dockerapi.core.filters import Filters, parse_filters, resolve, select
from skep.manager.api.dockerapi.core.images import image_list, image_object
from skep.manager.api.dockerapi.core.networks import network_object
from skep.manager.api.dockerapi.core.nodes import removed_node_object
from skep.manager.api.dockerapi.core.services import service_object, service_status
from skep.manager.api.dockerapi.core.specs import spec_of_task
from skep.manager.api.dockerapi.core.volumes import volume_object
from skep.manager.api.dockerapi.documents import ObjectCache, in_batches
from skep.manager.api.dockerapi.lists import QUEUE, Part, respond_in_chunks
from skep.manager.api.dockerapi.messages import Request, Response, json_response
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.core.tables import Tables, View

IDENTITY = "skep.v1.Identity/"

Handler = Callable[[Request, str], Awaitable[Response]]


class ReadHandlers:
    """Handlers that list and inspect objects."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._caches: dict[type[Object], ObjectCache] = {
            row_type: ObjectCache(
                context.env, context.store, row_type, converter, context.row_cache
            )
            for row_type, converter in objects.converters(lambda: context.facts).items()
        }

    def handlers(self) -> dict[str, Handler]:
        """Return the handlers, keyed by method and path."""
        handlers: dict[str, Handler] = {
            "GET /_ping": self._ping,
            "GET /version": self._version,
            "GET /info": self._info,
            "GET /swarm": self._swarm,
            "GET /swarm/unlockkey": self._unlock_key,
            "GET /services": self._list_services,
            "GET /services/{}": self._get_service,
            "GET /volumes": self._list_volumes,
            "GET /nodes/{}": self._get_node,
            "GET /containers/json": self._list_containers,
            "GET /networks/{}": self._get_network,
            # Swarm web UIs show nothing at all if one of these lists is missing.
            "GET /images/json": self._list_images,
            "GET /plugins": self._empty_list,
            "GET /system/df": self._disk_usage,
            "GET /distribution/{}/json": self._distribution,
            # `docker inspect` tries each object type in turn until one matches the name.
            "GET /images/{}/json": self._get_image,
            "GET /plugins/{}/json": self._not_found_handler("plugin"),
        }
        for path, kind in (
            ("services", Service),
            ("tasks", Task),
            ("nodes", Node),
            ("networks", Network),
            ("configs", Config),
            ("secrets", Secret),
            ("volumes", Volume),
        ):
            handlers.setdefault(f"GET /{path}", self._list_handler(kind))
            handlers.setdefault(f"GET /{path}/{{}}", self._get_handler(kind))
        return handlers

    @property
    def _tables(self) -> Tables:
        return self._context.tables

    async def _list(
        self,
        kind: type[Object],
        request: Request,
        extra_field: Callable[[Any], bytes] | None = None,
    ) -> AsyncIterator[bytes]:
        """Authorize a list request, and return its objects, which are selected on first use."""
        await self._context.authorize(f"List{kind.__name__}s")
        if kind is Node:
            await self._context.reachability.refresh()
        filters = parse_filters(request.query.get("filters", ""))

        async def encode() -> AsyncIterator[bytes]:
            rows = await self._context.select(kind, filters)
            async for data in self._caches[kind].encode_list(rows, extra_field):
                yield data

        return encode()

    async def _respond(self, *parts: Part) -> Response:
        return await respond_in_chunks(self._context.channel.meter, parts)

    def _list_handler(self, kind: type[Object]) -> Handler:
        async def list_(request: Request, _: str) -> Response:
            return await self._respond(await self._list(kind, request))

        return list_

    def _get_handler(self, kind: type[Object]) -> Handler:
        async def get(request: Request, ref: str) -> Response:
            await self._context.authorize(f"Get{kind.__name__}")
            row = resolve(self._tables, kind, ref)
            return Response(body=self._caches[kind].encode(row))

        return get

    async def _list_services(self, request: Request, _: str) -> Response:
        def status(row: Service) -> bytes:
            counts = service_status(self._tables, row)
            return b'"ServiceStatus":' + msgspec.json.encode(counts)

        extra_field = status if request.flag("status") else None
        return await self._respond(await self._list(Service, request, extra_field))

    async def _get_service(self, request: Request, ref: str) -> Response:
        await self._context.authorize("GetService")
        row = resolve(self._tables, Service, ref)
        if request.flag("insertDefaults"):
            row = self._context.redactor.apply(row)
            return json_response(service_object(self._context.visible, row, insert_defaults=True))
        return Response(body=self._caches[Service].encode(row))

    async def _list_volumes(self, request: Request, _: str) -> Response:
        volumes = await self._list(Volume, request)
        return await self._respond(b'{"Volumes":', volumes, b',"Warnings":null}')

    async def _list_containers(self, request: Request, _: str) -> Response:
        await self._context.authorize("ListTasks")
        filters = parse_filters(request.query.get("filters", ""))
        limit = request.query.get("limit") or "0"
        if not re.fullmatch(r"-?[0-9]{1,9}", limit):
            raise Rejected(f"invalid limit '{limit[:80]}': must be an integer", field="limit")
        return await self._respond(
            self._containers(filters, include_stopped=request.flag("all"), limit=int(limit))
        )

    async def _containers(
        self, filters: Filters, *, include_stopped: bool, limit: int = 0
    ) -> AsyncIterator[bytes]:
        env = self._context.env
        containers = container_list(
            self._context.visible, filters, env.wall(), include_stopped=include_stopped, limit=limit
        )
        async for summary in in_batches(env, containers):
            if summary is not None:
                yield msgspec.json.encode(summary)

    async def _images(self, filters: Filters) -> AsyncIterator[bytes]:
        for image in image_list(await self._redact_tasks(), filters):
            yield msgspec.json.encode(image)

    async def _volume_usages(self) -> AsyncIterator[bytes]:
        unknown = {"Size": -1, "RefCount": -1}
        async for row in in_batches(self._context.env, select(self._context.visible, Volume, {})):
            yield msgspec.json.encode({**volume_object(row), "UsageData": unknown})

    async def _redact_tasks(self) -> View:
        """Return a view redacted for the caller, with its task cache warmed.

        The view caches redacted rows. Reading all tasks and their specs here, while yielding to the
        event loop, makes later synchronous reads cheap.
        """
        view = self._context.visible
        if view is not self._tables:
            async for task in with_pauses(self._context.env, list(self._tables.all(Task))):
                view.get(Task, task.id)
                spec_of_task(view, task)
        return view

    async def _list_images(self, request: Request, _: str) -> Response:
        await self._context.authorize("ListTasks")
        filters = parse_filters(request.query.get("filters", ""))
        return await self._respond(self._images(filters))

    async def _get_image(self, request: Request, ref: str) -> Response:
        await self._context.authorize("ListTasks")
        async with self._context.channel.meter.build_response(QUEUE):
            return json_response(image_object(await self._redact_tasks(), ref))

    async def _get_network(self, request: Request, ref: str) -> Response:
        await self._context.authorize("GetNetwork")
        row = resolve(self._tables, Network, ref)
        if request.flag("verbose"):
            row = self._context.redactor.apply(row)
            return json_response(network_object(self._context.visible, row, verbose=True))
        return Response(body=self._caches[Network].encode(row))

    async def _empty_list(self, request: Request, _: str) -> Response:
        return json_response([])

    async def _disk_usage(self, request: Request, _: str) -> Response:
        """Report disk usage with unknown sizes, because managers do not track them."""
        await self._context.authorize("ListVolumes")
        return await self._respond(
            b'{"LayersSize":0,"BuildCache":[],"Images":',
            self._images({}),
            b',"Containers":',
            self._containers({}, include_stopped=True),
            b',"Volumes":',
            self._volume_usages(),
            b"}",
        )

    async def _get_node(self, request: Request, ref: str) -> Response:
        await self._context.authorize("GetNode")
        local_id = self._context.facts.node_id
        try:
            row = resolve(self._tables, Node, local_id if ref == "self" else ref)
        except CallError as error:
            # Traefik ignores a task if it cannot inspect the task's node.
            placeholder = (
                removed_node_object(self._tables, ref) if error.code is Code.NOT_FOUND else None
            )
            if placeholder is None:
                raise
            return json_response(placeholder)
        return Response(body=self._caches[Node].encode(row))

    def _not_found_handler(self, kind_name: str) -> Handler:
        async def not_found(request: Request, ref: str) -> Response:
            raise CallError(Code.NOT_FOUND, f"No such {kind_name}: {ref[:80]}")

        return not_found

    # ------------------------------------------------------------------------------ the cluster

    async def _ping(self, request: Request, _: str) -> Response:
        return Response(body=b"OK", content_type="text/plain; charset=utf-8")

    async def _version(self, request: Request, _: str) -> Response:
        return json_response(version_object(self._tables, self._context.facts))

    async def _info(self, request: Request, _: str) -> Response:
        await self._context.authorize("GetCluster")
        return json_response(info_object(self._tables, self._context.facts))

    async def _swarm(self, request: Request, _: str) -> Response:
        await self._context.authorize("GetCluster")
        tokens = None
        try:
            tokens = {
                "Worker": await self._token(NodeRole.WORKER),
                "Manager": await self._token(NodeRole.MANAGER),
            }
        except CallError as error:
            # Callers that may not read the join tokens still get the rest of the object.
            if error.code is not Code.PERMISSION_DENIED:
                raise
        return json_response(swarm_object(self._tables, self._context.facts, tokens))

    async def _token(self, role: NodeRole) -> str:
        request = joining.GetJoinTokenRequest(role=role)
        response = await self._context.channel.call(
            f"{IDENTITY}GetJoinToken", request, joining.GetJoinTokenResponse
        )
        return response.token

    async def _unlock_key(self, request: Request, _: str) -> Response:
        key = await self._context.channel.call(
            f"{CONTROL}GetUnlockKey", GetUnlockKeyRequest(), UnlockKeyView
        )
        return json_response({"UnlockKey": key.unlock_key})

    async def _distribution(self, request: Request, ref: str) -> Response:
        """Return an empty digest.

        Clients query the digest to pin the image, but managers do that when the spec is written.
        """
        return json_response(
            {"Descriptor": {"mediaType": "", "digest": "", "size": 0}, "Platforms": []}
        )
