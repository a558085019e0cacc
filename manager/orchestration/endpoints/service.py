"""Endpoint streams for netproxies, served by every manager from its local store.

A commit wakes only the streams of its audience. Such a netproxy is *behind* until it acknowledges
the update, and all others are current. `skep.manager.cluster.leader.status` reports that to the
leader.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from skep.api import codec
from skep.domain.address import peer_host
from skep.domain.base import ClusterId, NodeId, replace
from skep.domain.messages.endpoints import (
    ENDPOINT_FORMAT,
    Diagnosis,
    EndpointUpdate,
    FollowRequest,
    LostNodes,
    NetproxyApplied,
    NetproxyMessage,
    NetworkQuery,
    RouterFiles,
)
from skep.domain.messages.managers import (
    AppliedVersion,
    CopyVerdict,
    EndpointProgress,
    NetproxyProgress,
)
from skep.domain.messages.netproxy_errors import NetproxyError
from skep.domain.messages.sleep import ActivityReport, ServiceActivity
from skep.domain.rows.datapaths import NO_FAILURES, PathReport, PathSuspects
from skep.domain.rows.nodes import Node
from skep.domain.rows.positions import StatePosition
from skep.errors import CallError, Code, StreamBroken
from skep.manager.database.rpc.errors import already_exists, duplicate_error
from skep.manager.database.rpc.handshake import receive_handshake
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.endpoints.core.errors import limit_errors
from skep.manager.orchestration.endpoints.core.feed import EndpointFeed, Recipient
from skep.manager.orchestration.endpoints.core.path_reports import is_behind_nat, sanitize_report
from skep.manager.orchestration.endpoints.core.reverts import RevertGuard
from skep.manager.orchestration.endpoints.core.sleep import sanitize_activity
from skep.manager.orchestration.mesh import list_manager_addresses
from skep.manager.orchestration.port_access import read_port_access
from skep.runtime.env import Env, Stream

log = logging.getLogger(__name__)

METHOD = "skep.v1.Endpoints/Follow"

# Maximum interval between messages to a subscriber, so that silence indicates a broken connection.
KEEPALIVE_S = 2.0
POLL_PERIOD_S = 0.05
# Longer than an election. A manager that still has no leader may be cut off from the others, so it
# ends its streams, and the netproxies try another manager.
LEADERLESS_LIMIT_S = 5.0
# The first change after an idle period is sent immediately, and further changes within this
# interval are batched. During a deployment, a cluster changes hundreds of times per second.
COALESCE_S = 0.01
# Only this many streams get an update in each such interval, and in each event loop iteration. The
# others batch their changes, until their next keepalive at the latest. An update and its
# acknowledgment take 0.3 ms, so a busy manager would otherwise starve Raft and the sessions.
UPDATES_AT_ONCE = 8
# A netproxy normally responds to a ping within milliseconds, but a busy machine may take longer.
PING_S = 4.0
# A node normally has one stream. Streams of its previous netproxies or of duplicates may linger for
# a few seconds.
NODE_STREAMS_LIMIT = 8
# After a large frame, reading from the stream pauses in proportion to the frame's size.
LARGE_FRAME_BYTES = 16 * 1024
READ_BYTES_PER_S = 1024**2
ERROR_LOG_PERIOD_S = 1.0
LOGGED_ERRORS_LIMIT = 3

SubscriberKey = tuple[NodeId, str]
"""The node ID and the instance ID of the node's netproxy."""


@dataclass
class _Subscriber:
    """The state of one netproxy's stream.

    Attributes:
        sent: The version of the last frame.
        awaited: The version of the last frame that needs an acknowledgment.
        applied: The version up to which the netproxy has applied everything that concerns it.
        plane_version: See `NetproxyApplied.plane_version`.
        has_news: Whether it is in the audience of a change after `sent`.
    """

    recipient: Recipient
    instance_id: str
    stream: Stream
    sent: int
    awaited: int
    applied: int
    plane_version: int = 0
    has_news: bool = False
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    errors: tuple[NetproxyError, ...] = ()
    questions: list[NetworkQuery] = field(default_factory=list)
    managers: tuple[str, ...] = ()
    router: RouterFiles | None = None
    lost: LostNodes | None = None
    address: str = ""
    boot_id: str = ""
    errors_logged_at: float = -math.inf
    ends_at: float = math.inf
    paths: PathReport = NO_FAILURES
    suspects: PathSuspects = field(default_factory=PathSuspects)
    is_behind_nat: bool = False
    activity: tuple[ServiceActivity, ...] = ()

    @property
    def node_id(self) -> NodeId:
        return self.recipient.node_id

    @property
    def key(self) -> SubscriberKey:
        return self.node_id, self.instance_id


class CommittedRows(Protocol):
    """The subset of `Store` used by the endpoint server.

    Tests and benchmarks implement it without Raft.
    """

    @property
    def tables(self) -> View:
        """The committed rows."""

    @property
    def version(self) -> int:
        """The version of the last applied commit."""

    @property
    def has_caught_up(self) -> bool:
        """Whether the store has caught up with a leader since this manager started."""

    @property
    def position(self) -> StatePosition:
        """The position of the last applied commit."""

    def contains(self, position: StatePosition) -> bool:
        """Return whether the rows are, or follow from, the state at a position."""

    def subscribe(self, callback: Callable[[list[Change]], None]) -> object:
        """Register a callback that receives the changes of each commit."""


class EndpointServer:
    """Serves the endpoint stream to netproxies.

    Attributes:
        on_progress: Called when the leader should get a report without delay.
        has_leader: Returns whether this manager leads, or is connected to its leader.
    """

    def __init__(self, env: Env, store: CommittedRows, cluster_id: ClusterId) -> None:
        self._env = env
        self._store = store
        self._cluster_id = cluster_id
        self._subscribers: dict[NodeId, dict[str, _Subscriber]] = {}
        self._behind: dict[SubscriberKey, _Subscriber] = {}
        self._list_version = 1
        self._turns = asyncio.Semaphore(UPDATES_AT_ONCE)
        self._streams_by_node: Counter[NodeId] = Counter()
        self._pending_diagnoses: dict[tuple[SubscriberKey, str], asyncio.Future[Diagnosis]] = {}
        self._managers: tuple[tuple[str, str], ...] = ()
        self._rejected: frozenset[str] = frozenset()
        self._pinged: set[SubscriberKey] = set()
        self._has_caught_up = False
        self._reverts = RevertGuard()
        self._suspects = PathSuspects()
        self.feed = EndpointFeed()
        self.on_progress: Callable[[], None] = lambda: None
        self.has_leader: Callable[[], bool] = lambda: True

    def start(self) -> None:
        """Start watching the store from its current state."""
        self.feed.reset(self._store.tables, self._store.version)
        self._store.subscribe(self._on_commit)

    def on_restored(self) -> None:
        """Rebuild the feed after the store was replaced by a snapshot."""
        self.feed.reset(self._store.tables, self._store.version)
        self._list_version += 1
        self._announce(self._iter_subscribers())

    def set_managers(self, addresses: tuple[str, ...], node_ids: tuple[str, ...] = ()) -> None:
        """Send the managers' control addresses to all netproxies if they have changed.

        A mesh also needs the managers' node IDs, in the same order.
        """
        managers = tuple(itertools.zip_longest(node_ids, addresses, fillvalue=""))
        if managers != self._managers:
            self._managers = managers
            self._wake_all()

    def set_suspects(self, suspects: PathSuspects) -> None:
        """Send the leader's list of nodes to probe to all netproxies if it has changed."""
        if suspects != self._suspects:
            self._suspects = suspects
            self._wake_all()

    def progress(self) -> EndpointProgress:
        """Return how current the netproxies connected to this manager are."""
        behind = (
            AppliedVersion(node_id=s.node_id, version=s.applied, plane_version=s.plane_version)
            for s in self._behind.values()
        )
        return EndpointProgress(
            version=self.feed.version, behind=tuple(behind), list_version=self._list_version
        )

    def list_netproxies(self) -> tuple[NetproxyProgress, ...]:
        """Return the state of each netproxy connected to this manager."""
        return tuple(
            NetproxyProgress(
                node_id=subscriber.node_id,
                version=subscriber.applied if subscriber.key in self._behind else self.feed.version,
                errors=subscriber.errors,
                instance_id=subscriber.instance_id,
                is_at_node_address=self._is_at_node_address(subscriber),
                paths=subscriber.paths,
                is_behind_nat=subscriber.is_behind_nat,
                activity=subscriber.activity,
            )
            for subscriber in self._iter_subscribers()
        )

    def _iter_subscribers(self, node_ids: Iterable[NodeId] | None = None) -> Iterator[_Subscriber]:
        """Yield the subscribers of some nodes, or of all nodes."""
        for node_id in self._subscribers if node_ids is None else node_ids:
            yield from self._subscribers.get(node_id, {}).values()

    def _is_at_node_address(self, subscriber: _Subscriber) -> bool:
        node = self._store.tables.get(Node, subscriber.node_id)
        return node is not None and node.is_own_machine(subscriber.address, subscriber.boot_id)

    async def query(
        self, question: NetworkQuery, node_id: NodeId | None, timeout_s: float
    ) -> tuple[tuple[Diagnosis, ...], tuple[NodeId, ...]]:
        """Send a diagnostic query to the netproxies connected to this manager.

        Args:
            question: The query to send.
            node_id: If set, query only this node's netproxy.
            timeout_s: How long to wait for responses.

        Returns:
            The responses, and the nodes that did not respond in time.
        """
        targets = list(self._iter_subscribers(None if node_id is None else (node_id,)))
        responses = await self._query(question, targets, timeout_s)
        diagnoses = tuple(response for response in responses if response is not None)
        unresponsive = (
            target.node_id
            for target, response in zip(targets, responses, strict=True)
            if response is None
        )
        return diagnoses, tuple(unresponsive)

    async def _query(
        self, question: NetworkQuery, subscribers: list[_Subscriber], timeout_s: float
    ) -> list[Diagnosis | None]:
        futures = {
            (subscriber.key, question.id): asyncio.Future[Diagnosis]() for subscriber in subscribers
        }
        self._pending_diagnoses.update(futures)
        for subscriber in subscribers:
            subscriber.questions.append(question)
            subscriber.wake.set()
        try:
            if futures:
                await asyncio.wait(futures.values(), timeout=timeout_s)
        finally:
            for key in futures:
                del self._pending_diagnoses[key]
        return [future.result() if future.done() else None for future in futures.values()]

    def handle_duplicates(self, verdict: CopyVerdict) -> None:
        """Apply the leader's decision about netproxies that share a node ID.

        Rejected netproxies are disconnected. Netproxies that are still in conflict are pinged,
        because their connection may be dead.
        """
        self._rejected = frozenset(verdict.refused)
        for subscriber in self._iter_subscribers() if verdict.refused or verdict.contested else ():
            if subscriber.instance_id in self._rejected:
                subscriber.wake.set()
            elif subscriber.node_id in verdict.contested and subscriber.key not in self._pinged:
                self._pinged.add(subscriber.key)
                self._env.spawn(f"endpoints/ping/{subscriber.node_id}", self._ping(subscriber))

    async def _ping(self, subscriber: _Subscriber) -> None:
        question = NetworkQuery(id=self._env.ids.new_id(), is_ping=True)
        try:
            if await self._query(question, [subscriber], PING_S) == [None]:
                log.warning(
                    "netproxy=%s did not respond to a ping; closing its stream", subscriber.node_id
                )
                await subscriber.stream.close()
        finally:
            self._pinged.discard(subscriber.key)

    def _reject_duplicate(
        self, node_id: NodeId, instance_id: str, address: str, boot_id: str
    ) -> None:
        node = self._store.tables.get(Node, node_id)
        if node is not None and node.is_duplicate_machine(address, boot_id):
            raise duplicate_error(node)
        is_at_node_address = node is not None and node.is_own_machine(address, boot_id)
        if instance_id in self._rejected and not is_at_node_address:
            log.warning("netproxy=%s rejected a duplicate", node_id)
            raise already_exists(
                f"another netproxy is already running with the ID of node {node_id}; if its data "
                "directory was copied to this machine, give this node its own ID"
            )

    async def serve(self, stream: Stream) -> None:
        """Serve one netproxy until it disconnects."""
        header = await receive_handshake(
            self._env,
            stream,
            lambda frame: codec.decode(NetproxyMessage, frame).follow,
            ENDPOINT_FORMAT,
            self._cluster_id,
        )
        if self._streams_by_node[header.node_id] >= NODE_STREAMS_LIMIT:
            raise CallError(
                Code.RESOURCE_EXHAUSTED,
                f"node {header.node_id} already has {NODE_STREAMS_LIMIT} netproxy streams to this "
                "manager",
            )
        self._streams_by_node[header.node_id] += 1
        try:
            await self._serve_subscriber(stream, header)
        finally:
            self._streams_by_node[header.node_id] -= 1

    async def _serve_subscriber(self, stream: Stream, header: FollowRequest) -> None:
        address = header.address or peer_host(stream.peer)
        self._reject_duplicate(header.node_id, header.instance_id, address, header.boot_id)
        await self._catch_up()
        if read_port_access(self._store.tables) and not header.obeys_port_access:
            raise CallError(
                Code.FAILED_PRECONDITION,
                "this cluster limits the clients of published ports; upgrade the node",
            )
        applied = header.applied_version
        if not self._store.contains(header.position):
            if not self.has_leader():
                raise CallError(Code.UNAVAILABLE, "this manager is behind, and has no leader")
            applied = 0
            self._reverts.check_foreign(self._store.tables, header, self._env.now())
        # If no service has labels, there are no labels to send to a node that runs a router.
        has_labels = header.has_labels or (
            header.node_id in self.feed.routers.nodes and not self.feed.has_labels
        )
        recipient = Recipient(header.node_id, has_labels, header.accepts_changes)
        subscriber = _Subscriber(recipient, header.instance_id, stream, applied, applied, applied)
        subscriber.address, subscriber.boot_id = address, header.boot_id
        subscriber.is_behind_nat = is_behind_nat(address, peer_host(stream.peer))
        if old := self._subscribers.get(header.node_id, {}).get(header.instance_id):
            await old.stream.close()
        self._subscribers.setdefault(header.node_id, {})[header.instance_id] = subscriber
        self._list_version += 1
        self._announce((subscriber,))
        log.info("netproxy=%s subscribed from=%d", header.node_id, header.applied_version)
        reader = self._env.spawn(f"endpoints/read/{header.node_id}", self._read(subscriber))
        try:
            await self._write(subscriber, reader)
        finally:
            reader.cancel()
            self._remove(subscriber)
            log.info("netproxy=%s disconnected applied=%d", header.node_id, subscriber.applied)

    def _is_registered(self, subscriber: _Subscriber) -> bool:
        """Return False if a newer stream of the same netproxy has replaced a subscriber."""
        instances = self._subscribers.get(subscriber.node_id, {})
        return instances.get(subscriber.instance_id) is subscriber

    def _remove(self, subscriber: _Subscriber) -> None:
        if self._is_registered(subscriber):
            instances = self._subscribers[subscriber.node_id]
            del instances[subscriber.instance_id]
            if not instances:
                del self._subscribers[subscriber.node_id]
            self._behind.pop(subscriber.key, None)
            self._report_list()

    def _report_list(self) -> None:
        self._list_version += 1
        self.on_progress()

    async def _catch_up(self) -> None:
        """Wait until the store has been up to date at least once since this manager started.

        Until then, the store may be empty or stale. Netproxies would mistake that for a restored
        cluster and close all published ports just when the managers have lost quorum.

        Raises:
            CallError: No leader was reached in time.
        """
        if self._has_caught_up:
            return
        deadline = self._env.now() + KEEPALIVE_S
        while not self._store.has_caught_up:
            if self._env.now() >= deadline:
                reason = "this manager has not reached a leader since it started"
                raise CallError(Code.UNAVAILABLE, reason)
            await self._env.clock.sleep(POLL_PERIOD_S)
        self._has_caught_up = True

    def _check_leader(self, subscriber: _Subscriber) -> None:
        """Raise CallError once a stream has been served for too long without a leader."""
        if self.has_leader():
            subscriber.ends_at = math.inf
            return
        subscriber.ends_at = min(subscriber.ends_at, self._env.now() + LEADERLESS_LIMIT_S)
        if self._env.now() >= subscriber.ends_at:
            raise CallError(Code.UNAVAILABLE, "this manager has no leader")

    async def _write(self, subscriber: _Subscriber, reader: asyncio.Task[None]) -> None:
        while not reader.done():
            self._check_leader(subscriber)
            self._reject_duplicate(*subscriber.key, subscriber.address, subscriber.boot_id)
            self._reverts.check_not_ahead(self._store.tables, subscriber.node_id)
            subscriber.wake.clear()
            # The frames are a consistent snapshot, because they are computed without awaiting.
            for frame in (*self._build_update(subscriber), *self._build_notices(subscriber)):
                await subscriber.stream.send(frame)
            await self._wait_until_due(subscriber)

    async def _wait_until_due(self, subscriber: _Subscriber) -> None:
        """Wait until a stream that has just been written to needs its next frame."""
        clock, sent_at = self._env.clock, self._env.now()
        keepalive = clock.call_at(sent_at + KEEPALIVE_S, subscriber.wake.set)
        try:
            await subscriber.wake.wait()
        finally:
            keepalive.cancel()
        if (remaining_s := sent_at + COALESCE_S - clock.now()) > 0:
            await clock.sleep(remaining_s)
        if subscriber.has_news:
            with suppress(TimeoutError):
                await clock.within(sent_at + KEEPALIVE_S - clock.now(), self._turns.acquire())
                # The turn does not last until the frames are sent, because a stream may be stuck.
                clock.call_at(clock.now() + COALESCE_S, self._turns.release)

    def _build_update(self, subscriber: _Subscriber) -> list[bytes]:
        """Return the frames that advance a subscriber to the current version."""
        since, version, position = subscriber.sent, self.feed.version, self._store.position
        has_router = subscriber.node_id in self.feed.routers.nodes
        if subscriber.recipient.has_router != has_router:
            subscriber.recipient = subscriber.recipient._replace(has_router=has_router)
            since = 0
        subscriber.sent, subscriber.has_news = version, False
        if frames := self.feed.update_since(since, subscriber.recipient, position):
            subscriber.awaited = version
        else:
            if subscriber.applied >= subscriber.awaited:
                subscriber.applied = version
            keepalive = EndpointUpdate(
                from_version=since, version=version, position=position, is_keepalive=True
            )
            frames = [codec.encode(keepalive)]
        self._update_behind(subscriber)
        return frames

    def _build_notices(self, subscriber: _Subscriber) -> Iterator[bytes]:
        """Yield the frames with pending queries, and with unversioned state that has changed."""
        version, is_relative = subscriber.sent, subscriber.recipient.accepts_changes
        notice = partial(EndpointUpdate, from_version=version, version=version)
        while subscriber.questions:
            yield codec.encode(notice(query=subscriber.questions.pop(0)))
        managers = list_manager_addresses(self._store.tables, subscriber.node_id, self._managers)
        if subscriber.managers != managers:
            subscriber.managers = managers
            yield codec.encode(notice(managers=managers))
        if (files := self.feed.routers.files_for(subscriber.node_id)) != subscriber.router:
            previous_files, subscriber.router = subscriber.router, files
            if is_relative and files and previous_files:
                files = files.relative_to(previous_files)
            # A node that no longer runs a router must delete its certificates.
            yield codec.encode(notice(router=files or RouterFiles(is_local=False)))
        lost = self.feed.lost if self.has_leader() else replace(self.feed.lost, is_leaderless=True)
        if subscriber.lost != lost:
            previous_lost, subscriber.lost = subscriber.lost, lost
            if is_relative and previous_lost:
                lost = lost.relative_to(previous_lost)
            yield codec.encode(notice(lost=lost))
        if subscriber.suspects != self._suspects:
            subscriber.suspects = self._suspects
            yield codec.encode(notice(suspects=self._suspects))

    def _update_behind(self, subscriber: _Subscriber) -> None:
        if not self._is_registered(subscriber):
            return
        if subscriber.has_news or subscriber.applied < subscriber.awaited:
            self._behind[subscriber.key] = subscriber
        elif self._behind.pop(subscriber.key, None) is not None:
            self.on_progress()

    async def _read(self, subscriber: _Subscriber) -> None:
        try:
            while (frame := await subscriber.stream.receive()) is not None:
                message = codec.decode(NetproxyMessage, frame)
                if message.diagnosis is not None:
                    self._on_diagnosis(subscriber, message.diagnosis)
                if message.applied is not None:
                    self._record_progress(subscriber, message.applied)
                if message.paths is not None:
                    self._record_paths(subscriber, message.paths)
                if message.activity is not None:
                    self._record_activity(subscriber, message.activity)
                if (size := len(frame)) > LARGE_FRAME_BYTES:
                    del frame, message
                    await self._env.clock.sleep(size / READ_BYTES_PER_S)
        except (StreamBroken, CallError):
            pass
        finally:
            subscriber.wake.set()

    def _record_progress(self, subscriber: _Subscriber, applied: NetproxyApplied) -> None:
        errors = limit_errors(applied.errors)
        if errors != subscriber.errors:
            subscriber.errors = errors
            if self._env.now() >= subscriber.errors_logged_at + ERROR_LOG_PERIOD_S:
                subscriber.errors_logged_at = self._env.now()
                first = list(map(str, errors[:LOGGED_ERRORS_LIMIT]))
                log.warning(
                    "netproxy=%s errors=%s count=%d", subscriber.node_id, first, len(errors)
                )
            self._report_list()
        versions = applied.version, applied.plane_version
        if versions != (subscriber.applied, subscriber.plane_version):
            subscriber.applied, subscriber.plane_version = versions
            self._update_behind(subscriber)
            self.on_progress()

    def _record_paths(self, subscriber: _Subscriber, report: PathReport) -> None:
        previous, subscriber.paths = subscriber.paths, sanitize_report(self._store.tables, report)
        self._list_version += subscriber.paths != previous
        # Other changes can wait for the periodic report to the leader.
        if subscriber.paths.failures and not previous.failures:
            self.on_progress()

    def _record_activity(self, subscriber: _Subscriber, report: ActivityReport) -> None:
        is_visible = partial(self.feed.is_in_audience, subscriber.node_id, since=self.feed.version)
        activity = sanitize_activity(self._store.tables, subscriber.node_id, report, is_visible)
        if activity != subscriber.activity:
            subscriber.activity = activity
            self._report_list()

    def _on_diagnosis(self, subscriber: _Subscriber, diagnosis: Diagnosis) -> None:
        future = self._pending_diagnoses.get((subscriber.key, diagnosis.query_id))
        if future is not None and not future.done():
            future.set_result(diagnosis)

    def _on_commit(self, changes: list[Change]) -> None:
        audience = self.feed.apply(self._store.tables, changes, self._store.version)
        if audience:
            node_ids = None if audience.is_everyone else sorted(audience.node_ids)
            self._announce(self._iter_subscribers(node_ids))
        if any(type(item.row) is Node and item.row.id in self._subscribers for item in changes):
            # `is_at_node_address` depends on the row.
            self._list_version += 1

    def _announce(self, subscribers: Iterable[_Subscriber]) -> None:
        """Mark subscribers as behind, and wake their streams."""
        for subscriber in subscribers:
            if not subscriber.has_news:
                subscriber.has_news = True
                self._behind[subscriber.key] = subscriber
                subscriber.wake.set()

    def _wake_all(self) -> None:
        for subscriber in self._iter_subscribers():
            subscriber.wake.set()
