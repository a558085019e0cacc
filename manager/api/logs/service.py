"""Log streaming from nodes to clients.

Backpressure extends from the client to the nodes: while a client's stream is full, its
`LogSubscription` accepts no more pages and the nodes' streams are not read.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection
from dataclasses import dataclass, field

from skep.api import codec
from skep.domain.base import ClusterId, NodeId
from skep.domain.fairness import ConcurrencyLimiter, current_account
from skep.domain.identity import current_caller
from skep.domain.logs import LogFilter, LogRetention
from skep.domain.messages.logs import LogReport, ReadLogsRequest
from skep.domain.messages.session import (
    LOGS_FORMAT,
    LeaderMessage,
    LogMessage,
    LogPage,
    LogsCanceled,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Cluster, Task
from skep.errors import CallError, Code
from skep.manager.api.logs.core import locations
from skep.manager.api.logs.core.node_request import NodeRequest
from skep.manager.api.logs.core.secrets import hide_secrets
from skep.manager.api.logs.core.selector import select, selected_tasks
from skep.manager.api.logs.core.subscription import LogSubscription
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.rpc.handshake import receive_handshake
from skep.manager.database.store.core.authors import caller_principal
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.workloads.authorization.core.audit import RecordCall, discard, record_denials
from skep.manager.workloads.authorization.core.permissions import check_visible, limited_user
from skep.runtime.env import Env, Meter, Stream, StreamHandler, Unmetered

log = logging.getLogger(__name__)

METHOD = "skep.v1.Control/ReadLogs"
PUBLISH = "skep.v1.Workers/PublishLogs"

# Each reader buffers a page or two per node: about 400 MiB in the worst case with a hundred nodes.
# Interactive use needs far fewer.
READERS_LIMIT = 64
# A node has one thread for logs, and other work to do. This is below the worker's own limit.
REQUESTS_PER_NODE_LIMIT = 200
# Maximum delay before a reader notices that a node is gone or that leadership was lost.
TICK_S = 0.5
# Some readers follow thousands of tasks. Each may spend at most 1/200 of the manager's time on
# polling, unless that would exceed the maximum interval.
POLL_COST_FACTOR = 200
MAX_POLL_INTERVAL_S = 5.0
# A busy cluster commits hundreds of changes per second, and each poll scans a service's tasks.
MIN_POLL_INTERVAL_S = 0.1


@dataclass(eq=False)
class _Reader:
    """A client's subscription, and the events that wake its producers and consumer."""

    subscription: LogSubscription
    account: str
    is_changed: bool = False
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    has_capacity: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(eq=False)
class _PendingStream:
    """A log request that is waiting for the node to open a stream."""

    reader: _Reader
    request: NodeRequest
    is_claimed: bool = False
    ended: asyncio.Event = field(default_factory=asyncio.Event)


def poll_interval(poll_duration_s: float) -> float:
    """Return the delay until a reader's next poll, given how long the last poll took."""
    return min(max(TICK_S, POLL_COST_FACTOR * poll_duration_s), MAX_POLL_INTERVAL_S)


class LogBroker:
    """Serves Control/ReadLogs and Workers/PublishLogs."""

    def __init__(  # noqa: PLR0913 - its dependencies
        self,
        env: Env,
        store: Store,
        leader: LeaderClient,
        cluster_id: ClusterId,
        note: RecordCall = discard,
        meter: Meter | None = None,
    ) -> None:
        self._meter = meter or Unmetered()
        self._env = env
        self._note = note
        self._store = store
        self._leader = leader
        self._cluster_id = cluster_id
        self._readers = ConcurrencyLimiter("log readers", READERS_LIMIT)
        self._streams: dict[str, _PendingStream] = {}
        self._locations = locations.LogLocations(env.wall())
        store.subscribe(
            lambda changes: self._locations.on_changes(store.tables, changes, env.wall()),
            locations.KINDS,
        )

    def streams(self) -> dict[str, StreamHandler]:
        """Return the handlers, keyed by method name."""
        return {**self._leader.stream_handlers(METHOD, self._serve), PUBLISH: self._serve_publish}

    # ------------------------------------------------------------------------------- clients

    async def _serve(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        request = codec.decode(ReadLogsRequest, frame)
        with self._readers.acquire():
            if request.pattern:
                await self._validate_pattern(request.pattern)
            await self._read(stream, request, sessions)

    async def _validate_pattern(self, pattern: str) -> None:
        from skep.domain import log_patterns

        # Compiling would block the event loop, even in a thread.
        if not log_patterns.is_plain(pattern):
            await self._meter.run_isolated(log_patterns.validate, pattern)

    async def _read(self, stream: Stream, request: ReadLogsRequest, sessions: Dispatcher) -> None:
        await catch_up(self._store)
        user = limited_user(self._store.tables, current_caller.get())
        selection = select(self._store.tables, request, user)
        if user is not None:
            rows = selection.rows(self._store.tables)
            tasks = selected_tasks(self._store.tables, selection)
            subject = next(iter((*request.stacks, *request.services, *request.tasks)), "")
            with record_denials(self._note, METHOD, subject):
                check_visible(self._store.tables, user, [*rows, *tasks])
        principal = caller_principal(current_caller.get())
        subscription = LogSubscription(request, selection, principal, self._env.ids, self._locate)
        reader = _Reader(subscription, current_account())

        def on_changes(changes: list[Change]) -> None:
            if request.follow and any(isinstance(each.row, Task | Node) for each in changes):
                reader.is_changed = True
                reader.wake.set()

        unsubscribe = self._store.subscribe(on_changes)
        try:
            await self._run(stream, reader, sessions)
        finally:
            unsubscribe()
            for node_request in reader.subscription.requests:
                self._end(node_request.message.stream_id)
                self._cancel(sessions, node_request)

    def _locate(self, owner_ids: Collection[str], lines: LogFilter) -> list[locations.LogLocation]:
        tables = self._store.tables
        retention = next((row.log_retention for row in tables.all(Cluster)), LogRetention())
        return self._locations.find(
            tables, owner_ids, lines, self._env.wall() - retention.max_age_ns
        )

    async def _run(self, stream: Stream, reader: _Reader, sessions: Dispatcher) -> None:
        poll_at: float = self._env.now()
        while True:
            reader.wake.clear()
            now = self._env.now()
            if now >= poll_at or (
                reader.is_changed and now >= poll_at - TICK_S + MIN_POLL_INTERVAL_S
            ):
                reader.is_changed = False
                self._poll(reader, sessions)
                poll_at = now + poll_interval(self._env.now() - now)
            if await self._send(stream, reader):
                continue
            if reader.subscription.is_finished(self._store.tables):
                return
            with contextlib.suppress(TimeoutError):
                timeout_s = MIN_POLL_INTERVAL_S if reader.is_changed else max(poll_at - now, 0.0)
                await self._env.clock.within(timeout_s, reader.wake.wait())

    def _poll(self, reader: _Reader, sessions: Dispatcher) -> None:
        if self._leader.dispatcher is not sessions or not self._leader.is_leader:
            raise CallError(Code.UNAVAILABLE, "leadership has changed")
        previous = {request.message.stream_id: request for request in reader.subscription.requests}
        for request in reader.subscription.poll(
            self._env.now(), self._store.tables, sessions.session_of
        ):
            stream_id = request.message.stream_id
            self._check_capacity(request.node_id, reader.account)
            self._streams[stream_id] = _PendingStream(reader, request)
            log.info("request=%s node=%s logs=wanted", stream_id, request.node_id)
            sessions.send(request.node_id, LeaderMessage(logs=request.message))
        for stream_id, request in previous.items():
            if request.is_closed:
                self._end(stream_id)
                self._cancel(sessions, request)

    def _check_capacity(self, node_id: NodeId, account: str) -> None:
        """Raise CallError if an account has used its share of a node's streams."""
        limiter = ConcurrencyLimiter("log streams", REQUESTS_PER_NODE_LIMIT)
        for pending in self._streams.values():
            if pending.request.node_id == node_id:
                limiter.charge(pending.reader.account, 1)
        if not limiter.count_available(account):
            raise CallError(
                Code.RESOURCE_EXHAUSTED,
                f"too many log streams from node {node_id}: {limiter.in_use} are already open",
            )

    def _cancel(self, sessions: Dispatcher, request: NodeRequest) -> None:
        cancelled = LogsCanceled(stream_id=request.message.stream_id)
        if sessions.session_of(request.node_id) == request.session_id and request.is_pending:
            sessions.send(request.node_id, LeaderMessage(logs_canceled=cancelled))

    def _end(self, stream_id: str) -> None:
        pending = self._streams.pop(stream_id, None)
        if pending is not None:
            pending.ended.set()

    async def _send(self, stream: Stream, reader: _Reader) -> bool:
        event = reader.subscription.next_event(self._env.now())
        # A page can be consumed without an event.
        reader.has_capacity.set()
        if event is None:
            return False
        if reader.subscription.hides_secrets:
            event = hide_secrets(self._store.tables, current_caller.get(), event)
        await stream.send(codec.encode(event))
        return True

    # --------------------------------------------------------------------------------- nodes

    async def _serve_publish(self, stream: Stream) -> None:
        """Receive the log pages for a request from its node."""
        header = await receive_handshake(
            self._env,
            stream,
            lambda frame: codec.decode(LogMessage, frame).header,
            LOGS_FORMAT,
            self._cluster_id,
        )
        pending = self._streams.get(header.stream_id)
        if pending is None:
            raise CallError(Code.NOT_FOUND, "request not found or already finished")
        if pending.request.node_id != header.node_id or pending.is_claimed:
            log.warning("request=%s node=%s logs=refused", header.stream_id, header.node_id)
            raise CallError(Code.PERMISSION_DENIED, "request belongs to another node")
        pending.is_claimed = True
        pending.reader.subscription.on_opened(self._env.now(), pending.request)
        receiving = self._env.spawn(
            f"logs/{header.stream_id}", self._receive(stream, pending.reader, pending.request)
        )
        receiving.add_done_callback(lambda _: pending.ended.set())
        try:
            await pending.ended.wait()
        finally:
            receiving.cancel()
            self._streams.pop(header.stream_id, None)
            if not pending.request.is_closed and pending.request.is_pending:
                pending.reader.subscription.close(self._env.now(), pending.request)
            pending.reader.wake.set()
        error = None if receiving.cancelled() or not receiving.done() else receiving.exception()
        if error is not None:
            raise error

    async def _receive(self, stream: Stream, reader: _Reader, request: NodeRequest) -> None:
        while request.is_pending and (frame := await stream.receive()) is not None:
            await self._env.turn()
            message = codec.decode(LogMessage, frame)
            if (page := message.page or message.report) is not None:
                await self._put(reader, request, page)
            elif message.is_searching:
                reader.subscription.on_opened(self._env.now(), request)

    async def _put(self, reader: _Reader, request: NodeRequest, page: LogPage | LogReport) -> None:
        while not request.has_capacity:
            reader.has_capacity.clear()
            await reader.has_capacity.wait()
        reader.subscription.on_page(self._env.now(), request, page)
        reader.wake.set()
