"""The actors that run only on the leader, for the duration of its term.

They start once this manager has applied its first entry of the term, and stop when it loses
leadership. Leadership changes are handled one at a time, and only the latest change is queued.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from skep.domain.base import NodeId
from skep.domain.identity import current_caller
from skep.domain.rows.objects import Task
from skep.domain.rows.positions import UnknownNode
from skep.errors import CallError, Code, Retryable
from skep.manager.cluster.certificates.actor import CertificateAuthority, CertificateReconciler
from skep.manager.cluster.leader.bootstrap import ManagerConfig, bootstrap_cluster
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.raft.core.members import NO_MEMBERS, Members
from skep.manager.database.raft.core.model import Leadership
from skep.manager.database.reconciler.loop import Reconciler, key_queue
from skep.manager.database.store.core.history import start_epoch
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.manager.orchestration.allocator.actor import Allocator
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.orchestration.dispatcher.core.nodes import ManagerRow
from skep.manager.orchestration.endpoints.service import EndpointServer
from skep.manager.orchestration.mesh import list_manager_addresses
from skep.manager.orchestration.orchestrator.actor import Orchestrator, Reaper
from skep.manager.orchestration.orchestrator.pacer import Pacer
from skep.manager.orchestration.scheduler.actor import Scheduler
from skep.manager.orchestration.storage.actor import StorageReconciler
from skep.manager.workloads.images.actor import ImageReplicator
from skep.manager.workloads.images.cache_replicator import CacheReplicator
from skep.manager.workloads.stacks.core.releases.progress import handle_failure
from skep.manager.workloads.stacks.preview_reaper import DeleteFiles, PreviewReaper
from skep.manager.workloads.stacks.updater import StackUpdater
from skep.runtime.actor import Actor, Mailbox, Overflow
from skep.runtime.env import Env, SendReply, Stream
from skep.runtime.supervisor import Child, Supervisor

log = logging.getLogger(__name__)

RETRY_S = 0.2
RECONCILERS: Mapping[str, type[Reconciler]] = {
    "reaper": Reaper,
    "pacer": Pacer,
    "allocator": Allocator,
    "images": ImageReplicator,
    "image-cache": CacheReplicator,
    "stacks": StackUpdater,
}


class LeaderComponents(Actor[Leadership]):
    """Starts and stops the leader's actors, and keeps `client` up to date."""

    def __init__(
        self,
        env: Env,
        store: Store,
        config: ManagerConfig,
        endpoints: EndpointServer,
        on_escalate: Callable[[BaseException], None],
    ) -> None:
        mailbox: Mailbox[Leadership] = Mailbox(
            "leadership", 2, Overflow.COALESCE, key=lambda message: "leadership"
        )
        super().__init__(env, mailbox)
        self.client = LeaderClient(env)
        self.on_scheduled_s: Callable[[float], None] = lambda seconds: None
        # If None, no certificates are ordered for the ingress router.
        self.authority: CertificateAuthority | None = None
        # Whether this manager receives datagrams.
        self.accepts_datagrams = False
        # Storage requires real nodes.
        self.manages_storage = False
        # Deletes the files of a shared volume. Required for reaping expired previews.
        self.delete_volume_files: DeleteFiles | None = None
        # Returns the actors of optional features, given the term.
        self.list_optional_children: Callable[[int], list[Child]] = lambda term: []
        self._config = config
        self._store = store
        self._endpoints = endpoints
        self._on_escalate = on_escalate
        self._leadership = Leadership(0, None, False)
        self._members = NO_MEMBERS
        self._term: int | None = None
        self._first_led_term: int | None = None
        self._supervisor: Supervisor | None = None

    @property
    def mailboxes(self) -> tuple[Mailbox[Any], ...]:
        """The mailboxes of all actors, for metrics."""
        own: tuple[Mailbox[Any], ...] = (self.mailbox,)
        return own if self._supervisor is None else (*own, *self._supervisor.mailboxes)

    @property
    def restarts(self) -> Mapping[str, int]:
        """The number of restarts of each leader actor in this term."""
        return {} if self._supervisor is None else self._supervisor.restarts

    async def serve_session(self, stream: Stream) -> None:
        """Serve a worker's session. Raises CallError if this manager is not the leader."""
        leader = self.client
        if leader.dispatcher is None or not leader.is_leader:
            details = {}
            if leader.address:
                caller = current_caller.get()
                (details["leader"],) = list_manager_addresses(
                    self._store.tables,
                    caller.identity.name if caller else "",
                    ((leader.node_id or "", leader.address),),
                )
            raise CallError(Code.FAILED_PRECONDITION, "this manager is not the leader", details)
        await leader.dispatcher.serve(stream)

    def record_unknown_node(self, node: UnknownNode) -> None:
        """Record that an unknown worker has tried to register, if this manager is the leader."""
        if self.client.dispatcher is not None:
            self.client.dispatcher.census.rejected(node)

    def receive_datagram(self, data: bytes, respond: SendReply) -> None:
        """Pass a worker's heartbeat to the dispatcher if this manager is the leader."""
        if self.client.dispatcher is not None and self.client.is_leader:
            self.client.dispatcher.receive_datagram(data, respond)

    # ------------------------------------------------------------------------ Raft events

    def members_changed(self, members: Members) -> None:
        """Handle a change in Raft membership."""
        self._members = members
        self._update_client()
        self._endpoints.set_managers(
            self.client.managers, tuple(member.node_id for member in members.members)
        )
        if self.client.dispatcher is not None:
            self.client.dispatcher.managers_changed(_manager_rows(members))

    def leadership_changed(self, leadership: Leadership) -> None:
        """Handle a change in the Raft term, the leader, or this manager's readiness to lead."""
        if leadership.leader not in (None, self._leadership.leader):
            self.client.elected_at_ns = self._store.wall_ns
        self._leadership = leadership
        if self._first_led_term is None and leadership.leader is not None:
            self._first_led_term = leadership.term
        self._update_client()
        self.mailbox.send(leadership)

    def _update_client(self) -> None:
        leader = self._members.get(self._leadership.leader or 0)
        self.client.is_leader, self.client.term = self._leadership.is_leader, self._leadership.term
        self.client.node_id = None if leader is None else NodeId(leader.node_id)
        self.client.address = None if leader is None else leader.control_address
        members = self._members.members
        self.client.managers = tuple(member.control_address for member in members)
        self.client.addresses_by_id = {member.node_id: member.control_address for member in members}
        self.client.manager_ids = frozenset(member.node_id for member in members)
        self.client.link_addresses = {member.control_address: member.address for member in members}

    # -------------------------------------------------------------------------- lifecycle

    async def handle(self, message: Leadership) -> None:
        """Stop the previous term's components, and restart them if this is the leader."""
        if self._term is not None and (not message.is_leader or message.term != self._term):
            await self.stopped()
        if message.is_leader and self._term is None:
            await self._start(message)

    async def stopped(self) -> None:
        """Stop the leader's actors."""
        if self._term is not None:
            log.info("leadership term=%d lost", self._term)
        self._term = self.client.dispatcher = None
        if self._supervisor is not None:
            await self._supervisor.stop()
            self._supervisor = None

    async def _start(self, leadership: Leadership) -> None:
        term = leadership.term
        log.info("leadership term=%d won", term)
        epoch_id = self.env.ids.new_id()

        def begin(tx: Transaction) -> None:
            bootstrap_cluster(tx, self._config)
            start_epoch(tx, epoch_id, self._store.version)

        try:
            await self._store.update(begin, term=term)
        except (Retryable, OutcomeUnknown) as error:
            log.warning("leadership term=%d components not started yet why=%s", term, error)
            await self.env.clock.sleep(RETRY_S)
            if self._leadership == leadership:
                self.mailbox.send(leadership)
            return
        self._term = term
        ticks: Mailbox[Any] = Mailbox("dispatcher")
        children = [Child("dispatcher", ticks, lambda: self._new_dispatcher(ticks, term))]
        keys = key_queue("orchestrator")
        facts = self._silent_ns, self.client.awaits_nodes
        orchestrate = partial(
            Orchestrator,
            self.env,
            keys,
            self._store,
            term,
            *facts,
            on_failure=handle_failure,
        )
        children.append(Child("orchestrator", keys, orchestrate))
        for name, kind in RECONCILERS.items():
            keys = key_queue(name)
            make = partial(kind, self.env, keys, self._store, term)
            children.append(Child(name, keys, make))
        if self.delete_volume_files is not None:
            keys = key_queue("previews")
            reap = partial(
                PreviewReaper, self.env, keys, self._store, term, self.delete_volume_files
            )
            children.append(Child("previews", keys, reap))
        keys = key_queue("scheduler")
        schedule = partial(Scheduler, self.env, keys, self._store, term, self._suspicious_nodes)
        children.append(Child("scheduler", keys, schedule))
        if self.manages_storage:
            keys = key_queue("storage")
            keep = partial(StorageReconciler, self.env, keys, self._store, term)
            children.append(Child("storage", keys, keep))
        if self.authority is not None:
            keys = key_queue("certificates")
            order = partial(
                CertificateReconciler, self.env, keys, self._store, term, self.authority
            )
            children.append(Child("certificates", keys, order))
        children += self.list_optional_children(term)
        self._supervisor = Supervisor(self.env, "leader", tuple(children), self._on_escalate)
        self._supervisor.start()

    def _suspicious_nodes(self) -> frozenset[NodeId]:
        dispatcher = self.client.dispatcher
        return frozenset() if dispatcher is None else dispatcher.suspicious_nodes()

    def _silent_ns(self, task: Task) -> int | None:
        dispatcher = self.client.dispatcher
        return None if dispatcher is None else dispatcher.silent_ns(task)

    def _new_dispatcher(self, ticks: Mailbox[Any], term: int) -> Dispatcher:
        self.client.dispatcher = Dispatcher(
            self.env,
            ticks,
            store=self._store,
            term=term,
            feed=self._endpoints.feed,
            cluster_id=self._config.cluster_id,
            me=self._config.node_id,
            managers=_manager_rows(self._members),
            on_scheduled_s=lambda seconds: self.on_scheduled_s(seconds),
            accept_datagrams=self.accepts_datagrams,
            is_first_leader=term == self._first_led_term,
        )
        return self.client.dispatcher


def _manager_rows(members: Members) -> tuple[ManagerRow, ...]:
    return tuple(
        ManagerRow(NodeId(member.node_id), member.name, member.control_address)
        for member in members.members
    )
