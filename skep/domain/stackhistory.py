"""Interprets a stack's revisions: the outcome of each, and the default target of a rollback."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import replace
from skep.domain.releases import with_preserved_fields
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.updates import RevisionOutcome
from skep.domain.spec.service import StackSpec


def with_outcomes(revisions: Sequence[StackRevision]) -> tuple[StackRevision, ...]:
    """Return a stack's revisions with `outcome` and `abandoned_at_ns` filled in.

    Args:
        revisions: The retained revisions, latest first.
    """
    rows = {row.number: row for row in revisions}
    successors = {row.predecessor: row for row in revisions}
    result = []
    for row in rows.values():
        successor, abandoned_at_ns = successors.get(row.number), row.abandoned_at_ns
        if successor is not None and _goes_back(rows, successor):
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


def default_rollback_target(revisions: Sequence[StackRevision]) -> int | None:
    """Return the revision that a manual rollback restores by default, or None if there is none.

    This is the latest revision that precedes the running release and has not failed or been rolled
    back. Repeated rollbacks therefore go further back. After a partial rollback, it is the revision
    from before the failed deploy, so that the remaining services are restored as well.

    Args:
        revisions: The retained revisions, latest first.
    """
    if not revisions:
        return None
    if revisions[0].partial is not None:
        return revisions[0].partial.rollback_to
    history = with_outcomes(revisions)
    origin = _origin({row.number: row for row in history}, history[0].number)
    # A release can appear several times, and its latest outcome applies.
    excluded = [history[0].spec]
    for row in history[1:]:
        if row.abandoned_at_ns is not None or (row.partial is not None and row.partial.failed):
            excluded.append(row.spec)
        elif row.number < origin and not any(_is_same_release(row.spec, s) for s in excluded):
            return row.number
    return None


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


def _is_same_release(first: StackSpec, second: StackSpec) -> bool:
    """Return whether two specs differ only in what a deploy takes from the running services."""
    others = {spec.name: spec for spec in second.services}
    if others.keys() != {spec.name for spec in first.services}:
        return False
    kept = first.preserve_replicas
    return replace(first, services=()) == replace(second, services=()) and all(
        with_preserved_fields(spec, others[spec.name], kept)
        == with_preserved_fields(others[spec.name], others[spec.name], kept)
        for spec in first.services
    )
