"""List and inspect endpoints, served from the local store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from skep.domain.base import get_wire_name
from skep.domain.messages import joining
from skep.domain.messages.autolock import GetUnlockKeyRequest, UnlockKeyView
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Config, Network, Object, Secret, Service, Task, Volume
from skep.errors import CallError, Code
from skep.manager.control.pauses import with_pauses
from skep.manager.dockerapi.context import CONTROL, Context
from skep.manager.dockerapi.core import objects
from skep.manager.dockerapi.core.cluster import info_object, swarm_object, version_object
from skep.manager.dockerapi.core.containers import container_list
from skep.manager.dockerapi.core.filters import Filters, parse_filters, resolve, select
from skep.manager.dockerapi.core.images import image_list, image_object
from skep.manager.dockerapi.core.networks import network_object
from skep.manager.dockerapi.core.nodes import removed_node
from skep.manager.dockerapi.core.services import service_object, service_status
from skep.manager.dockerapi.core.specs import spec_of_task
from skep.manager.dockerapi.core.volumes import volume_object
from skep.manager.dockerapi.documents import Documents, in_parts
from skep.manager.dockerapi.messages import Answer, Request, answer
from skep.manager.store.core.tables import Tables, View

IDENTITY = "skep.v1.Identity/"

Handler = Callable[[Request, str], Awaitable[Answer]]


class Reads:
    """Handlers that list and inspect objects."""

    def __init__(self, context: Context) -> None:
        self._context = context
        env, store = context.env, context.store
        self._documents: dict[type[Object], Documents] = {
            row_type: Documents(env, store, row_type, converter)
            for row_type, converter in objects.kinds(lambda: context.facts).items()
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
            "GET /plugins": self._none,
            "GET /system/df": self._usage,
            "GET /distribution/{}/json": self._distribution,
            # `docker inspect` tries each object type in turn until one matches the name.
            "GET /images/{}/json": self._get_image,
            "GET /plugins/{}/json": self._missing("plugin"),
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
            handlers.setdefault(f"GET /{path}", self._lister(kind))
            handlers.setdefault(f"GET /{path}/{{}}", self._getter(kind))
        return handlers

    @property
    def _tables(self) -> Tables:
        return self._context.tables

    async def _rows(self, kind: type[Object], request: Request) -> list[Any]:
        await self._context.allow(f"List{get_wire_name(kind)}s")
        if kind is Node:
            await self._context.reachability.refresh()
        filters = parse_filters(request.query.get("filters", ""))
        return await self._context.select(kind, filters)

    def _lister(self, kind: type[Object]) -> Handler:
        async def list_(request: Request, _: str) -> Answer:
            rows = await self._rows(kind, request)
            return Answer(body=await self._documents[kind].list(rows))

        return list_

    def _getter(self, kind: type[Object]) -> Handler:
        async def get(request: Request, ref: str) -> Answer:
            await self._context.allow(f"Get{get_wire_name(kind)}")
            row = resolve(self._tables, kind, ref)
            return Answer(body=self._documents[kind].of(row))

        return get

    async def _list_services(self, request: Request, _: str) -> Answer:
        rows, cache = await self._rows(Service, request), self._documents[Service]

        def status(row: Service) -> bytes:
            counts = service_status(self._tables, row)
            return b'"ServiceStatus":' + msgspec.json.encode(counts)

        extra_field = status if request.flag("status") else None
        return Answer(body=await cache.list(rows, extra_field))

    async def _get_service(self, request: Request, ref: str) -> Answer:
        await self._context.allow("GetService")
        row = resolve(self._tables, Service, ref)
        if request.flag("insertDefaults"):
            row = self._context.redactor.apply(row)
            return answer(service_object(self._context.visible, row, has_defaults=True))
        return Answer(body=self._documents[Service].of(row))

    async def _list_volumes(self, request: Request, _: str) -> Answer:
        rows = await self._rows(Volume, request)
        volumes = await self._documents[Volume].list(rows)
        return Answer(body=b'{"Volumes":' + volumes + b',"Warnings":null}')

    async def _list_containers(self, request: Request, _: str) -> Answer:
        await self._context.allow("ListTasks")
        filters = parse_filters(request.query.get("filters", ""))
        return answer(await self._containers(filters, is_all=request.flag("all")))

    async def _containers(self, filters: Filters, *, is_all: bool) -> list[dict[str, Any]]:
        env = self._context.env
        containers = container_list(self._context.visible, filters, env.wall(), is_all=is_all)
        return [summary async for summary in in_parts(env, containers) if summary is not None]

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

    async def _list_images(self, request: Request, _: str) -> Answer:
        await self._context.allow("ListTasks")
        filters = parse_filters(request.query.get("filters", ""))
        return answer(image_list(await self._redact_tasks(), filters))

    async def _get_image(self, request: Request, ref: str) -> Answer:
        await self._context.allow("ListTasks")
        return answer(image_object(await self._redact_tasks(), ref))

    async def _get_network(self, request: Request, ref: str) -> Answer:
        await self._context.allow("GetNetwork")
        row = resolve(self._tables, Network, ref)
        if request.flag("verbose"):
            return answer(network_object(self._tables, row, is_verbose=True))
        return Answer(body=self._documents[Network].of(row))

    async def _none(self, request: Request, _: str) -> Answer:
        return answer([])

    async def _usage(self, request: Request, _: str) -> Answer:
        """Report disk usage with unknown sizes, because managers do not track them."""
        await self._context.allow("ListVolumes")
        unknown = {"Size": -1, "RefCount": -1}
        volumes = [
            {**volume_object(row), "UsageData": unknown} for row in select(self._tables, Volume, {})
        ]
        containers = await self._containers({}, is_all=True)
        images = image_list(await self._redact_tasks(), {})
        empty: dict[str, Any] = {"LayersSize": 0, "BuildCache": []}
        return answer({**empty, "Images": images, "Containers": containers, "Volumes": volumes})

    async def _get_node(self, request: Request, ref: str) -> Answer:
        await self._context.allow("GetNode")
        local_id = self._context.facts.node_id
        try:
            row = resolve(self._tables, Node, local_id if ref == "self" else ref)
        except CallError as error:
            # Traefik ignores a task if it cannot inspect the task's node.
            placeholder = removed_node(self._tables, ref) if error.code is Code.NOT_FOUND else None
            if placeholder is None:
                raise
            return answer(placeholder)
        return Answer(body=self._documents[Node].of(row))

    def _missing(self, what: str) -> Handler:
        async def not_found(request: Request, ref: str) -> Answer:
            raise CallError(Code.NOT_FOUND, f"No such {what}: {ref[:80]}")

        return not_found

    # ------------------------------------------------------------------------------ the cluster

    async def _ping(self, request: Request, _: str) -> Answer:
        return Answer(body=b"OK", kind="text/plain; charset=utf-8")

    async def _version(self, request: Request, _: str) -> Answer:
        return answer(version_object(self._tables, self._context.facts))

    async def _info(self, request: Request, _: str) -> Answer:
        await self._context.allow("GetCluster")
        return answer(info_object(self._tables, self._context.facts))

    async def _swarm(self, request: Request, _: str) -> Answer:
        await self._context.allow("GetCluster")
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
        return answer(swarm_object(self._tables, self._context.facts, tokens))

    async def _token(self, role: NodeRole) -> str:
        request = joining.GetJoinTokenRequest(role=role)
        response = await self._context.channel.call(
            f"{IDENTITY}GetJoinToken", request, joining.GetJoinTokenResponse
        )
        return response.token

    async def _unlock_key(self, request: Request, _: str) -> Answer:
        key = await self._context.channel.call(
            f"{CONTROL}GetUnlockKey", GetUnlockKeyRequest(), UnlockKeyView
        )
        return answer({"UnlockKey": key.unlock_key})

    async def _distribution(self, request: Request, ref: str) -> Answer:
        """Return an empty digest.

        Clients query the digest to pin the image, but managers do that when the spec is written.
        """
        return answer({"Descriptor": {"mediaType": "", "digest": "", "size": 0}, "Platforms": []})
