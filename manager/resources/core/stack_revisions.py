"""Stores the revision history of stacks."""

from __future__ import annotations

from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import PartialRollback
from skep.manager.services.revisions import is_confined, is_confined_in
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

REVISION_HISTORY_LIMIT = 10


def add_revision(  # noqa: PLR0913 - the fields of the row
    tx: Transaction,
    stack: Stack,
    note: str = "",
    partial: PartialRollback | None = None,
    *,
    is_checked: bool = False,
    is_automatic: bool = False,
) -> None:
    """Store a stack's current spec as a revision, and prune old revisions.

    The latest `REVISION_HISTORY_LIMIT` revisions and the last complete revision are retained.
    """
    row_id = stack_revision_id(stack.id, stack.revision)
    tx.create(
        StackRevision(
            id=row_id,
            stack_id=stack.id,
            number=stack.revision,
            spec=stack.spec,
            note=note,
            partial=partial,
            is_checked=is_checked,
            is_automatic=is_automatic,
            confined_services=_find_confined(tx, stack),
        )
    )
    for row in revisions_of(tx, stack)[REVISION_HISTORY_LIMIT:]:
        if row.number != stack.complete_revision:
            tx.remove(StackRevision, row.id)


def _find_confined(tx: Transaction, stack: Stack) -> tuple[str, ...]:
    """Return the names of a stack's deployer-authored services."""
    earlier = revisions_of(tx, stack)
    return tuple(
        spec.name
        for spec in stack.spec.services
        if is_confined(tx, tx.named(Service, spec.name), spec)
        or any(is_confined_in(row, spec) for row in earlier)
    )


def revisions_of(view: View, stack: Stack) -> list[StackRevision]:
    """Return the stored revisions of a stack, newest first."""
    # At most one revision is pruned at a time.
    oldest = max(0, stack.revision - REVISION_HISTORY_LIMIT - 1)
    numbers = dict.fromkeys((*range(stack.revision, oldest, -1), stack.complete_revision))
    rows = (view.get(StackRevision, stack_revision_id(stack.id, number)) for number in numbers)
    return [row for row in rows if row is not None]
