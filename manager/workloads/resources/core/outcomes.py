"""Determines the outcome of each release in the history of a stack or a service."""

from __future__ import annotations

from collections.abc import Container, Sequence

from skep.domain.base import replace
from skep.domain.rows.canary import CanaryPhase
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.releases import Release, ReleaseKind
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import RevisionOutcome, UpdateState
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.stack_revisions import list_pending

OPEN_OUTCOMES = (
    RevisionOutcome.PAUSED,
    RevisionOutcome.AWAITING_PROMOTION,
    RevisionOutcome.IN_PROGRESS,
)
_UNRELEASED = (RevisionOutcome.ABORTED, RevisionOutcome.NEVER_PROMOTED)
# The outcomes of a service that also apply to a Docker client's revision, by precedence.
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
    services, history = list_stack_service_history(view, stack), []
    releases = {
        row.number: row
        for row in view.releases_of(stack.id)
        if row.is_open and row.kind in (ReleaseKind.DEPLOY, ReleaseKind.ROLLBACK)
        if row.number != stack.complete_revision
    }
    for row in revisions:
        outcomes = {own.outcome for own in services if own.number == row.number}
        if (release := releases.get(row.number)) is not None:
            row = replace(row, skipped=list_pending(view, release))
        history.append(replace(row, outcome=_evaluate_revision(stack, row, release, outcomes)))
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


def _evaluate_revision(
    stack: Stack,
    row: StackRevision,
    release: Release | None,
    outcomes: Container[RevisionOutcome | None],
) -> RevisionOutcome:
    """Return a stack revision's outcome, given its open release and its services' outcomes."""

    def refine(candidates: Sequence[RevisionOutcome], default: RevisionOutcome) -> RevisionOutcome:
        return next((outcome for outcome in candidates if outcome in outcomes), default)

    if row.outcome is RevisionOutcome.PARTIALLY_ROLLED_BACK:
        return row.outcome
    if row.outcome is not None or row.abandoned_at_ns is not None:
        return refine(_UNRELEASED, row.outcome or RevisionOutcome.FAILED)
    if release is not None:
        is_awaiting, state = release.status.awaiting_promotion, release.status.state
        outcome = RevisionOutcome.AWAITING_PROMOTION if is_awaiting else _evaluate_state(state)
        return refine(OPEN_OUTCOMES[:2], outcome) if state.is_active else outcome
    is_latest = row.number == stack.revision
    if is_latest and stack.is_down:
        return RevisionOutcome.DOWN
    # Each service that a Docker client deploys is released independently.
    outcome = RevisionOutcome.CURRENT if is_latest else RevisionOutcome.SUPERSEDED
    return refine(_DECISIVE, outcome) if row.is_from_docker_api else outcome
