"""A worker's session on the leader, which sends assignments and receives heartbeats and statuses.

Updates are computed only when the stream is ready, so nothing accumulates for a slow worker. Each
batch of statuses is committed before the next is read, so a worker cannot report faster than the
store can write.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field

from skep.api import codec
from skep.domain.base import NodeId, SessionId, TaskId, replace
from skep.domain.digest import is_digest
from skep.domain.manifest import valid_platforms
from skep.domain.messages.livemetrics import (
    MetricsRequest,
    MetricsResponse,
)
from skep.domain.messages.paths import PathRequest, PathResponse
from skep.domain.messages.session import (
    AssignmentSet,
    Drained,
    Heartbeat,
    ImageRequest,
    ImageResponse,
    LeaderMessage,
    LogDirective,
    LogOwnerQuery,
    StatusBatch,
    StatusesStored,
    VolumeDeleted,
    WorkerMessage,
)
from skep.domain.rows.copies import CopyReport
from skep.domain.rows.objects import Task
from skep.domain.rows.outages import OutageReport
from skep.domain.rows.positions import StatePosition
from skep.errors import CallError, Code, Retryable
from skep.manager.orchestration.dispatcher.core.assignments import SentAssignments
from skep.manager.orchestration.dispatcher.core.log_owners import LogOwners
from skep.manager.orchestration.dispatcher.core.statuses import TEXT_LIMIT
from skep.runtime.actor import Reply
from skep.runtime.env import Env, Stream

# Maximum number of queued messages. A worker that exceeds it has stopped reading.
MESSAGES_LIMIT = 256
# Number of sessions that compute their changes in one event loop iteration. A single commit may
# affect a thousand workers, and Raft messages must still get through. Waiting sessions also batch
# their changes: with a limit of 16, starting 30,000 tasks took 50% longer.
SESSIONS_PER_ITERATION = 4
# Changes within this interval are sent together.
COALESCE_S = 0.005


@dataclass
class SessionHooks:
    """Dispatcher callbacks that a session uses."""

    active: Callable[[], None]
    """Records activity from the worker."""
    store: Callable[[StatusBatch], Awaitable[Iterable[TaskId]]]
    """Commits task statuses, and returns the tasks whose status from an earlier session stands."""
    volume_deleted: Callable[[VolumeDeleted], Awaitable[None]]
    """Commits the result of deleting a removed volume's files."""
    pending_assignments: Callable[[SentAssignments, bool], list[AssignmentSet]]
    """Returns the assignments to send. See `SentAssignments.update`."""
    drained: Callable[[set[TaskId]], tuple[TaskId, ...]]
    """Returns the drained tasks, excluding the tasks passed as an argument."""
    copies_reported: Callable[[CopyReport], None] = lambda report: None
    """Takes the worker's report of the copies on its disk."""
    outages_reported: Callable[[OutageReport], Awaitable[None]] | None = None
    """Commits the node's outages."""
    query_log_owners: Callable[[LogOwners, LogOwnerQuery], LogDirective] | None = None
    """Responds to a query about the owners of retained logs."""
    position: Callable[[], StatePosition] = StatePosition
    """Returns the position of the state from which assignments are computed."""
    semaphore: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(SESSIONS_PER_ITERATION)
    )
    """Shared by all sessions, to limit how many compute their changes at once."""


@dataclass
class Session:
    """A registered worker's stream, which lasts until it fails or a new session replaces it.

    `is_ahead` is true if the node is ahead of the leader. It then gets no orders, and what it
    reports about tasks and volumes is ignored.
    """

    env: Env
    node_id: NodeId
    session_id: SessionId
    stream: Stream
    hooks: SessionHooks
    active_at: float
    is_ahead: bool = False
    sent: SentAssignments = field(default_factory=SentAssignments)
    log_owners: LogOwners = field(default_factory=LogOwners)
    _messages: deque[LeaderMessage] = field(default_factory=deque)
    _wake: asyncio.Event = field(default_factory=asyncio.Event)
    _is_changed: bool = False
    _has_new_policies: bool = False
    _drained: set[TaskId] = field(default_factory=set)
    _confirmed: set[TaskId] = field(default_factory=set)
    _image_requests: dict[str, Reply[ImageResponse]] = field(default_factory=dict)
    _path_requests: dict[str, Reply[PathResponse]] = field(default_factory=dict)
    _metrics_requests: dict[str, Reply[MetricsResponse]] = field(default_factory=dict)
    _end: CallError | None = None

    def changed(self, *, has_new_policies: bool = False) -> None:
        """Schedule a check for updates to send to the worker.

        `has_new_policies` means that the stop policies of its tasks may have changed.
        """
        self._is_changed = True
        self._has_new_policies |= has_new_policies
        self._wake.set()

    def copies_changed(self) -> None:
        """Schedule a check for changes to the copies that the worker's tasks may use."""
        self.sent.has_new_copies = True
        self.changed()

    def has_reported(self, task: Task) -> bool:
        """Return whether the worker has sent or repeated a task's status in this session."""
        return task.status.session_id == self.session_id or task.id in self._confirmed

    def send(self, message: LeaderMessage) -> None:
        """Queue a message, or close the session if the worker has stopped reading its queue."""
        if self.is_ahead and (message.directive or message.log_directive):
            return
        if len(self._messages) >= MESSAGES_LIMIT:
            self.end(
                CallError(
                    Code.RESOURCE_EXHAUSTED,
                    "message queue is full: the worker is not reading its messages",
                )
            )
            return
        self._messages.append(message)
        self._wake.set()

    async def query_image(self, request: ImageRequest) -> ImageResponse:
        """Send an image query to the worker and return its response.

        The worker may never respond, so the caller must set a deadline.

        Raises:
            Retryable: The session closed before the worker responded.
        """
        reply = self._image_requests[request.request_id] = Reply()
        try:
            self.send(LeaderMessage(image=request))
            return await reply.wait()
        finally:
            del self._image_requests[request.request_id]

    async def query_paths(self, request: PathRequest) -> PathResponse:
        """Probe the worker for host paths, with the same conditions as `query_image`."""
        reply = self._path_requests[request.request_id] = Reply()
        try:
            self.send(LeaderMessage(paths=request))
            return await reply.wait()
        finally:
            del self._path_requests[request.request_id]

    async def query_metrics(self, request: MetricsRequest) -> MetricsResponse:
        """Poll the worker's counters, with the same conditions as `query_image`."""
        reply = self._metrics_requests[request.request_id] = Reply()
        try:
            self.send(LeaderMessage(metrics=request))
            return await reply.wait()
        finally:
            del self._metrics_requests[request.request_id]

    def end(self, error: CallError) -> None:
        """Close the session with an error."""
        self._end = error
        self._wake.set()

    async def run(self) -> None:
        """Serve the worker until it disconnects. Re-raise the session's error, if any."""
        reader = self.env.spawn(f"session/read/{self.node_id}", self._read())
        reader.add_done_callback(lambda _: self._wake.set())
        try:
            while not reader.done() and self._end is None:
                await self._wake.wait()
                self._wake.clear()
                await self._send_messages()
                if self._is_changed and not self.is_ahead:
                    self._is_changed = False
                    await self._send_changes()
                    await self.env.clock.sleep(COALESCE_S)
        finally:
            reader.cancel()
            for requests in (self._image_requests, self._path_requests, self._metrics_requests):
                for reply in requests.values():
                    reply.fail(Retryable(f"the session with node {self.node_id} was closed"))
        error = None if reader.cancelled() or not reader.done() else reader.exception()
        if self._end is not None or error is not None:
            raise self._end or error or AssertionError

    async def _send_messages(self) -> None:
        while self._messages:
            await self._send(self._messages.popleft())

    async def _send_changes(self) -> None:
        async with self.hooks.semaphore:
            has_new_policies, self._has_new_policies = self._has_new_policies, False
            assignments = self.hooks.pending_assignments(self.sent, has_new_policies)
            if assignments:
                assignments[-1] = replace(assignments[-1], position=self.hooks.position())
            self._drained &= self.sent.tasks.keys()
            drained = self.hooks.drained(self._drained)
            # Hold the semaphore until the next event loop iteration.
            await self.env.clock.sleep(0)
        for frame in assignments:
            await self._send(LeaderMessage(assignments=frame))
        if drained:
            await self._send(LeaderMessage(drained=Drained(task_ids=drained)))
            self._drained |= set(drained)

    async def _read(self) -> None:
        while self._end is None and (frame := await self.stream.receive()) is not None:
            await self.env.turn()
            message = codec.decode(WorkerMessage, frame)
            if message.heartbeat is not None:
                self.hooks.active()
                self.send(LeaderMessage(heartbeat=Heartbeat(number=message.heartbeat.number)))
            elif self.is_ahead and (message.statuses or message.volume or message.copies):
                continue
            elif message.statuses is not None:
                self.hooks.active()
                self._confirmed.update(await self.hooks.store(message.statuses))
                self.send(LeaderMessage(stored=StatusesStored(number=message.statuses.number)))
            elif message.copies is not None:
                self.hooks.copies_reported(message.copies)
            elif message.outages is not None and self.hooks.outages_reported is not None:
                await self.hooks.outages_reported(message.outages)
            elif message.volume is not None:
                await self.hooks.volume_deleted(message.volume)
            elif message.log_owners is not None and self.hooks.query_log_owners is not None:
                directive = self.hooks.query_log_owners(self.log_owners, message.log_owners)
                self.send(LeaderMessage(log_directive=directive))
            elif message.image is not None and message.image.request_id in self._image_requests:
                self._image_requests[message.image.request_id].set(_validated(message.image))
            elif message.paths is not None and message.paths.request_id in self._path_requests:
                self._path_requests[message.paths.request_id].set(message.paths)
            elif message.metrics and message.metrics.request_id in self._metrics_requests:
                self._metrics_requests[message.metrics.request_id].set(message.metrics)

    async def _send(self, message: LeaderMessage) -> None:
        await self.stream.send(codec.encode(message))


def _validated(response: ImageResponse) -> ImageResponse:
    """Convert an invalid digest into a node failure, so that another node is queried.

    The digest must be validated because it becomes part of a spec that all nodes use.
    """
    if response.digest and not is_digest(response.digest):
        error = "a node responded with an invalid digest"
        return ImageResponse(request_id=response.request_id, error=error, is_local=True)
    platforms = valid_platforms(response.platforms)
    error, progress = response.error[:TEXT_LIMIT], response.progress[:TEXT_LIMIT]
    return replace(response, error=error, progress=progress, platforms=platforms)
