"""The pacer, which runs the rounds of `core.pacing` while nodes are flagged as mass-lost."""

from __future__ import annotations

import logging
from collections.abc import Hashable
from functools import partial

from skep.domain.base import SECOND_NS
from skep.domain.mass_loss import ROUND_NS
from skep.domain.rows.nodes import Node
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.orchestration.orchestrator.core import pacing

log = logging.getLogger(__name__)

KEY = "round"
# By then, all nodes that failed together are marked down, and their tasks are marked as paced.
FIRST_ROUND_S = 3.0
# Small commands keep the leader responsive while the orchestrator reacts to them.
ROWS_PER_COMMAND = 100


class Pacer(Reconciler):
    """A reconciler that lets the orchestrator replace a batch of paced tasks in each round."""

    kinds = frozenset((Node,))
    _next_round_at: float | None = None

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the only key."""
        return (KEY,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the only key if a mass loss has started."""
        is_flagged = isinstance(change.row, Node) and change.row.is_mass_lost
        return (KEY,) if is_flagged and self._next_round_at is None else ()

    async def reconcile(self, key: Hashable) -> None:
        """Run a round if one is due."""
        now = self.env.now()
        if self._next_round_at is not None and now >= self._next_round_at:
            rows = pacing.plan_round(self.store.tables, self.store.wall_ns)
            self._next_round_at = now + ROUND_NS / SECOND_NS
            for start in range(0, len(rows), ROWS_PER_COMMAND):
                batch = rows[start : start + ROWS_PER_COMMAND]
                await self.update_if_due(partial(pacing.release, rows=batch))
            nodes = sum(isinstance(row, Node) for row in rows)
            if rows:
                log.info("pacing released_tasks=%d released_nodes=%d", len(rows) - nodes, nodes)
        if not any(node.is_mass_lost for node in self.store.tables.all(Node)):
            self._next_round_at = None
            return
        if self._next_round_at is None:
            self._next_round_at = now + FIRST_ROUND_S
        self.requeue_after(key, self._next_round_at - self.env.now())
