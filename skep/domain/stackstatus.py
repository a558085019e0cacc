"""Computes a `StackView` from a stack and the status of its services.

Managers compute the view, and every front end displays it.

While the stack's update is active, or if it has failed, the update determines the verdict. After
the update has completed, problems that the updater tolerated are reported as warnings, so that a
command never reports a failure for a revision that the manager has recorded as complete. However,
the stack remains pending while a required service is down or has tasks that cannot be scheduled,
even though its revision is reported as complete.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from skep.domain.messages.control import (
    ServiceView,
    StackStatus,
    StackVerdict,
    StackView,
    StackWarning,
    StackWarningCode,
)
from skep.domain.rows.problems import Phase, ProblemCode
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.spec.order import Condition, Dependency, optional_dependencies

_UPDATE_STATUSES = {
    UpdateState.UPDATING: StackStatus.UPDATING,
    UpdateState.PAUSED: StackStatus.PAUSED,
    UpdateState.ROLLBACK_STARTED: StackStatus.ROLLING_BACK,
    UpdateState.ROLLBACK_PAUSED: StackStatus.ROLLBACK_PAUSED,
}
# The stack's verdict is the first entry in this list that applies to any required service.
_PRECEDENCE = (
    StackVerdict.ROLLED_BACK,
    StackVerdict.PAUSED,
    StackVerdict.FAILED,
    StackVerdict.PENDING,
)


def evaluate(stack: Stack, services: Sequence[ServiceView]) -> StackView:
    """Compute the status, verdict and warnings of a stack from its services."""
    update = stack.update
    warnings = tuple(_find_warnings(stack, services))
    tolerated = {warning.service for warning in warnings}
    required = [view for view in services if view.service.name not in tolerated]
    unsettled = {view.service.name: view for view in required if not is_settled(view)}
    unmet = _find_unmet_dependencies(stack, unsettled)
    waiting = {dependency.service for dependency in unmet}
    if update is not None and update.state.is_active:
        waiting |= {change.name for change in update.services if change.is_waiting}
    causes = tuple(name for name in unsettled if name not in waiting)
    verdict = _decide_verdict(stack, services, required)
    if stack.is_removing:
        status = StackStatus.REMOVING
    elif stack.is_down:
        status = StackStatus.REMOVING if services else StackStatus.DOWN
    elif update is not None and update.state in _UPDATE_STATUSES:
        status = _UPDATE_STATUSES[update.state]
    elif causes:
        status = StackStatus.CONVERGING
    elif not services:
        status = StackStatus.EMPTY
    elif verdict is not StackVerdict.SUCCEEDED:
        status = StackStatus.ROLLED_BACK
    else:
        is_degraded = warnings or any(view.is_degraded for view in services)
        status = StackStatus.DEGRADED if is_degraded else StackStatus.CONVERGED
    return StackView(
        stack=stack,
        services=tuple(services),
        status=status,
        verdict=verdict,
        warnings=warnings,
        causes=causes,
        waiting=tuple(sorted(waiting)),
        unmet=unmet,
        awaiting_promotion=(
            _find_awaiting(update, unsettled) if verdict is StackVerdict.PENDING else ()
        ),
    )


def _find_awaiting(
    update: StackUpdate | None, unsettled: Mapping[str, ServiceView]
) -> tuple[str, ...]:
    names = update.awaiting_promotion if update and update.state.is_active else tuple(unsettled)
    # The update's list is briefly out of date after a promotion.
    is_current = all(name in unsettled and unsettled[name].is_awaiting_promotion for name in names)
    return names if is_current else ()


def group_by_stack(services: Iterable[ServiceView]) -> dict[str | None, list[ServiceView]]:
    """Group services by the ID of their stack."""
    groups: dict[str | None, list[ServiceView]] = {}
    for view in services:
        groups.setdefault(view.service.stack_id, []).append(view)
    return groups


def is_settled(view: ServiceView) -> bool:
    """Return whether a service is being removed, or has converged with no permanently failed
    tasks.
    """
    return view.phase is Phase.REMOVING or (view.is_converged and view.phase is not Phase.GAVE_UP)


def has_failed(update: StackUpdate) -> bool:
    """Return whether an update has ended in a failure."""
    return update.state.is_paused or update.state is UpdateState.ROLLBACK_COMPLETED


def desired_revision(stack: Stack, view: ServiceView) -> int:
    """Return a service's desired revision according to its stack's spec.

    This is the current revision, unless the service was rolled back alone after the last deploy.
    """
    service = view.service
    is_earlier = stack.last_deploy is not None and service.revision < stack.last_deploy.revision
    if is_earlier or service.requested_revision == service.revision:
        return service.revision
    tasks = (spec.task for spec in stack.spec.services if spec.name == service.name)
    return service.revision if service.spec.task in tasks else service.requested_revision


def service_verdict(stack: Stack, view: ServiceView) -> StackVerdict:
    """Return the stack verdict for a single service, ignoring all other services."""
    if view.phase is Phase.REMOVING:
        return StackVerdict.SUCCEEDED
    if view.phase in (Phase.UPDATING, Phase.ROLLING_BACK):
        return StackVerdict.PENDING
    if view.phase in (Phase.PAUSED, Phase.ROLLBACK_PAUSED):
        return StackVerdict.PAUSED
    if desired_revision(stack, view) != view.service.revision:
        return StackVerdict.ROLLED_BACK
    if view.phase is Phase.GAVE_UP:
        return StackVerdict.FAILED
    return StackVerdict.SUCCEEDED if view.is_converged else StackVerdict.PENDING


def _decide_verdict(
    stack: Stack, services: Sequence[ServiceView], required: Sequence[ServiceView]
) -> StackVerdict:
    update = stack.update
    if stack.is_removing or stack.is_down:
        return StackVerdict.REMOVED
    if update is not None and update.state.is_active:
        return StackVerdict.PENDING
    if update is not None and has_failed(update):
        return _classify_failure(update, services)
    verdicts = {service_verdict(stack, view) for view in required}
    return next((verdict for verdict in _PRECEDENCE if verdict in verdicts), StackVerdict.SUCCEEDED)


def _classify_failure(update: StackUpdate, services: Sequence[ServiceView]) -> StackVerdict:
    # A first deploy can be neither resumed nor rolled back.
    if update.base_revision is None or any(
        view.service.spec.mode.is_job or view.phase is Phase.GAVE_UP
        for view in services
        if view.service.name == update.failed
    ):
        return StackVerdict.FAILED
    # ROLLED_BACK implies a working stack, so it does not apply if a failed service remains on its
    # new version.
    is_restored = not update.state.is_paused and not (update.partial and update.partial.failed)
    return StackVerdict.ROLLED_BACK if is_restored else StackVerdict.PAUSED


def _find_warnings(stack: Stack, services: Sequence[ServiceView]) -> Iterable[StackWarning]:
    update = stack.update
    if update is not None and (update.state.is_active or has_failed(update)):
        return
    optional_names = optional_dependencies(stack.spec.dependencies)
    listed_names = {spec.name for spec in stack.spec.services}
    for view in (v for v in services if service_verdict(stack, v) is not StackVerdict.SUCCEEDED):
        name = view.service.name
        if name in optional_names and _is_failing(view):
            yield StackWarning(code=StackWarningCode.OPTIONAL_FAILED, service=name)
        elif update is not None and name not in listed_names and _is_failing(view):
            yield StackWarning(code=StackWarningCode.ORPHAN_FAILED, service=name)
        elif code := _find_tolerated_problem(view, is_complete=update is not None):
            yield StackWarning(code=code, service=name)


def _is_failing(view: ServiceView) -> bool:
    """Return whether an unconverged service is failing rather than progressing."""
    if view.phase is Phase.STARTING:
        return bool(view.problems) or view.running < view.desired
    return view.phase not in (Phase.UPDATING, Phase.RUNNING, Phase.WAITING)


def _find_tolerated_problem(view: ServiceView, *, is_complete: bool) -> StackWarningCode | None:
    """Return the warning code for a required service's non-fatal problem, if it has one."""
    service, update = view.service, view.service.update
    if service.spec.mode.is_job:
        # If a deploy started the run, its failure is recorded in the stack's update instead.
        is_tolerated = view.phase is Phase.GAVE_UP and (is_complete or view.is_converged)
        return StackWarningCode.JOB_FAILED if is_tolerated else None
    codes = {problem.cause.code for problem in view.problems} - {ProblemCode.PROCESSES_KILLED}
    if view.phase not in (Phase.STARTING, Phase.GAVE_UP) or not view.running or not codes:
        return None
    if ProblemCode.NO_NODE in codes or ProblemCode.DEGRADED in codes:
        return None
    is_within_ratio = (
        update is not None
        and service.is_updated
        and view.desired - len(update.failed_slots) <= view.running < view.desired
    )
    return StackWarningCode.TASKS_FAILED if is_within_ratio else None


def _find_unmet_dependencies(
    stack: Stack, unsettled: Mapping[str, ServiceView]
) -> tuple[Dependency, ...]:
    return tuple(
        dependency
        for dependency in stack.spec.dependencies
        if dependency.service in unsettled
        and dependency.on in unsettled
        and not (dependency.condition is Condition.STARTED and unsettled[dependency.on].running)
    )
