"""Limits the number of finished operations that the database retains."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.rows.operations import Operation, OperationKind
from skep.manager.database.store.core.transaction import Transaction

HISTORY_LIMIT = 200
# A client that waits for many operations in turn must still find the outcome of each.
RECENT_NS = 600 * SECOND_NS
RECENT_LIMIT = 1000


def trim(tx: Transaction) -> None:
    """Remove the oldest operations of the kinds and stacks that have the most.

    Frequent backups therefore never displace the record of a restore, and one user's operations
    never displace another's. The children of an unfinished operation are always retained.
    """
    groups: dict[tuple[OperationKind, str], list[Operation]] = {}
    for operation in sorted(tx.all(Operation), key=lambda row: -row.phase_started_at_ns):
        parent = tx.get(Operation, operation.parent_id)
        if operation.is_finished and (parent is None or parent.is_finished):
            groups.setdefault((operation.kind, operation.stack), []).append(operation)
    for count in range(sum(map(len, groups.values())), HISTORY_LIMIT, -1):
        group = max(groups.values(), key=len)
        if count <= RECENT_LIMIT and tx.now_ns - group[-1].phase_started_at_ns < RECENT_NS:
            return
        tx.remove(Operation, group.pop().id)
