"""The leader's actor that moves tasks, one at a time."""

from __future__ import annotations

import logging
from collections.abc import Hashable

from skep.domain.base import SECOND_NS
from skep.domain.rows.rebalance import Rebalance
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.operations.rebalance.core import eligibility, steps
from skep.manager.operations.rebalance.core.planner import Planner
from skep.manager.operations.rebalance.reads import collect_moves
from skep.manager.orchestration.orchestrator.core.snapshot import SilentNs
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

RECHECK_S = 0.5
_KEYS = ("rebalance",)


class Rebalancer(Reconciler):
    """Reconciler that carries out requested and automatic moves."""

    kinds = frozenset((Rebalance,))

    def __init__(
        self, env: Env, mailbox: Mailbox[Hashable], store: Store, term: int, silent_ns: SilentNs
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._silent_ns = silent_ns

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the only key."""
        return _KEYS

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Log the progress of the current move, and return the only key."""
        move = change.row.current if isinstance(change.row, Rebalance) else None
        if move is not None and move != getattr(change.old, "current", None):
            outcome = move.error or ("rebalanced" if move.finished_at_ns else "rebalancing")
            log.info("slot=%s node=%s why=%r", move.task_name, move.destination, outcome)
        return _KEYS

    async def reconcile(self, key: Hashable) -> None:
        """Advance the current move, or start the next one when it is due."""
        state = steps.read_state(self.store.tables)
        if state.current is not None:
            self.requeue_after(key, RECHECK_S)
            await self.update_if_due(lambda tx: steps.advance_move(tx, self._silent_ns))
        elif state.run.is_active:
            self.requeue_after(key, RECHECK_S)
            await self._start_next(state)
        elif state.interval_ns:
            last_at_ns = state.history[-1].finished_at_ns if state.history else 0
            wait_ns = last_at_ns + state.interval_ns - self.store.wall_ns
            self.requeue_after(key, (wait_ns if wait_ns > 0 else state.interval_ns) / SECOND_NS)
            if wait_ns <= 0:
                await self._start_next(state)

    async def _start_next(self, state: Rebalance) -> None:
        view, now_ns = self.store.tables, self.store.wall_ns
        failures = steps.list_failures(state, now_ns)
        obstacle = eligibility.find_cluster_obstacle(view)
        if len(failures) >= steps.FAILURES_LIMIT:
            obstacle = f"{len(failures)} moves failed"
        planner = Planner(view, now_ns, {(m.service_id, m.destination_id) for m in failures})
        moves = [] if obstacle else await collect_moves(planner, self.env.clock, 1)

        def write(tx: Transaction) -> None:
            if steps.read_state(tx) != state:
                return  # A user has canceled the run or changed the settings.
            if moves:
                steps.start_move(tx, moves[0], self.env.ids.new_id)
            elif state.run.is_active:
                steps.finish_run(tx, obstacle)

        await self.update_if_due(write)
