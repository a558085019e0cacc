"""The leader's actor that drives rolling reboots."""

from __future__ import annotations

import logging
from collections.abc import Hashable

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Task
from skep.domain.rows.reboots import Reboot
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.operations.reboots.core import steps
from skep.manager.operations.reboots.core.api import find_active
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

RECHECK_S = 1.0
_KEYS = ("reboot",)


class RebootDriver(Reconciler):
    """Reconciler that advances the unfinished reboot."""

    kinds = frozenset((Reboot,))

    def __init__(
        self, env: Env, mailbox: Mailbox[Hashable], store: Store, term: int, leader: LeaderClient
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._leader = leader
        self._started_at = env.now()

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the only key."""
        return _KEYS

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Log a reboot's progress, and return the only key."""
        row = change.row
        if isinstance(row, Reboot) and row is not change.old:
            node = row.pending[0].name if row.pending else ""
            log.info("reboot=%s node=%s to=%s why=%r", row.id, node, row.phase.value, row.message)
        return _KEYS

    async def reconcile(self, key: Hashable) -> None:
        """Take the next step."""
        if find_active(self.store.tables) is not None:
            self.requeue_after(key, RECHECK_S)
            await self.update_if_due(self._advance)

    def _advance(self, tx: Transaction) -> None:
        if self._leader.is_leader and (reboot := find_active(tx)) is not None:
            facts = steps.LeaderFacts(
                node_id=self._leader.node_id,
                unreachable=self._leader.unreachable_managers(),
                leading_ns=int((self.env.now() - self._started_at) * SECOND_NS),
                is_reported=self._is_reported,
            )
            steps.advance(tx, reboot, facts)

    def _is_reported(self, task: Task) -> bool:
        dispatcher = self._leader.dispatcher
        return dispatcher is not None and dispatcher.silent_ns(task) is not None
