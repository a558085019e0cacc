"""The endpoints for `docker volume` and `docker network prune`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from skep.api import codec
from skep.domain.messages import control, files
from skep.domain.messages.execution import ExecMessage, ExecOutput, VolumeAction, VolumeRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Volume
from skep.domain.spec.storage import SHARED
from skep.errors import CallError, Code
from skep.manager.api.dockerapi.calls import Calls
from skep.manager.api.dockerapi.context import CONTROL, Context
from skep.manager.api.dockerapi.core.filters import (
    normalize_bools,
    parse_filters,
    resolve,
    resolve_for_removal,
)
from skep.manager.api.dockerapi.core.volumes import (
    ANONYMOUS,
    volume_object,
    volume_request,
)
from skep.manager.api.dockerapi.messages import Request, Response, json_response

VOLUME_METHOD = "skep.v1.Execution/AccessVolume"
# Prune skips objects that turn out to be in use, belong to someone else, or are already gone.
_SKIPPED_CODES = frozenset((Code.FAILED_PRECONDITION, Code.PERMISSION_DENIED, Code.NOT_FOUND))


class VolumeHandlers:
    """Handlers that create, remove and prune volumes, and prune networks."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._calls = Calls(context)

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Response]]]:
        """Return the handlers, keyed by method and path."""
        return {
            "POST /volumes/create": self._create,
            "DELETE /volumes/{}": self._remove,
            "POST /volumes/prune": self._prune_volumes,
            "POST /networks/prune": self._prune_networks,
        }

    async def _create(self, request: Request, _: str) -> Response:
        """Register a volume. Each node creates it on demand for the tasks that use it."""
        await self._context.authorize("CreateVolume")
        create = volume_request(request.object(), self._calls.new_id())
        await self._calls.call(f"{CONTROL}CreateVolume", create, files.VolumeView)
        # Read the row back, because the call's response does not have its timestamps yet.
        row = resolve(self._context.visible, Volume, create.name)
        return json_response(volume_object(row), 201)

    async def _remove(self, request: Request, ref: str) -> Response:
        """Remove a volume and, like Docker, respond once its files are deleted.

        Nodes that are down delete their files later.
        """
        await self._context.authorize("RemoveVolume")
        try:
            row = resolve_for_removal(self._context.tables, Volume, ref)
            if row.driver == SHARED:
                await self._delete_shared(row)
            await self._remove_row("RemoveVolume", row)
        except CallError as error:
            if error.code is Code.NOT_FOUND and request.flag("force"):
                return Response(204)
            if error.code is Code.FAILED_PRECONDITION:
                raise CallError(Code.ALREADY_EXISTS, error.message) from None
            raise
        await self._calls.wait_until(lambda: not self._is_deleting(row))
        return Response(204)

    def _is_deleting(self, volume: Volume) -> bool:
        return any(
            node.is_responsive and volume.id in {removed.id for removed in node.removed_volumes}
            for node in self._context.tables.all(Node)
        )

    async def _delete_shared(self, volume: Volume) -> None:
        stream = self._context.channel.open(VOLUME_METHOD)
        try:
            request = VolumeRequest(volume=volume.id, action=VolumeAction.DELETE)
            await stream.send(codec.encode(ExecMessage(volume=request)))
            while (frame := await stream.receive()) is not None:
                if problem := codec.decode(ExecOutput, frame).problem:
                    raise CallError(Code.FAILED_PRECONDITION, problem)
        finally:
            await stream.close()

    async def _remove_row(self, method: str, row: Volume | Network) -> None:
        removal = control.RemoveRequest(
            request_id=self._calls.new_id(), ref=row.id, delete_data=True
        )
        await self._calls.call(f"{CONTROL}{method}", removal, control.RemoveResponse)

    async def _prune_volumes(self, request: Request, _: str) -> Response:
        """Remove unused volumes and their files.

        Without the `all` filter, only anonymous volumes are removed. As in Docker, volumes with a
        non-default driver or with driver options are kept.
        """
        await self._context.authorize("RemoveVolume")
        filters = dict(parse_filters(request.query.get("filters", "")))
        include_named = "true" in normalize_bools(filters.pop("all", ()))
        if "true" not in normalize_bools(filters.get("dangling", ("true",))):
            return json_response({"VolumesDeleted": [], "SpaceReclaimed": 0})
        unused = [
            row
            for row in await self._context.select(Volume, {**filters, "dangling": ("true",)})
            if not (row.driver or row.driver_options)
            and (include_named or any(name == ANONYMOUS for name, _ in row.labels))
        ]
        removed = await self._prune("RemoveVolume", unused)
        return json_response({"VolumesDeleted": removed, "SpaceReclaimed": 0})

    async def _prune_networks(self, request: Request, _: str) -> Response:
        await self._context.authorize("RemoveNetwork")
        filters = parse_filters(request.query.get("filters", ""))
        rows = await self._context.select(Network, {**filters, "type": ("custom",)})
        unused = [row for row in rows if not row.is_ingress]
        return json_response({"NetworksDeleted": await self._prune("RemoveNetwork", unused)})

    async def _prune(self, method: str, rows: Iterable[Any]) -> list[str]:
        """Remove as many of the given rows as possible, and return the removed names."""
        names = []
        for row in rows:
            try:
                await self._remove_row(method, row)
            except CallError as error:
                if error.code not in _SKIPPED_CODES:
                    raise
            else:
                names.append(row.name)
        return names
