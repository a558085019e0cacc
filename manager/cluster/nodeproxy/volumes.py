"""Volume file operations: the leader connects a client to a node that has the files.

Streams are routed as in `exec`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from skep.api import codec
from skep.domain.base import replace
from skep.domain.identity import current_caller
from skep.domain.messages.execution import (
    ExecMessage,
    ExecStreamRequest,
    VolumeAction,
    VolumeRequest,
)
from skep.domain.rows.objects import Volume
from skep.errors import CallError, Code
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import caller_principal
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.workloads.authorization.core.audit import RecordCall, record_denials
from skep.manager.workloads.authorization.core.permissions import (
    check_deleted_copies,
    check_volume,
    limited_user,
)
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import (
    build_job,
    choose_node,
    rejection_reason,
)
from skep.runtime.env import Env, Stream, StreamHandler

log = logging.getLogger(__name__)

METHOD = "skep.v1.Execution/AccessVolume"


@dataclass(eq=False)
class VolumeOperations:
    """Serves Execution/AccessVolume."""

    env: Env
    store: Store
    execs: ExecProxy
    note: RecordCall
    serve_archive: Callable[[ExecProxy, Stream, VolumeRequest], Awaitable[None]]
    """Runs an authorized export or import, which is an operation."""

    def streams(self, leader: LeaderClient) -> dict[str, StreamHandler]:
        """Return the handlers, keyed by method name."""
        return leader.stream_handlers(METHOD, self._serve, self.execs.relay)

    async def _serve(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        request = codec.decode(ExecMessage, frame).volume
        if request is None:
            raise CallError(Code.INVALID_ARGUMENT, "volume: a volume and an action are required")
        await catch_up(self.store)
        view = self.store.tables
        volume = find(view, Volume, request.volume)
        user = limited_user(view, current_caller.get())
        if user is not None:
            with record_denials(self.note, METHOD, volume.name):
                check_volume(view, user, volume)
                if request.action is VolumeAction.DELETE:
                    check_deleted_copies(user, volume, None)
        if volume.is_bind:
            raise failed_precondition(
                f"{volume.name} is a bind mount, not a volume; access its files directly on the "
                "node"
            )
        if reason := rejection_reason(view, volume, request.action):
            raise failed_precondition(reason)
        if request.action is not VolumeAction.MEASURE:
            self.note(METHOD, volume.name, "")
        if request.action in (VolumeAction.EXPORT, VolumeAction.IMPORT):
            await self.serve_archive(self.execs, stream, replace(request, volume=volume.id))
        else:
            await self._run(stream, volume, request, sessions)

    async def delete(self, volume: Volume) -> None:
        """Delete the files of an unused shared volume.

        Raises:
            CallError: The volume cannot be deleted, or this manager is not the leader.
            StreamBroken: The connection to the node was lost.
        """
        view, action = self.store.tables, VolumeAction.DELETE
        sessions = self.execs.leader.dispatcher
        if sessions is None:
            raise CallError(Code.UNAVAILABLE, "this manager is not the leader")
        if reason := rejection_reason(view, volume, action):
            raise failed_precondition(reason)
        request = VolumeRequest(volume=volume.id, action=action)
        await self._run(NullStream(), volume, request, sessions)

    async def _run(
        self, stream: Stream, volume: Volume, request: VolumeRequest, sessions: Dispatcher
    ) -> None:
        view, action = self.store.tables, request.action
        node = choose_node(view, volume, request, lambda id_: bool(sessions.session_of(id_)))
        message = ExecStreamRequest(
            stream_id=self.env.ids.new_id(),
            principal=caller_principal(current_caller.get()),
            volume=build_job(volume, action, node.id),
        )
        log.info(
            "volume=%s job=%s node=%s action=%s",
            *(volume.name, message.stream_id, node.name, action.value),
        )
        await self.execs.run_on_node(stream, node.id, message, sessions)


class NullStream:
    """A no-op client stream for manager-initiated operations. It never closes."""

    peer = ""
    certificate = b""

    async def send(self, frame: bytes) -> None:
        """Discard the output. Errors are raised by the code that runs the operation."""

    async def receive(self) -> bytes | None:
        await asyncio.Event().wait()
        return None

    async def close(self) -> None:
        """Do nothing, because there is no connection."""
