"""Endpoint streams for netproxies, served by every manager from its local store.

`skep.manager.cluster.leader.status` reports each netproxy's applied version to the leader.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections import Counter
from collections.abc import Callable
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
from skep.domain.messages.managers import CopyVerdict, NetproxyProgress
from skep.domain.messages.netproxy_errors import NetproxyError
from skep.domain.messages.sleep import ActivityReport, ServiceActivity
from skep.domain.rows.datapaths import NO_FAILURES, PathReport, PathSuspects
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Cluster, Network, Secret, Service, Task
from skep.domain.rows.positions import StatePosition
from skep.errors import CallError, Code, StreamBroken
from skep.manager.database.rpc.errors import already_exists, duplicate_error
from skep.manager.database.rpc.handshake import receive_handshake
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.endpoints.core.errors import limit_errors
from skep.manager.orchestration.endpoints.core.feed import EndpointFeed
from skep.manager.orchestration.endpoints.core.path_reports import is_behind_nat, sanitize_report
from skep.manager.orchestration.endpoints.core.reverts import RevertGuard
from skep.manager.orchestration.endpoints.core.routers import Routers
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

# Row types from which netproxy updates are built.
_WATCHED = frozenset((Cluster, Network, Node, Secret, Service, Task))

SubscriberKey = tuple[NodeId, str]
"""The node ID and the instance ID of the node's netproxy."""


@dataclass
class _Subscriber:
    """The state of one netproxy's stream."""

    node_id: NodeId
    instance_id: str
    stream: Stream
    sent: int
    applied: int
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    errors: tuple[NetproxyError, ...] = ()
    questions: list[NetworkQuery] = field(default_factory=list)
    managers: tuple[str, ...] = ()
    router: RouterFiles | None = None
    lost: LostNodes | None = None
    has_labels: bool = False
    address: str = ""
    boot_id: str = ""
    errors_logged_at: float = -math.inf
    ends_at: float = math.inf
    paths: PathReport = NO_FAILURES
    suspects: PathSuspects = field(default_factory=PathSuspects)
    is_behind_nat: bool = False
    activity: tuple[ServiceActivity, ...] = ()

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
        on_progress: Called when a netproxy's applied version or errors change, or when it
            disconnects.
        has_leader: Returns whether this manager leads, or is connected to its leader.
    """

    def __init__(self, env: Env, store: CommittedRows, cluster_id: ClusterId) -> None:
        self._env = env
        self._store = store
        self._cluster_id = cluster_id
        self._subscribers: dict[SubscriberKey, _Subscriber] = {}
        self._streams_by_node: Counter[NodeId] = Counter()
        self._pending_diagnoses: dict[tuple[SubscriberKey, str], asyncio.Future[Diagnosis]] = {}
        self._managers: tuple[tuple[str, str], ...] = ()
        self._rejected: frozenset[str] = frozenset()
        self._pinged: set[SubscriberKey] = set()
        self._has_caught_up = False
        self._routers = Routers()
        self._reverts = RevertGuard()
        self._lost = LostNodes()
        self._suspects = PathSuspects()
        self.feed = EndpointFeed()
        self.on_progress: Callable[[], None] = lambda: None
        self.has_leader: Callable[[], bool] = lambda: True

    def start(self) -> None:
        """Start watching the store from its current state."""
        self._reset()
        self._store.subscribe(self._on_commit)

    def on_restored(self) -> None:
        """Rebuild the feed after the store was replaced by a snapshot."""
        self._reset()
        self._wake_all()

    def _reset(self) -> None:
        self.feed.reset(self._store.tables, self._store.version)
        self._routers.reset(self._store.tables)
        self._lost = _lost_nodes(self._store.tables)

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

    def progress(self) -> tuple[NetproxyProgress, ...]:
        """Return the applied version and errors of each netproxy connected to this manager."""
        return tuple(
            NetproxyProgress(
                node_id=subscriber.node_id,
                version=subscriber.applied,
                errors=subscriber.errors,
                instance_id=subscriber.instance_id,
                is_at_node_address=self._is_at_node_address(subscriber),
                paths=subscriber.paths,
                is_behind_nat=subscriber.is_behind_nat,
                activity=subscriber.activity,
            )
            for subscriber in self._subscribers.values()
        )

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
        targets = [
            subscriber
            for subscriber in self._subscribers.values()
            if node_id in (None, subscriber.node_id)
        ]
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
        for subscriber in self._subscribers.values():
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
        subscriber = _Subscriber(header.node_id, header.instance_id, stream, applied, applied)
        subscriber.address, subscriber.boot_id = address, header.boot_id
        subscriber.is_behind_nat = is_behind_nat(address, peer_host(stream.peer))
        has_router = self._routers.files_for(header.node_id) is not None
        # If no service has labels, there are no labels to send to a node that runs a router.
        subscriber.has_labels = header.has_labels or (has_router and not self.feed.has_labels)
        old = self._subscribers.get(subscriber.key)
        if old is not None:
            await old.stream.close()
        self._subscribers[subscriber.key] = subscriber
        log.info("netproxy=%s subscribed from=%d", header.node_id, header.applied_version)
        reader = self._env.spawn(f"endpoints/read/{header.node_id}", self._read(subscriber))
        try:
            await self._write(subscriber, reader)
        finally:
            reader.cancel()
            if self._subscribers.get(subscriber.key) is subscriber:
                del self._subscribers[subscriber.key]
                self.on_progress()
            log.info("netproxy=%s disconnected applied=%d", header.node_id, subscriber.applied)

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
            # The frames are a consistent snapshot: they are computed without awaiting, and they
            # carry their own version.
            version = self.feed.version
            files = self._routers.files_for(subscriber.node_id)
            if subscriber.has_labels != (files is not None):
                subscriber.has_labels = files is not None
                subscriber.sent = 0
            for frame in self.feed.update_since(
                subscriber.sent,
                subscriber.node_id,
                has_router=subscriber.has_labels,
                position=self._store.position,
            ):
                await subscriber.stream.send(frame)
            subscriber.sent = version
            while subscriber.questions:
                question = subscriber.questions.pop(0)
                update = EndpointUpdate(from_version=version, version=version, query=question)
                await subscriber.stream.send(codec.encode(update))
            managers = list_manager_addresses(
                self._store.tables, subscriber.node_id, self._managers
            )
            if subscriber.managers != managers:
                subscriber.managers = managers
                update = EndpointUpdate(from_version=version, version=version, managers=managers)
                await subscriber.stream.send(codec.encode(update))
            if files != subscriber.router:
                subscriber.router = files
                # A node that no longer runs a router must delete its certificates.
                files = files or RouterFiles(is_local=False)
                update = EndpointUpdate(from_version=version, version=version, router=files)
                await subscriber.stream.send(codec.encode(update))
            lost = self._lost if self.has_leader() else replace(self._lost, is_leaderless=True)
            if subscriber.lost != lost:
                subscriber.lost = lost
                update = EndpointUpdate(from_version=version, version=version, lost=lost)
                await subscriber.stream.send(codec.encode(update))
            if subscriber.suspects != self._suspects:
                subscriber.suspects = suspects = self._suspects
                update = EndpointUpdate(from_version=version, version=version, suspects=suspects)
                await subscriber.stream.send(codec.encode(update))
            try:
                sent_at = self._env.now()
                await self._env.clock.within(KEEPALIVE_S, subscriber.wake.wait())
                if (remaining_s := sent_at + COALESCE_S - self._env.now()) > 0:
                    await self._env.clock.sleep(remaining_s)
            except TimeoutError:
                continue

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
            self.on_progress()
        if applied.version != subscriber.applied:
            subscriber.applied = applied.version
            self.on_progress()

    def _record_paths(self, subscriber: _Subscriber, report: PathReport) -> None:
        previous, subscriber.paths = subscriber.paths, sanitize_report(self._store.tables, report)
        # Other changes can wait for the periodic report to the leader.
        if subscriber.paths.failures and not previous.failures:
            self.on_progress()

    def _record_activity(self, subscriber: _Subscriber, report: ActivityReport) -> None:
        has_router = self._routers.files_for(subscriber.node_id) is not None
        is_visible = partial(self.feed.is_visible, subscriber.node_id, has_router=has_router)
        activity = sanitize_activity(self._store.tables, subscriber.node_id, report, is_visible)
        if activity != subscriber.activity:
            subscriber.activity = activity
            self.on_progress()

    def _on_diagnosis(self, subscriber: _Subscriber, diagnosis: Diagnosis) -> None:
        future = self._pending_diagnoses.get((subscriber.key, diagnosis.query_id))
        if future is not None and not future.done():
            future.set_result(diagnosis)

    def _on_commit(self, committed: list[Change]) -> None:
        changes = [change for change in committed if type(change.row) in _WATCHED]
        is_new = self._routers.apply(self._store.tables, changes)
        if any(type(change.row) is Node for change in changes):
            before, self._lost = self._lost, _lost_nodes(self._store.tables)
            is_new |= self._lost != before
        if self.feed.apply(self._store.tables, changes, self._store.version) or is_new:
            self._wake_all()

    def _wake_all(self) -> None:
        for subscriber in self._subscribers.values():
            subscriber.wake.set()


def _lost_nodes(view: View) -> LostNodes:
    node_ids = (node.id for node in view.all(Node) if node.state is NodeState.DOWN)
    return LostNodes(node_ids=tuple(sorted(node_ids)))
