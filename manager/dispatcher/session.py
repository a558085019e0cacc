"""A worker's session on the leader: sends assignments, and receives heartbeats and task statuses.

What to send is determined only when the stream is ready, so nothing piles up for a slow worker.
Each batch of statuses is committed before the next is read, so a worker can't report faster than
the database can store.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from skep.api import codec
from skep.domain.base import NodeId, SessionId, TaskId, replace
from skep.domain.digest import is_digest
from skep.domain.messages.session import (
    AssignmentSet,
    Drained,
    Heartbeat,
    ImageRequest,
    ImageResponse,
    LeaderMessage,
    StatusBatch,
    StatusesStored,
    VolumeDeleted,
    WorkerMessage,
)
from skep.errors import CallError, Code, Retryable
from skep.manager.dispatcher.core.assignments import SentAssignments
from skep.manager.dispatcher.core.statuses import TEXT_LIMIT
from skep.manager.dispatcher.draining import DrainedTasks
from skep.runtime.actor import Reply
from skep.runtime.env import Env, Stream

# The most queued messages; a worker with more has stopped reading.
MESSAGES_LIMIT = 256
# How many sessions look for changes in one round of the event loop. One commit may concern a
# thousand workers, and Raft's messages must get through meanwhile. Changes for those that wait are
# sent together: with 16 at once, 30,000 tasks took half as long again to start.
SESSIONS_AT_ONCE = 4
# Changes within this time are sent together.
COALESCE_S = 0.005


@dataclass
class SessionHooks:
    """Functions of the dispatcher that a session calls.

    `active` records activity, `store` commits task statuses, `volume_deleted` what became of a
    removed volume's files, `lacking` returns the assignments to
    send (see `SentAssignments.update`), and `drained` returns the drained tasks besides the given
    ones. All sessions share `turns`.
    """

    active: Callable[[], None]
    store: Callable[[StatusBatch], Awaitable[None]]
    volume_deleted: Callable[[VolumeDeleted], Awaitable[None]]
    lacking: Callable[[SentAssignments, bool], list[AssignmentSet]]
    drained: Callable[[set[TaskId]], DrainedTasks]
    turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(SESSIONS_AT_ONCE))


@dataclass
class Session:
    """The stream of a registered worker, until it breaks or a new session replaces it. With
    `is_draining`, some tasks that should stop still get new connections."""

    env: Env
    node_id: NodeId
    session_id: SessionId
    stream: Stream
    hooks: SessionHooks
    active_at: float
    sent: SentAssignments = field(default_factory=SentAssignments)
    is_draining: bool = False
    _messages: deque[LeaderMessage] = field(default_factory=deque)
    _wake: asyncio.Event = field(default_factory=asyncio.Event)
    _is_changed: bool = False
    _has_new_policies: bool = False
    _drained: set[TaskId] = field(default_factory=set)
    _questions: dict[str, Reply[ImageResponse]] = field(default_factory=dict)
    _end: CallError | None = None

    def changed(self, *, has_new_policies: bool = False) -> None:
        """Check what to send, because something about this worker has changed. `has_new_policies`:
        its tasks may have to be stopped in another way."""
        self._is_changed = True
        self._has_new_policies |= has_new_policies
        self._wake.set()

    def send(self, message: LeaderMessage) -> None:
        """Queue a message. If too many are queued, the worker isn't reading, and the session
        ends."""
        if len(self._messages) >= MESSAGES_LIMIT:
            self.end(CallError(Code.RESOURCE_EXHAUSTED, "this worker does not read its messages"))
            return
        self._messages.append(message)
        self._wake.set()

    async def ask(self, question: ImageRequest) -> ImageResponse:
        """Ask the worker about an image. It may never answer, so the caller needs a deadline.
        Raises Retryable if the session ends first."""
        reply = self._questions[question.request_id] = Reply()
        try:
            self.send(LeaderMessage(image=question))
            return await reply.wait()
        finally:
            del self._questions[question.request_id]

    def end(self, why: CallError) -> None:
        """End the session with this error."""
        self._end = why
        self._wake.set()

    async def run(self) -> None:
        """Serve the worker until it disconnects; raises the error that ends its session."""
        reader = self.env.spawn(f"session/read/{self.node_id}", self._read())
        reader.add_done_callback(lambda _: self._wake.set())
        try:
            while not reader.done() and self._end is None:
                await self._wake.wait()
                self._wake.clear()
                await self._send_messages()
                if self._is_changed:
                    self._is_changed = False
                    await self._send_changes()
                    await self.env.clock.sleep(COALESCE_S)
        finally:
            reader.cancel()
            for reply in self._questions.values():
                reply.fail(Retryable(f"the session of node {self.node_id} has ended"))
        error = None if reader.cancelled() or not reader.done() else reader.exception()
        if self._end is not None or error is not None:
            raise self._end or error or AssertionError

    async def _send_messages(self) -> None:
        while self._messages:
            await self._send(self._messages.popleft())

    async def _send_changes(self) -> None:
        async with self.hooks.turns:
            has_new_policies, self._has_new_policies = self._has_new_policies, False
            assignments = self.hooks.lacking(self.sent, has_new_policies)
            self._drained &= self.sent.tasks.keys()
            drained = self.hooks.drained(self._drained)
            self.is_draining = drained.is_waiting
            # The next session's turn is in the next round of the event loop.
            await self.env.clock.sleep(0)
        for each in assignments:
            await self._send(LeaderMessage(assignments=each))
        if drained.ready:
            await self._send(LeaderMessage(drained=Drained(task_ids=drained.ready)))
            self._drained |= set(drained.ready)

    async def _read(self) -> None:
        while self._end is None and (frame := await self.stream.receive()) is not None:
            await self.env.turn()
            message = codec.decode(WorkerMessage, frame)
            if message.heartbeat is not None:
                self.hooks.active()
                self.send(LeaderMessage(heartbeat=Heartbeat(number=message.heartbeat.number)))
            elif message.statuses is not None:
                self.hooks.active()
                await self.hooks.store(message.statuses)
                self.send(LeaderMessage(stored=StatusesStored(number=message.statuses.number)))
            elif message.volume is not None:
                await self.hooks.volume_deleted(message.volume)
            elif message.image is not None and message.image.request_id in self._questions:
                self._questions[message.image.request_id].set(_validated(message.image))

    async def _send(self, message: LeaderMessage) -> None:
        await self.stream.send(codec.encode(message))


def _validated(response: ImageResponse) -> ImageResponse:
    """Turn an invalid digest into a failure of this node, so that another node is asked. The digest
    becomes part of a spec that all nodes use."""
    if response.digest and not is_digest(response.digest):
        error = "a node responded with an invalid digest"
        return ImageResponse(request_id=response.request_id, error=error, is_local=True)
    return replace(response, error=response.error[:TEXT_LIMIT])
