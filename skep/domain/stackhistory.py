"""Interprets a stack's revisions: the outcome of each."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import replace
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.updates import RevisionOutcome


def with_outcomes(revisions: Sequence[StackRevision]) -> tuple[StackRevision, ...]:
    """Return a stack's revisions with `outcome` and `abandoned_at_ns` filled in.

    Args:
        revisions: The retained revisions, latest first.
    """
    rows = {row.number: row for row in revisions}
    undone = {number: row for row in revisions for number in _list_undone(rows, row)}
    result = []
    for row in rows.values():
        successor, abandoned_at_ns = undone.get(row.number), row.abandoned_at_ns
        if successor is not None:
            outcome = RevisionOutcome.ROLLED_BACK
            abandoned_at_ns = abandoned_at_ns or successor.created_at_ns
        elif abandoned_at_ns is not None:
            outcome = RevisionOutcome.FAILED
        elif row.number == revisions[0].number:
            outcome = RevisionOutcome.CURRENT
        else:
            outcome = RevisionOutcome.SUPERSEDED
        result.append(replace(row, outcome=outcome, abandoned_at_ns=abandoned_at_ns))
    return tuple(result)


def _list_undone(rows: Mapping[int, StackRevision], row: StackRevision) -> tuple[int, ...]:
    """Return the revisions that a revision rolls back, including rollbacks that restored them."""
    if not row.undoes:
        # An automatic rollback that undoes no deploy has reverted an update outside the stack.
        return (row.predecessor,) if not row.is_automatic and _goes_back(rows, row) else ()
    is_copy = _origin(rows, row.predecessor) in row.undoes
    return (*row.undoes, row.predecessor) if is_copy else row.undoes


def _origin(rows: Mapping[int, StackRevision], number: int) -> int:
    """Return the revision that first deployed the release of revision `number`."""
    while number in rows and 0 < rows[number].restores < number:
        number = rows[number].restores
    return number


def _goes_back(rows: Mapping[int, StackRevision], row: StackRevision) -> bool:
    """Return whether a revision is a rollback, other than one that undoes an earlier rollback."""
    # Restoring the current revision only undoes changes that were made outside a deploy.
    return row.restores not in (0, row.predecessor) and _origin(rows, row.number) <= _origin(
        rows, row.predecessor
    )
