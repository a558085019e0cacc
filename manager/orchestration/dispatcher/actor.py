"""The dispatcher, which is the leader's side of all worker sessions and detects lost nodes.

A dispatcher runs for one term. Its in-memory state (sessions, the last activity of each node, and
the versions that netproxies have applied) is rebuilt when workers and managers connect to the next
leader.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from skep.api import codec
from skep.domain.base import SECOND_NS, ClusterId, NodeId, ServiceId, SessionId, TaskId
from skep.domain.identity import current_caller
from skep.domain.messages.livemetrics import (
    MetricsRequest,
    MetricsResponse,
)
from skep.domain.messages.managers import ManagerReport, ManagerReportResponse
from skep.domain.messages.paths import PathRequest, PathResponse
from skep.domain.messages.session import (
    SESSION_FORMAT,
    ImageRequest,
    ImageResponse,
    LeaderMessage,
    ManagerAddresses,
    RegisterRequest,
    RegisterResponse,
    WorkerMessage,
)
from skep.domain.rows.authority import Authority
from skep.domain.rows.copies import CopyReport
from skep.domain.rows.images import CachedImage, Image
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Cluster, Object, Registry, Service, Task, Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.pool import POOL_ID, StoragePool
from skep.domain.rows.problems import Problem
from skep.domain.rows.stacks import Stack
from skep.errors import CallError, Code, Retryable, StreamBroken
from skep.manager.database.rpc.handshake import receive_handshake
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.admission import Admission
from skep.manager.orchestration.dispatcher.census import Census
from skep.manager.orchestration.dispatcher.copies import CopyTracker, VolumeDeletions
from skep.manager.orchestration.dispatcher.core.ahead import record_position
from skep.manager.orchestration.dispatcher.core.assignments import affects_worker
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.orchestration.dispatcher.core.duplicates import NetproxyDuplicates
from skep.manager.orchestration.dispatcher.core.heartbeats import heartbeat_secret
from skep.manager.orchestration.dispatcher.core.liveness import (
    PERIOD_S,
    SUSPICIOUS_S,
    return_within_s,
)
from skep.manager.orchestration.dispatcher.core.log_owners import affects_logs
from skep.manager.orchestration.dispatcher.core.netproxies import NetproxyTracker
from skep.manager.orchestration.dispatcher.core.nodes import (
    ManagerRow,
    changes_members,
    directive_for,
    nodes_fetching_with,
    nodes_with_new_directive,
    record_managers,
)
from skep.manager.orchestration.dispatcher.core.outages import record_outages
from skep.manager.orchestration.dispatcher.datagrams import HeartbeatServer
from skep.manager.orchestration.dispatcher.datapaths import PathHealth
from skep.manager.orchestration.dispatcher.draining import DrainCoordinator
from skep.manager.orchestration.dispatcher.nodestates import NodeStates, try_write
from skep.manager.orchestration.dispatcher.reports import Reports
from skep.manager.orchestration.dispatcher.session import (
    SESSIONS_PER_ITERATION,
    Session,
    SessionHooks,
)
from skep.manager.orchestration.endpoints.core.feed import EndpointFeed
from skep.manager.orchestration.identity.core.joining import record_bootstrap_worker
from skep.manager.orchestration.mesh import list_manager_addresses
from skep.manager.orchestration.services.listening import affects_ports, list_affected_members
from skep.manager.orchestration.services.revisions import affects_stopping
from skep.runtime.actor import Actor, Mailbox
from skep.runtime.env import Env, SendReply, Stream, Timer

log = logging.getLogger(__name__)

# How often to check for unresponsive nodes and drained tasks.
TICK_S = 0.5
# If a tick is later than this, the leader was too busy to receive heartbeats.
PAUSE_THRESHOLD_S = 0.5
# The kinds of rows that affect sessions.
_WATCHED_KINDS = (
    *(Authority, CachedImage, Cluster, Image, Node, Operation),
    *(Registry, Service, Stack, StoragePool, Task, Volume),
)


@dataclass(frozen=True, slots=True)
class Tick:
    """Message that triggers the periodic check for unresponsive nodes."""


class Dispatcher(Actor[Tick]):
    """Actor that manages sessions, liveness and draining for one term.

    `on_scheduled_s` is called with the seconds that each task took from creation to running. If
    `accept_datagrams` is true, workers may send their heartbeats as datagrams, which are passed to
    `receive_datagram`.
    """

    def __init__(  # noqa: PLR0913 - only one caller
        self,
        env: Env,
        mailbox: Mailbox[Tick],
        *,
        store: Store,
        term: int,
        feed: EndpointFeed,
        cluster_id: ClusterId,
        me: NodeId,
        managers: tuple[ManagerRow, ...],
        on_scheduled_s: Callable[[float], None] = lambda seconds: None,
        accept_datagrams: bool = False,
        is_first_leader: bool = False,
    ) -> None:
        super().__init__(env, mailbox)
        self._store = store
        self._term = term
        self._cluster_id = cluster_id
        self._node_id = me
        self._managers = managers
        self._recorded: tuple[ManagerRow, ...] | None = None
        self.copies = CopyTracker(env, store, term)
        self._reports = Reports(store, term, on_scheduled_s, self.copies.record_starts)
        self._nodes = NodeStates(env, store, term, lambda node_id: self._sessions.get(node_id))
        self._takes_datagrams = accept_datagrams
        self._datagrams: HeartbeatServer | None = None
        self._feed, self.netproxies = feed, NetproxyTracker(env.now())
        self._draining = DrainCoordinator(env.now, store, feed, self.netproxies)
        self.paths = PathHealth(env, store, term, feed, self.netproxies)
        self._duplicates, self._admission = NetproxyDuplicates(), Admission(env, store, term)
        self.census = Census(env, store, term, is_first_leader=is_first_leader)
        self._sessions: dict[NodeId, Session] = {}
        self._awaiting_drains: dict[NodeId, None] = {}
        is_connected = self._sessions.__contains__
        self._deletions = VolumeDeletions(store, term, is_connected, self._send_directive)
        self._send_semaphore = asyncio.Semaphore(SESSIONS_PER_ITERATION)
        self._timer: Timer | None = None
        self._tick_at = 0.0
        self._unsubscribe: Callable[[], object] = lambda: None

    # ------------------------------------------------------------------------- lifecycle

    async def started(self) -> None:
        """Record the managers, and start a full grace period for every node."""
        self._unsubscribe = self._store.subscribe(self._changed, _WATCHED_KINDS)
        self._draining.nodes_changed()
        await try_write("managers", self._record_managers())
        secret = heartbeat_secret(self._store.tables)
        if self._takes_datagrams and secret is not None:
            self._datagrams = self._heartbeat_server(secret)
        for node in self._store.tables.all(Node):
            self._nodes.track(node)
            self.paths.node_changed(node)
        self._set_timer()

    def _heartbeat_server(self, secret: bytes) -> HeartbeatServer:
        active = partial(self._mark_active, in_session=True)
        return HeartbeatServer(self.env, secret, self._nodes.liveness, self.session_of, active)

    async def stopped(self) -> None:
        """Close all sessions, so that the workers connect to the next leader."""
        self._unsubscribe()
        if self._timer is not None:
            self._timer.cancel()
        for session in tuple(self._sessions.values()):
            session.end(CallError(Code.UNAVAILABLE, "this manager is no longer the leader"))

    @property
    def session_count(self) -> int:
        """The number of connected workers."""
        return len(self._sessions)

    async def handle(self, message: Tick) -> None:
        """Apply time-based state transitions."""
        self._nodes.manager_active(self._node_id)
        await self._nodes.record_all()
        await self.census.record()
        if self._recorded != self._managers:
            await try_write("managers", self._record_managers())
        self._drain()
        self.copies.write_due()
        await self._deletions.record_all()
        await self.paths.update(self.suspicious_nodes)

    def _set_timer(self) -> None:
        self._timer = self.env.clock.call_at(self.env.now() + TICK_S, self._tick)
        self._tick_at = self.env.now() + TICK_S

    def _tick(self) -> None:
        late_s = self.env.now() - self._tick_at
        if late_s > PAUSE_THRESHOLD_S:
            log.warning("this manager was too busy to receive heartbeats for %.1f s", late_s)
            self._nodes.liveness.paused(late_s)
        self._set_timer()
        if not len(self.mailbox):
            self.mailbox.send(Tick())

    # --------------------------------------------------------------------- manager reports

    async def manager_reported(self, manager_id: NodeId) -> None:
        """Record that another manager is alive."""
        self._nodes.manager_active(manager_id)
        await self._nodes.record(manager_id)

    def netproxies_reported(self, report: ManagerReport) -> ManagerReportResponse:
        """Process what a manager, which may be this one, reports about its netproxies."""
        now = self.env.now()
        list_version = self.netproxies.reported(
            now, report.node_id, report.endpoints, report.netproxies, self._feed.last_change
        )
        self._drain()
        return ManagerReportResponse(
            term=self._term,
            copies=self._duplicates.check(now, self.netproxies.iter_connected(now)),
            suspects=self.paths.suspects,
            list_version=list_version,
        )

    def _drain(self) -> None:
        """Wake sessions with draining tasks, so that they can report completed drains."""
        waiting, self._awaiting_drains = self._awaiting_drains, {}
        for node_id in waiting:
            if (session := self._sessions.get(node_id)) is not None:
                session.changed()

    def _list_drained(self, node_id: NodeId, known: set[TaskId]) -> tuple[TaskId, ...]:
        drained = self._draining.drained(node_id, known)
        if drained.is_waiting:
            self._awaiting_drains[node_id] = None
        return drained.ready

    def managers_changed(self, managers: tuple[ManagerRow, ...]) -> None:
        """Set the current managers.

        Workers are notified immediately, and node rows are updated on the next tick.
        """
        if managers == self._managers:
            return
        self._managers = managers
        for session in self._sessions.values():
            self._send_managers(session)

    def _send_managers(self, session: Session, known_addresses: tuple[str, ...] = ()) -> None:
        managers = ((manager.node_id, manager.control_address) for manager in self._managers)
        addresses = list_manager_addresses(self._store.tables, session.node_id, managers)
        if addresses != known_addresses:
            session.send(LeaderMessage(managers=ManagerAddresses(addresses=addresses)))

    def _send_directive(self, node_id: NodeId) -> None:
        """Send a node its directive (such as its role and CA serial), if it has one."""
        if (directive := directive_for(self._store.tables, node_id)) is not None:
            self.send(node_id, LeaderMessage(directive=directive))

    def _send_members(self, changes: list[Change]) -> None:
        """Send the updated list of cluster nodes to the storage nodes, if it has changed."""
        pool = self._store.tables.get(StoragePool, POOL_ID)
        if pool is not None and changes_members(changes):
            for brick in pool.bricks:
                self._send_directive(brick.node_id)

    def _send_log_directives(self, changes: list[Change]) -> None:
        changed_ids = {change.row.id for change in changes if affects_logs(change)}
        for session in self._sessions.values() if changed_ids else ():
            if directive := session.log_owners.update(self._store.tables, changed_ids):
                session.send(LeaderMessage(log_directive=directive))

    async def _record_managers(self) -> None:
        def write(tx: Transaction) -> tuple[ManagerRow, ...]:
            # Read the managers now, because one may have been removed since the transaction was
            # requested.
            record_managers(tx, self._managers)
            return self._managers

        self._recorded = await self._store.update(write, term=self._term)

    # ----------------------------------------------------------------------------- sessions

    async def serve(self, stream: Stream) -> None:
        """Serve one worker until it disconnects."""
        request = await self._receive_registration(stream)
        node_id, now = request.node_id, self.env.now()
        old = self._sessions.get(node_id)
        is_live = old is not None and now - old.active_at < SUSPICIOUS_S
        # A rejected node does not count as active, since it gets no tasks and reports nothing.
        checked = await self._admission.check(request, is_live=is_live)
        session_id = SessionId(self.env.ids.new_id())
        # Do this before the write, so that a slow write does not make the node look unresponsive.
        self._mark_active(node_id)
        caller = current_caller.get()

        def write(tx: Transaction) -> None:
            self._admission.admit(tx, request, checked)
            record_outages(tx, node_id, request.outages)
            record_bootstrap_worker(tx, caller)
            is_in_history = self._store.contains(request.position)
            record_position(tx, request, self._term, is_in_history=is_in_history)

        await self._store.update(write, term=self._term)
        node = self._store.tables.get(Node, node_id)
        is_ahead = node is not None and node.is_ahead
        self.census.registered(node_id)
        if self._datagrams is not None:
            self._datagrams.registered(node_id)
        hooks = self._build_hooks(node_id, session_id)
        session = Session(self.env, node_id, session_id, stream, hooks, self.env.now(), is_ahead)
        old = self._sessions.get(node_id)
        if old is not None:
            old.end(CallError(Code.ABORTED, "replaced by a newer session from this node"))
        self._sessions[node_id] = session
        self.copies.forget(node_id)
        log.info("node=%s session=%s opened ahead=%s", node_id, session_id, is_ahead)
        try:
            response = self._registered(session, request)
            await stream.send(codec.encode(LeaderMessage(registered=response)))
            self._send_managers(session, request.managers)
            self._send_directive(node_id)
            session.changed()
            await session.run()
        except StreamBroken as error:
            log.info("node=%s session=%s failed why=%s", node_id, session_id, error)
        finally:
            if self._sessions.get(node_id) is session:
                del self._sessions[node_id]
                self.copies.forget(node_id)
            if self._datagrams is not None:
                self._datagrams.heartbeats.close(session_id)
            log.info("node=%s session=%s closed", node_id, session_id)

    def _copies_reported(self, node_id: NodeId, session_id: SessionId, report: CopyReport) -> None:
        if self.session_of(node_id) == session_id:
            self.copies.reported(node_id, report)
            self._sessions[node_id].copies_changed()

    def _build_hooks(self, node_id: NodeId, session_id: SessionId) -> SessionHooks:
        return SessionHooks(
            active=lambda: self._mark_active(node_id, in_session=True),
            store=lambda batch: self._reports.commit(node_id, session_id, batch),
            volume_deleted=partial(self._deletions.reported, node_id),
            pending_assignments=lambda sent, has_new_policies: sent.update(
                self._store.tables.tasks_of_node(node_id),
                Dependencies(self._store.tables, self.copies.find),
                has_new_policies=has_new_policies,
            ),
            drained=partial(self._list_drained, node_id),
            copies_reported=partial(self._copies_reported, node_id, session_id),
            outages_reported=lambda report: self._store.update(
                partial(record_outages, node_id=node_id, reported=report.outages), term=self._term
            ),
            query_log_owners=lambda owners, query: owners.query(
                self._store.tables, query.owner_ids
            ),
            position=lambda: self._store.position,
            semaphore=self._send_semaphore,
        )

    def _registered(self, session: Session, request: RegisterRequest) -> RegisterResponse:
        node_id, session_id = session.node_id, session.session_id
        key = self._datagrams.heartbeats.key(session_id, node_id) if self._datagrams else b""
        workers = self._store.tables.count(Node)
        return RegisterResponse(
            format=SESSION_FORMAT,
            session_id=session_id,
            term=self._term,
            heartbeat_period_ns=int(PERIOD_S * SECOND_NS),
            heartbeat_key=key,
            return_within_ns=int(return_within_s(workers) * SECOND_NS),
            is_behind=session.is_ahead,
            resets_term=request.highest_term > self._term and not session.is_ahead,
        )

    async def _receive_registration(self, stream: Stream) -> RegisterRequest:
        return await receive_handshake(
            self.env,
            stream,
            lambda frame: codec.decode(WorkerMessage, frame).register,
            SESSION_FORMAT,
            self._cluster_id,
        )

    def session_of(self, node_id: NodeId) -> SessionId | None:
        """Return the ID of a node's session, or None if the node is not connected."""
        session = self._sessions.get(node_id)
        return None if session is None else session.session_id

    def send(self, node_id: NodeId, message: LeaderMessage) -> None:
        """Send a message to a node, or drop it if the node is not connected."""
        if (session := self._sessions.get(node_id)) is not None:
            session.send(message)

    async def query_image(self, node_id: NodeId, request: ImageRequest) -> ImageResponse:
        """Query an image registry through a node.

        The node may never respond, so the caller must set a deadline.

        Raises:
            Retryable: The node is not connected, or its session closes before it responds.
        """
        return await self._connected(node_id).query_image(request)

    async def query_paths(self, node_id: NodeId, request: PathRequest) -> PathResponse:
        """Probe a node for host paths, with the same conditions as `query_image`."""
        return await self._connected(node_id).query_paths(request)

    async def query_metrics(self, node_id: NodeId, request: MetricsRequest) -> MetricsResponse:
        """Poll a node's counters, with the same conditions as `query_image`."""
        return await self._connected(node_id).query_metrics(request)

    def _connected(self, node_id: NodeId) -> Session:
        if (session := self._sessions.get(node_id)) is None:
            raise Retryable(f"node {node_id} is not connected")
        return session

    def receive_datagram(self, data: bytes, respond: SendReply) -> None:
        """Process a datagram that may be a worker's heartbeat."""
        if self._datagrams is not None:
            self._datagrams.receive(data, respond)

    def _mark_active(self, node_id: NodeId, *, in_session: bool = False) -> None:
        """Record activity from a node. `in_session` means that it came from the current session."""
        now = self.env.now()
        if in_session:
            self._admission.rivals.session_active(now, node_id)
        session = self._sessions.get(node_id)
        if session is not None:
            session.active_at = now
            if in_session and self._datagrams is not None:
                self._datagrams.heartbeats.session_active(node_id, session.session_id)
        self._nodes.liveness.active(now, node_id)
        node = self._store.tables.get(Node, node_id)
        if node is not None and node.is_changing_machine and session is not None:
            session.end(CallError(Code.ABORTED, "this node has been taken over by another machine"))
        if node is not None and not node.is_responsive:
            self.env.spawn(f"node-up/{node_id}", self._nodes.record(node_id))

    def suspicious_nodes(self) -> frozenset[NodeId]:
        """Return the nodes that have missed a heartbeat and may be lost."""
        return frozenset(self._nodes.liveness.suspicious(self.env.now()))

    def silent_ns(self, task: Task) -> int | None:
        """Return the time since a task's node was last active, or None if its status may be stale.

        A status is current once the node has reported the task in its open session.
        """
        session = self._sessions.get(task.node_id or NodeId(""))
        if session is None or not session.has_reported(task):
            return None
        return int((self.env.now() - session.active_at) * SECOND_NS)

    def is_applied(self, service_id: ServiceId) -> bool:
        return self._draining.is_applied(service_id)

    def describe_late_nodes(self, service_id: ServiceId) -> tuple[str, ...]:
        return self._draining.describe_late_nodes(service_id)

    def ingress_problems(self, service_name: str) -> tuple[Problem, ...]:
        return self._draining.ingress_problems(service_name)

    # ------------------------------------------------------------------------------- changes

    def _changed(self, changes: list[Change]) -> None:
        for changed_id in nodes_with_new_directive(changes, self._sessions):
            self._send_directive(changed_id)
        self._send_members(changes)
        self._send_log_directives(changes)
        self.copies.changed(changes)
        for change in changes:
            match change.row:
                case Task(node_id=node_id) as task if node_id in self._sessions:
                    if affects_worker(task, change.old):
                        self._sessions[node_id].changed()
                case Service() as service:
                    self._service_changed(service, change.old)
                case Node() as node:
                    self._node_changed(node, change.old)
                case Volume() as volume:
                    self._volume_changed(volume, change.old)
                case Registry(name=name):
                    self._credentials_changed(name)

    def _service_changed(self, service: Service, old: Object | None) -> None:
        tables, before = self._store.tables, old if isinstance(old, Service) else None
        affected = list_affected_members(tables, before, service)
        if before and (affects_stopping(before, service) or affects_ports(before, service)):
            affected.append(service)
        for service_id in dict.fromkeys(row.id for row in affected):
            for task in tables.tasks_of_service(service_id, include_extra=True):
                if task.node_id in self._sessions:
                    self._sessions[task.node_id].changed(has_new_policies=True)

    def _credentials_changed(self, name: str) -> None:
        """Send registry credentials to the tasks and image copies that may be waiting for them."""
        for session in self._sessions.values():
            session.changed()
        for node_id in nodes_fetching_with(self._store.tables, name):
            self._send_directive(node_id)

    def _volume_changed(self, volume: Volume, old: Object | None) -> None:
        before = old.ledger.held if isinstance(old, Volume) else ()
        changed = set(volume.ledger.held).symmetric_difference(before)
        nodes = {copy.node_id for copy in changed}
        if isinstance(old, Volume) and old.shipments != volume.shipments:
            nodes |= {place.node_id for place in volume.ledger.usable}
        for node_id in sorted(nodes & self._sessions.keys()):
            self._sessions[node_id].copies_changed()

    def _node_changed(self, node: Node, old: Object | None) -> None:
        self._draining.nodes_changed()
        self.paths.node_changed(node, is_removed=old is node)
        if old is None:
            self._nodes.track(node)
        elif old is not node:
            self._nodes.changed(node)
            if (session := self._sessions.get(node.id)) and session.is_ahead != node.is_ahead:
                session.end(CallError(Code.UNAVAILABLE, "this node must register again"))
        else:
            self._nodes.forget(node.id)
            if node.id in self._sessions:
                error = CallError(Code.PERMISSION_DENIED, "this node was removed from the cluster")
                self._sessions[node.id].end(error)
