"""The leader's actor that starts the operations in `Cluster.schedules`.

Without a schedule, it also starts rebalancing while a service has `needs_spreading` set.
"""

from __future__ import annotations

from collections.abc import Hashable

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Cluster, Service
from skep.domain.rows.operations import Operation, OperationKind
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.features import is_upgraded
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.registry import get_routine

# Each attempt reads all tasks of the cluster, and a lost node may stay away for days.
SPREAD_INTERVAL_NS = 60 * SECOND_NS


class OperationScheduler(Reconciler):
    """Starts an operation when its interval has passed, and only if it has something to do."""

    kinds = frozenset((Cluster, Operation, Service))

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the kinds that have a schedule."""
        return tuple(kind for kind in OperationKind if _get_interval_ns(self.store.tables, kind))

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the kinds for which a change may have moved the next start."""
        if isinstance(row := change.row, Operation):
            return (row.kind,) if row.is_finished and row.kind in self.all_keys() else ()
        if isinstance(row, Service):
            if row.needs_spreading:
                # A lost node affects many services at once, and their failover goes first.
                self.requeue_after(OperationKind.REBALANCE, SPREAD_INTERVAL_NS / SECOND_NS)
            return ()
        return self.all_keys()

    async def reconcile(self, key: Hashable) -> None:
        """Start an operation of one kind if it is due."""
        assert isinstance(key, OperationKind), key
        view, now_ns = self.store.tables, self.store.wall_ns
        if (due_at_ns := _find_next_start(view, key)) is None:
            return
        if due_at_ns > now_ns:
            self.requeue_after(key, (due_at_ns - now_ns) / SECOND_NS)
            return
        self.requeue_after(key, _get_interval_ns(view, key) / SECOND_NS)
        routine = get_routine(key)

        def write(tx: Transaction) -> None:
            if _find_next_start(tx, key) == due_at_ns:
                routine.start(tx, self.env.ids.new_id, True)

        if await routine.has_work(view, now_ns, self.env.clock):
            await self.update_if_due(write)


def _get_interval_ns(view: View, kind: OperationKind) -> int:
    intervals_ns = (cluster.get_interval_ns(kind.value) for cluster in view.all(Cluster))
    if interval_ns := max(intervals_ns, default=0):
        return interval_ns
    # A leader of 0.4.0 that took over the operation would move the tasks of any service.
    may_spread = kind is OperationKind.REBALANCE and is_upgraded(view)
    is_needed = may_spread and any(service.needs_spreading for service in view.all(Service))
    return SPREAD_INTERVAL_NS if is_needed else 0


def _find_next_start(view: View, kind: OperationKind) -> int | None:
    """Return when a kind is due, or None if it has no schedule or an unfinished operation."""
    interval_ns = _get_interval_ns(view, kind)
    earlier = [operation for operation in view.all(Operation) if operation.kind is kind]
    if not interval_ns or not all(operation.is_finished for operation in earlier):
        return None
    return max((operation.phase_started_at_ns + interval_ns for operation in earlier), default=0)
