"""Determines how each release in the history of a stack or a service has ended, or where it stands.

A stack revision can outlive its deploy: its canary stays undecided while later deploys change other
services. Its outcome therefore also depends on the service revisions that have its number.
"""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import replace
from skep.domain.rows.canary import CanaryPhase
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import RevisionOutcome, UpdateState
from skep.domain.stackhistory import with_outcomes
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.stack_revisions import list_pending

OPEN_OUTCOMES = (
    RevisionOutcome.PAUSED,
    RevisionOutcome.AWAITING_PROMOTION,
    RevisionOutcome.IN_PROGRESS,
)
_UNRELEASED = (RevisionOutcome.ABORTED, RevisionOutcome.NEVER_PROMOTED)
# The outcomes of a service that also apply to an unfinished stack revision, by precedence.
_DECISIVE = (*_UNRELEASED, RevisionOutcome.ROLLED_BACK, RevisionOutcome.FAILED, *OPEN_OUTCOMES)


def list_service_history(view: View, service: Service) -> list[Revision]:
    """Return a service's retained revisions with their outcomes, latest first."""
    history: list[Revision] = []
    ending: RevisionOutcome | None = None  # Of the version, which several revisions can share.
    for row in sorted(view.revisions_of(service.id), key=lambda row: -row.number):
        outcome: RevisionOutcome | None
        if not history:
            outcome = ending = evaluate_service(service)
        elif (successor := history[-1]).predecessor != row.number:
            outcome = ending = None  # The revision that replaced it is no longer retained.
        else:
            outcome = successor.predecessor_outcome or ending
            outcome = RevisionOutcome.SUPERSEDED if outcome is RevisionOutcome.CURRENT else outcome
            is_kept = successor.task_revision == row.task_revision and successor.predecessor_outcome
            ending = RevisionOutcome.SUPERSEDED if is_kept else outcome
        history.append(replace(row, outcome=outcome))
    return history


def list_stack_service_history(view: View, stack: Stack) -> list[Revision]:
    """Return `list_service_history` for all services of a stack, latest first."""
    services = (service for service in view.all(Service) if service.stack_id == stack.id)
    rows = (row for service in services for row in list_service_history(view, service))
    return sorted(rows, key=lambda row: (-row.number, row.spec.name))


def list_stack_history(
    view: View, stack: Stack, revisions: Sequence[StackRevision]
) -> tuple[StackRevision, ...]:
    """Return a stack's `revisions`, latest first, with their outcomes."""
    services = list_stack_service_history(view, stack)
    history: list[StackRevision] = []
    for row in with_outcomes(revisions):
        if not history:
            row = replace(row, skipped=list_pending(view, stack, is_own=True))
        elif row.skipped:
            # A deploy continues while later ones change other services.
            applied = {own.spec.name for own in services if own.number == row.number}
            row = replace(row, skipped=tuple(name for name in row.skipped if name not in applied))
        history.append(replace(row, outcome=_refine(stack, row, history, services)))
    return tuple(history)


def evaluate_service(service: Service) -> RevisionOutcome:
    """Return the outcome of a service's latest revision."""
    update, canary = service.update, service.canary
    if update is None:
        return RevisionOutcome.CURRENT
    if canary is not None and canary.is_held and service.spec.canary.is_automatic:
        return RevisionOutcome.PAUSED
    if service.is_awaiting_promotion:
        return RevisionOutcome.AWAITING_PROMOTION
    if update.state is UpdateState.PAUSED:
        is_aborted = update.canary is not None and update.canary.phase is CanaryPhase.ABORTED
        return RevisionOutcome.ABORTED if is_aborted else RevisionOutcome.PAUSED
    return _evaluate_state(update.state)


def _evaluate_state(state: UpdateState) -> RevisionOutcome:
    if state.is_paused:
        return RevisionOutcome.PAUSED
    return RevisionOutcome.IN_PROGRESS if state.is_active else RevisionOutcome.CURRENT


def _refine(
    stack: Stack, row: StackRevision, later: Sequence[StackRevision], services: Sequence[Revision]
) -> RevisionOutcome | None:
    """Return the outcome of a stack revision. `later` has the later revisions, latest first."""
    outcomes = {own.outcome for own in services if own.number == row.number}
    rollback = next((new for new in later if row.number in new.undoes), None)
    if row.outcome is RevisionOutcome.ROLLED_BACK and rollback and rollback.partial is not None:
        return RevisionOutcome.PARTIALLY_ROLLED_BACK
    if row.outcome in (RevisionOutcome.ROLLED_BACK, RevisionOutcome.FAILED):
        return next((outcome for outcome in _UNRELEASED if outcome in outcomes), row.outcome)
    decisive = next((outcome for outcome in _DECISIVE if outcome in outcomes), None)
    if not later:
        return _evaluate_latest(stack, row, decisive)
    if not row.is_unfinished:
        return row.outcome
    if decisive is not None:
        return decisive
    if _is_waiting(stack, row):
        return RevisionOutcome.IN_PROGRESS
    is_replaced = any(row.number in new.replaces for new in later)
    if row.skipped or is_replaced or RevisionOutcome.REPLACED in outcomes:
        return RevisionOutcome.REPLACED
    return RevisionOutcome.SUPERSEDED


def _is_waiting(stack: Stack, row: StackRevision) -> bool:
    """Return whether a stack's update has yet to apply some of a revision's changes or removals."""
    update = stack.unfinished_update
    return update is not None and (
        any(change.is_waiting and change.revision == row.number for change in update.services)
        or any(name in update.removed for name in row.removed if name in row.skipped)
    )


def _evaluate_latest(
    stack: Stack, row: StackRevision, decisive: RevisionOutcome | None
) -> RevisionOutcome:
    """Return the outcome of a stack's latest revision, unless that has failed."""
    update = stack.update
    if stack.is_down:
        return RevisionOutcome.DOWN
    if update is None:
        # A Docker client has deployed it, so each service is updated independently.
        return decisive or RevisionOutcome.CURRENT
    if stack.complete_revision == stack.revision and not update.state.is_rollback:
        return RevisionOutcome.CURRENT
    if update.state is UpdateState.UPDATING and decisive in OPEN_OUTCOMES[:2]:
        assert decisive is not None
        return decisive
    blocking = (*update.awaiting_promotion, update.failed)
    numbers = {change.revision for change in update.services if change.name in blocking}
    is_rolled_out = decisive is None and not row.skipped and update.state.is_on_trial
    if is_rolled_out and numbers and row.number not in numbers:
        return RevisionOutcome.CURRENT  # Only an earlier deploy is undecided.
    if update.awaiting_promotion:
        return RevisionOutcome.AWAITING_PROMOTION
    return _evaluate_state(update.state)
