"""The leader's actor that keeps a working manager as the relay of a mesh."""

from __future__ import annotations

import logging
from collections.abc import Hashable

from skep.domain.rows.nodes import Node
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.controllers.relay.core import selection
from skep.manager.controllers.relay.core.reach import measure_reach
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import Store
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

KEY = "relay"
# Raft's view of the managers is not in the database, so it is polled.
POLL_PERIOD_S = 0.5
# A new leader has not heard from every manager yet.
STARTUP_GRACE_S = 1.0


class RelaySelector(Reconciler):
    """Maintains `Node.is_relay`."""

    kinds = frozenset((Node,))

    def __init__(
        self,
        env: Env,
        mailbox: Mailbox[Hashable],
        store: Store,
        term: int,
        leader: LeaderClient,
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._leader = leader
        self._absences = selection.Absences()
        self._trusted_at = env.now() + STARTUP_GRACE_S
        self._challenge = selection.Challenge()
        self._handled: object = None

    def all_keys(self) -> tuple[Hashable, ...]:
        return (KEY,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        self._handled = None
        node = change.row
        return (KEY,) if isinstance(node, Node) and (node.control_address or node.is_relay) else ()

    async def reconcile(self, key: Hashable) -> None:
        self.requeue_after(KEY, POLL_PERIOD_S)
        tables = self.store.tables
        if self.env.now() < self._trusted_at and any(node.is_relay for node in tables.all(Node)):
            return
        unreachable = self._leader.unreachable_managers() | self._find_stalled()
        dispatcher = self._leader.dispatcher
        reports = {} if dispatcher is None else dispatcher.paths.list_reports()
        silent = frozenset() if dispatcher is None else dispatcher.suspicious_nodes()
        if (unreachable, reports, silent) == self._handled and not self._challenge.is_pending:
            return
        reach = measure_reach(tables, selection.list_candidates(tables), reports, silent)
        relay_id = self._challenge.decide(self.env.now(), tables, unreachable, reach)
        if {node.id for node in tables.all(Node) if node.is_relay} == {relay_id} - {None}:
            self._handled = unreachable, reports, silent
            return
        await self.update_if_due(lambda tx: selection.update_relay(tx, relay_id))
        log.info("relay=%s unreachable=%s reach=%s", relay_id, sorted(unreachable), reach)

    def _find_stalled(self) -> set[str]:
        dispatcher = self._leader.dispatcher
        connected = () if dispatcher is None else dispatcher.paths.list_connected()
        absent = self._leader.manager_ids.difference(connected)
        return self._absences.find_stalled(self.env.now(), absent)
