"""Work on volumes' files: the leader connects a client with a node that has them.

The way is that of programs in tasks (see `programs`).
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
    ExecSpec,
    ExecStreamRequest,
    VolumeAction,
    VolumeJob,
    VolumeRequest,
)
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.spec.service import DOCKER, PROCESS
from skep.domain.spec.storage import SHARED
from skep.domain.storage import writes_to_any
from skep.domain.volumes import can_use, why_invalid_name
from skep.errors import CallError, Code, Retryable
from skep.manager.authorization.core.audit import Note, note_denials
from skep.manager.authorization.core.permissions import check_volume, limited_user
from skep.manager.dispatcher.actor import Dispatcher
from skep.manager.leader.client import LeaderClient, catch_up
from skep.manager.nodeproxy.programs import Execs
from skep.manager.resources.core.checks import why_needed
from skep.manager.resources.core.find import find
from skep.manager.resources.core.losses import is_lost_as_a_whole, resolve_loss
from skep.manager.resources.core.volume_users import VolumeMatcher
from skep.manager.resources.core.volumes import uses, why_in_use
from skep.manager.rpc.errors import failed_precondition
from skep.manager.scheduler.core.requirements import nodes_for
from skep.manager.services import restores
from skep.manager.services.authors import is_limited
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import OutcomeUnknown, Store
from skep.runtime.env import Env, Stream, StreamHandler

log = logging.getLogger(__name__)

METHOD = "skep.v1.Execution/Volume"
UNLOCK_RETRY_S = 1.0


@dataclass(eq=False)
class VolumeJobs:
    """Serves Execution/Volume."""

    env: Env
    store: Store
    execs: Execs
    note: Note

    def streams(self, leader: LeaderClient) -> dict[str, StreamHandler]:
        """Handlers by method name."""
        return leader.streams(METHOD, self._serve, self.execs.relay)

    async def _serve(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        request = codec.decode(ExecMessage, frame).volume
        if request is None:
            raise CallError(Code.INVALID_ARGUMENT, "volume: which one, and what to do, is missing")
        await catch_up(self.store)
        view = self.store.tables
        volume = find(view, Volume, request.volume)
        user = limited_user(view, current_caller.get())
        if user is not None:
            with note_denials(self.note, METHOD, volume.name):
                check_volume(view, user, volume)
        if volume.is_bind:
            raise failed_precondition(
                f"{volume.name} is a bind mount, not a volume; work on its files on the node"
            )
        is_lost = is_for_lost(view, volume, request)
        if not is_lost and (why := why_refused(view, volume, request.action)):
            raise failed_precondition(why)
        candidates = nodes_with(view, volume, request)
        connected = [node for node in candidates if sessions.session_of(node.id)] or candidates
        node = min(connected, key=lambda node: node.id not in volume.partly_restored_on)
        if request.action is VolumeAction.BACKUP and (
            why := restores.why_incomplete(volume, node.id)
        ):
            raise failed_precondition(why)
        if request.action is not VolumeAction.MEASURE:
            self.note(METHOD, volume.name, "")
        if request.action is VolumeAction.RESTORE:
            await self._restore(stream, volume, node, sessions, is_lost)
        else:
            await self._run(stream, volume, request.action, node, sessions)

    async def _restore(
        self, stream: Stream, volume: Volume, node: Node, sessions: Dispatcher, is_lost: bool
    ) -> None:
        """Restore a volume under a lock; see `restores`. With `is_lost`, give the files to the
        slots that have lost the volume."""
        restore_id = self.env.ids.new_id()
        engine = engine_of(self.store.tables, volume, node) if is_lost else ""
        was_intact = False

        def lock(tx: Transaction) -> None:
            nonlocal was_intact
            row = find(tx, Volume, volume.id)
            # Replicas with separate copies keep running while a lost copy is restored.
            in_use = "" if is_lost and row.lost else why_in_use(tx, row)
            if why := restores.why_locked(row) or in_use:
                raise failed_precondition(why)
            was_intact = node.id not in row.partly_restored_on
            tx.update(replace(row, restore_id=restore_id))

        def start_replacing(tx: Transaction) -> None:
            restores.start_replacing(tx, volume.id, restore_id, node.id)

        def finish(tx: Transaction) -> None:
            row = restores.finish(tx, volume.id, restore_id, node.id)
            if is_lost and (current := tx.get(Node, node.id)) is not None:
                resolve_loss(tx, row, current)

        client = Restored(
            stream, partial(self._record, start_replacing), partial(self._record, finish)
        )
        is_rejected = False
        try:
            await self.store.update(lock)
            await self._run(client, volume, VolumeAction.RESTORE, node, sessions, engine)
        except Retryable as error:
            raise CallError(Code.UNAVAILABLE, f"volume {volume.name}: {error}") from None
        except CallError as error:
            # The node reports in this way that it has not changed any files.
            is_rejected = error.code is Code.FAILED_PRECONDITION
            raise
        finally:
            is_intact = was_intact and (is_rejected or not client.has_input_ended)
            release = self._unlock(volume.id, restore_id, node.id if is_intact else None)
            # This handler is cancelled when its client disconnects.
            await asyncio.shield(self.env.spawn(f"volume/unlock/{restore_id}", release))

    async def _record(self, write: Callable[[Transaction], None]) -> None:
        """Commit a step of a restore. Raises CallError."""
        try:
            await self.store.update(write)
        except (Retryable, OutcomeUnknown) as error:
            raise CallError(
                Code.UNKNOWN, f"the restore was interrupted ({error}); run it again"
            ) from None

    async def _unlock(self, volume_id: VolumeId, restore_id: str, intact_on: NodeId | None) -> None:
        """Retry until the lock is released, or is the next leader's to release."""
        while self.execs.leader.is_here:
            with contextlib.suppress(Retryable, OutcomeUnknown):
                await self.store.update(
                    lambda tx: restores.unlock(tx, volume_id, restore_id, intact_on)
                )
                return
            await self.env.clock.sleep(UNLOCK_RETRY_S)

    async def delete(self, volume: Volume) -> None:
        """Delete the files of a shared volume that nothing uses. Raises CallError, StreamBroken."""
        view, action = self.store.tables, VolumeAction.DELETE
        sessions = self.execs.leader.dispatcher
        if sessions is None:
            raise CallError(Code.UNAVAILABLE, "this manager does not lead")
        if why := why_refused(view, volume, action):
            raise failed_precondition(why)
        found = nodes_with(view, volume, VolumeRequest(volume=volume.id, action=action))
        node = next((each for each in found if sessions.session_of(each.id)), found[0])
        await self._run(Unattended(), volume, action, node, sessions)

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
            # Releases that know no such work look for this task, and refuse the request.
            task_id=TaskId(""),
            spec=ExecSpec(argv=()),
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
class Restored:
    """A client's stream during a restore. The end of the archive is passed on once `before_end` has
    returned, and success once `done` has."""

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
        given = None if frame is None else codec.decode(ExecMessage, frame).input
        if given is not None and given.is_end and not self.has_input_ended:
            await self.before_end()
            self.has_input_ended = True
        return frame

    async def close(self) -> None:
        await self.stream.close()


class Unattended:
    """The client's stream of work that no client has asked for. It is open until the work ends."""

    peer = ""
    certificate = b""

    async def send(self, frame: bytes) -> None:
        """Ignore the output. Errors are raised by what runs the work."""

    async def receive(self) -> bytes | None:
        await asyncio.Event().wait()
        return None

    async def close(self) -> None:
        """Nothing is open."""


def is_for_lost(view: View, volume: Volume, request: VolumeRequest) -> bool:
    """Whether files are to be restored for slots that have lost the volume with a node."""
    if request.action is not VolumeAction.RESTORE or not volume.lost:
        return False
    # Others may have files of their own in it.
    wanted = find(view, Node, request.node).id if request.node else None
    return wanted not in _nodes_with_data(view, volume)


def _nodes_with_data(view: View, volume: Volume) -> set[NodeId]:
    """The nodes where tasks may have written to a volume. Those that only read it have nothing that
    a restore could replace."""
    users = ((place, view.named(Service, place.service_name)) for place in volume.places)
    return {
        place.node_id
        for place, user in users
        if user is None
        or writes_to_any(user.spec, [volume.name])
        or not uses(user.spec, volume.name)
    }


def _tasks_without(view: View, volume: Volume) -> Iterator[Task]:
    """A task for each slot that has lost the volume, whether or not its service runs at present."""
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
    """The engine whose tasks have lost a volume."""
    if is_lost_as_a_whole(volume):
        # Shared volumes are created by Skep's own storage drivers.
        return PROCESS
    services = (view.named(Service, lost.service_name) for lost in volume.lost)
    engine = DOCKER if DOCKER in node.description.engines else PROCESS
    return next((each.spec.task.engine for each in services if each is not None), engine)


def why_refused(view: View, volume: Volume, action: VolumeAction) -> str:
    """Why this can't be done with a volume now; empty if it can."""
    if why := why_invalid_name(volume.name):
        return f"{why}, so it has no files; remove it: skep volume rm {volume.id}"
    if action is not VolumeAction.MEASURE and (why := restores.why_locked(volume)):
        return why
    if action is VolumeAction.DELETE:
        if volume.driver != SHARED:
            return f"volume {volume.name!r} is not shared, and its files stay on its nodes"
        why = why_needed(view, f"volume {volume.name!r}", VolumeMatcher(volume.name).is_used_by)
        return why or why_in_use(view, volume)
    return why_in_use(view, volume) if action is VolumeAction.RESTORE else ""


def nodes_with(view: View, volume: Volume, request: VolumeRequest) -> tuple[Node, ...]:
    """The nodes that can work on a volume's files, at least one; for a lost volume, those that
    could run its tasks, and where no other task has files of its own. Raises CallError."""
    places = {place.node_id for place in volume.places}
    is_lost = is_for_lost(view, volume, request)
    if is_lost:
        places = _nodes_with_data(view, volume)
        able = set(nodes_for(view, _tasks_without(view, volume)))
        if able and able <= places:
            raise failed_precondition(
                f"every node that could run the tasks without volume {volume.name!r} has files of "
                "other tasks in it, which a restore would replace; add a node, or let them share "
                f"these files: skep volume restore {volume.name} --empty"
            )
        places = able - places
    wanted: NodeId | None = find(view, Node, request.node).id if request.node else None
    if places and wanted is not None and wanted in volume.partly_restored_on:
        places.add(wanted)
    if volume.lost and wanted is not None and request.action is not VolumeAction.RESTORE:
        # A machine that has joined again may still have the files.
        places.add(wanted)
    found = sorted(
        (
            node
            for node in view.all(Node)
            if node.runs_tasks
            and node.state is NodeState.READY
            and (wanted is None or node.id == wanted)
            and (node.id in places or (not places and (volume.driver or volume.driver_options)))
            and can_use(node.description.notes, volume.driver)
        ),
        key=lambda node: node.name,
    )
    if not found:
        where = f"node {request.node} is not" if request.node else "no node is"
        raise failed_precondition(f"{where} ready that has the files of volume {volume.name!r}")
    if len(found) > 1 and places and not is_lost:
        names = ", ".join(node.name for node in found)
        raise failed_precondition(
            f"each of {names} has files of its own in volume {volume.name!r}; say which by --node",
            "node",
        )
    return tuple(found)
