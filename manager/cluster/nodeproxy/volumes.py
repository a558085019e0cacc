"""Volume file operations: the leader connects a client to a node that has the files.

Streams are routed as in `exec`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial

from skep.api import codec
from skep.domain.base import NodeId, TaskId, VolumeId, replace
from skep.domain.identity import current_caller
from skep.domain.messages.execution import (
    ExecMessage,
    ExecOutput,
    ExecStreamRequest,
    VolumeAction,
    VolumeJob,
    VolumeRequest,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.spec.service import DOCKER, PROCESS
from skep.domain.spec.storage import SHARED
from skep.domain.storage import writes_to_any
from skep.domain.volumes import can_use, volume_name_problem
from skep.errors import CallError, Code, Retryable
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import is_limited
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.orchestration.scheduler.core.requirements import nodes_for
from skep.manager.orchestration.volumes import restores
from skep.manager.workloads.authorization.core.audit import RecordCall, record_denials
from skep.manager.workloads.authorization.core.permissions import check_volume, limited_user
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.losses import is_lost_entirely, resolve_loss
from skep.manager.workloads.resources.core.volumes import describe_usage, find_volume_user, uses
from skep.runtime.env import Env, Stream, StreamHandler

log = logging.getLogger(__name__)

METHOD = "skep.v1.Execution/AccessVolume"
UNLOCK_RETRY_S = 1.0


@dataclass(eq=False)
class VolumeOperations:
    """Serves Execution/AccessVolume."""

    env: Env
    store: Store
    execs: ExecProxy
    note: RecordCall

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
        if volume.is_bind:
            raise failed_precondition(
                f"{volume.name} is a bind mount, not a volume; access its files directly on the "
                "node"
            )
        is_lost = is_lost_volume_restore(view, volume, request)
        if not is_lost and (reason := rejection_reason(view, volume, request.action)):
            raise failed_precondition(reason)
        candidates = candidate_nodes(view, volume, request)
        connected = [node for node in candidates if sessions.session_of(node.id)] or candidates
        node = min(
            connected,
            key=lambda node: (
                node.id not in volume.partly_restored_on,
                bool(volume.old_copy_on(node.id)),
            ),
        )
        if request.action is VolumeAction.BACKUP and (
            reason := restores.incomplete_reason(volume, node.id)
        ):
            raise failed_precondition(reason)
        if request.action is not VolumeAction.MEASURE:
            self.note(METHOD, volume.name, "")
        if request.action is VolumeAction.RESTORE:
            await self._restore(stream, volume, node, sessions, is_lost)
        else:
            await self._run(stream, volume, request.action, node, sessions)

    async def _restore(
        self, stream: Stream, volume: Volume, node: Node, sessions: Dispatcher, is_lost: bool
    ) -> None:
        """Restore a volume while holding its lock (see `restores`).

        If `is_lost` is set, the restored files are assigned to the slots that lost the volume.
        """
        restore_id = self.env.ids.new_id()
        engine = engine_of(self.store.tables, volume, node) if is_lost else ""
        if volume.driver == SHARED:
            # Makes the node create the volume's directory if no task has used it yet.
            engine = PROCESS
        was_intact = False

        def lock(tx: Transaction) -> None:
            nonlocal was_intact
            row = find(tx, Volume, volume.id)
            # Replicas with separate copies keep running while a lost copy is restored.
            in_use = "" if is_lost and row.lost else describe_usage(tx, row)
            if reason := restores.locked_reason(row) or in_use:
                raise failed_precondition(reason)
            was_intact = node.id not in row.partly_restored_on
            tx.update(replace(row, restore_id=restore_id))

        def start_replacing(tx: Transaction) -> None:
            restores.start_replacing(tx, volume.id, restore_id, node.id)

        def finish(tx: Transaction) -> None:
            row = restores.finish(tx, volume.id, restore_id, node.id)
            if is_lost and (current := tx.get(Node, node.id)) is not None:
                resolve_loss(tx, row, current)

        client = RestoreStream(
            stream, partial(self._record, start_replacing), partial(self._record, finish)
        )
        is_rejected = False
        try:
            await self.store.update(lock)
            await self._run(client, volume, VolumeAction.RESTORE, node, sessions, engine)
        except Retryable as error:
            raise CallError(Code.UNAVAILABLE, f"volume {volume.name}: {error}") from None
        except CallError as error:
            # The node uses this code to report that it has not changed any files.
            is_rejected = error.code is Code.FAILED_PRECONDITION
            raise
        finally:
            is_intact = was_intact and (is_rejected or not client.has_input_ended)
            release = self._unlock(volume.id, restore_id, node.id if is_intact else None)
            # This handler is canceled when its client disconnects.
            await asyncio.shield(self.env.spawn(f"volume/unlock/{restore_id}", release))

    async def _record(self, write: Callable[[Transaction], None]) -> None:
        """Commit one step of a restore, or raise CallError if the write fails."""
        try:
            await self.store.update(write)
        except (Retryable, OutcomeUnknown) as error:
            raise CallError(
                Code.UNKNOWN, f"the restore was interrupted ({error}); run it again"
            ) from None

    async def _unlock(self, volume_id: VolumeId, restore_id: str, intact_on: NodeId | None) -> None:
        """Release the restore lock, retrying until it succeeds or leadership is lost."""
        while self.execs.leader.is_leader:
            with contextlib.suppress(Retryable, OutcomeUnknown):
                await self.store.update(
                    lambda tx: restores.unlock(tx, volume_id, restore_id, intact_on)
                )
                return
            await self.env.clock.sleep(UNLOCK_RETRY_S)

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
        candidates = candidate_nodes(view, volume, VolumeRequest(volume=volume.id, action=action))
        node = next(
            (candidate for candidate in candidates if sessions.session_of(candidate.id)),
            candidates[0],
        )
        await self._run(NullStream(), volume, action, node, sessions)

    async def _run(  # noqa: PLR0913 - they describe one request
        self,
        stream: Stream,
        volume: Volume,
        action: VolumeAction,
        node: Node,
        sessions: Dispatcher,
        engine: str = "",
    ) -> None:
        message = ExecStreamRequest(
            stream_id=self.env.ids.new_id(),
            volume=VolumeJob(
                action=action,
                name=volume.name,
                driver=volume.driver,
                driver_options=volume.driver_options,
                engine=engine,
                is_confined=is_limited(current_caller.get()),
            ),
        )
        log.info(
            "volume=%s job=%s node=%s action=%s",
            *(volume.name, message.stream_id, node.name, action.value),
        )
        await self.execs.run_on_node(stream, node.id, message, sessions)


@dataclass(eq=False)
class RestoreStream:
    """A client stream that records the progress of a restore.

    It awaits `before_end` before forwarding the end of the archive, and `done` before reporting
    success.
    """

    stream: Stream
    before_end: Callable[[], Awaitable[None]]
    done: Callable[[], Awaitable[None]]
    has_input_ended: bool = False

    @property
    def peer(self) -> str:
        return self.stream.peer

    @property
    def certificate(self) -> bytes:
        return self.stream.certificate

    async def send(self, frame: bytes) -> None:
        if codec.decode(ExecOutput, frame).exit_code == 0:
            await self.done()
        await self.stream.send(frame)

    async def receive(self) -> bytes | None:
        frame = await self.stream.receive()
        client_input = None if frame is None else codec.decode(ExecMessage, frame).input
        if client_input is not None and client_input.is_end and not self.has_input_ended:
            await self.before_end()
            self.has_input_ended = True
        return frame

    async def close(self) -> None:
        await self.stream.close()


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


def is_lost_volume_restore(view: View, volume: Volume, request: VolumeRequest) -> bool:
    """Return whether a request restores a volume that was lost along with its node."""
    if request.action is not VolumeAction.RESTORE or not volume.lost:
        return False
    # Other slots may still have their own data in the volume.
    target_id = find(view, Node, request.node).id if request.node else None
    return target_id not in _nodes_with_data(view, volume)


def _nodes_with_data(view: View, volume: Volume) -> set[NodeId]:
    """Return the nodes on which tasks may have written to a volume.

    Nodes with read-only use have no data that a restore could overwrite.
    """
    usages = (
        (location, view.named(Service, location.service_name)) for location in volume.locations
    )
    return {
        location.node_id
        for location, service in usages
        if service is None
        or writes_to_any(service.spec, [volume.name])
        or not uses(service.spec, volume.name)
    }


def _tasks_for_lost_slots(view: View, volume: Volume) -> Iterator[Task]:
    """Yield a placeholder task for each slot that lost the volume, running or not."""
    for lost in volume.lost:
        if (service := view.named(Service, lost.service_name)) is not None:
            yield Task(
                id=TaskId(""),
                service_id=service.id,
                service_name=service.name,
                revision=service.task_revision,
                slot=lost.slot,
            )


def engine_of(view: View, volume: Volume, node: Node) -> str:
    """Return the engine to use when restoring a lost volume, based on the services that used it."""
    if is_lost_entirely(volume):
        # Shared volumes are created by Skep's own storage drivers.
        return PROCESS
    services = (view.named(Service, lost.service_name) for lost in volume.lost)
    engine = DOCKER if DOCKER in node.description.engines else PROCESS
    return next((service.spec.task.engine for service in services if service is not None), engine)


def rejection_reason(view: View, volume: Volume, action: VolumeAction) -> str:
    """Return why an action on a volume is not allowed now, or "" if it is."""
    if reason := volume_name_problem(volume.name):
        return f"{reason}, so it has no files; remove it: skep volume rm {volume.id}"
    if action is not VolumeAction.MEASURE and (reason := restores.locked_reason(volume)):
        return reason
    if action is VolumeAction.DELETE:
        if volume.driver != SHARED:
            return f"volume {volume.name!r} is not shared; its files remain on its nodes"
        return find_volume_user(view, volume) or describe_usage(view, volume)
    return describe_usage(view, volume) if action is VolumeAction.RESTORE else ""


def candidate_nodes(view: View, volume: Volume, request: VolumeRequest) -> tuple[Node, ...]:
    """Return the nodes that can operate on a volume's files.

    For a lost volume, these are the nodes that could run its tasks and hold no other task's data.

    Raises:
        CallError: No node qualifies, or several have separate data and none was specified.
    """
    node_ids = {location.node_id for location in volume.locations}
    is_lost = is_lost_volume_restore(view, volume, request)
    if is_lost:
        node_ids = _nodes_with_data(view, volume)
        eligible = set(nodes_for(view, _tasks_for_lost_slots(view, volume)))
        if eligible and eligible <= node_ids:
            raise failed_precondition(
                f"every eligible node already has other tasks' data in volume {volume.name!r}, "
                "which a restore would overwrite; add a node, or share the existing data: skep "
                f"volume restore {volume.name} --empty"
            )
        node_ids = eligible - node_ids
    target_id: NodeId | None = find(view, Node, request.node).id if request.node else None
    if node_ids and target_id is not None and target_id in volume.partly_restored_on:
        node_ids.add(target_id)
    may_have_files = volume.lost or (target_id and volume.old_copy_on(target_id))
    if may_have_files and target_id is not None and request.action is not VolumeAction.RESTORE:
        # A machine that has rejoined may still have the files.
        node_ids.add(target_id)
    candidates = sorted(
        (
            node
            for node in view.all(Node)
            if node.runs_tasks
            and node.is_responsive
            and (target_id is None or node.id == target_id)
            and (node.id in node_ids or (not node_ids and (volume.driver or volume.driver_options)))
            and can_use(node.description.attributes, volume.driver)
        ),
        key=lambda node: node.name,
    )
    if not candidates:
        subject = (
            f"node {request.node} is not ready or does not have"
            if request.node
            else "no ready node has"
        )
        raise failed_precondition(f"{subject} the files of volume {volume.name!r}")
    if len(candidates) > 1 and node_ids and not is_lost:
        names = ", ".join(node.name for node in candidates)
        raise failed_precondition(
            f"nodes {names} each have separate data in volume {volume.name!r}; select one with "
            "--node",
            "node",
        )
    return tuple(candidates)
