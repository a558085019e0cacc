"""Formats a `StackView` as text. The status itself is computed in `skep.domain.stackstatus`."""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.messages.control import (
    ServiceView,
    StackStatus,
    StackVerdict,
    StackView,
    StackWarningCode,
)
from skep.domain.revisions import is_service_number
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.updates import StackUpdate
from skep.domain.spec.order import Condition
from skep.domain.stackstatus import desired_revision
from skep.domain.tasktext import Text, join_text
from skep.explain import failing_requests, state
from skep.explain.sleep import find_wake_blocker
from skep.explain.text import join_names

# The color class and the title of each status.
_STATUSES = {
    StackStatus.EMPTY: ("", "No services"),
    StackStatus.CONVERGED: ("good", "Converged"),
    StackStatus.DEGRADED: ("busy", "Degraded"),
    StackStatus.CONVERGING: ("busy", "Converging"),
    StackStatus.UPDATING: ("busy", "Updating"),
    StackStatus.PAUSED: ("bad", "Update paused"),
    StackStatus.ROLLING_BACK: ("busy", "Rolling back"),
    StackStatus.ROLLBACK_PAUSED: ("bad", "Rollback paused"),
    StackStatus.ROLLED_BACK: ("busy", "Converged, rolled back"),
    StackStatus.REMOVING: ("busy", "Removing"),
    StackStatus.DOWN: ("", "Down"),
}
_CONDITIONS = {
    Condition.STARTED: "to start",
    Condition.HEALTHY: "to be healthy",
    Condition.COMPLETED: "to complete",
}
_WARNINGS = {
    StackWarningCode.OPTIONAL_FAILED: "optional dependency {} has failed",
    StackWarningCode.ORPHAN_FAILED: "{} is no longer in the stack file and has failed",
    StackWarningCode.JOB_FAILED: "the last run of job {} has failed",
    StackWarningCode.TASKS_FAILED: (
        "service {} has failed tasks, but max_failure_ratio was not exceeded"
    ),
}


def status_line(view: StackView) -> tuple[str, str]:
    """Return a stack's severity class ("good", "busy", "bad" or "") and its one-line status.

    An example status is "Update paused: shop_web: 2 of 3 slots failed".
    """
    severity, status = _describe_status(view)
    failing = describe_failing_requests(view)
    if failing_requests.is_failing(*(item.service for item in view.services)):
        severity = "bad"
    elif failing and severity == "good":
        severity = "busy"
    silent = [
        item.service.name for item in view.services if item.not_listening and item.is_converged
    ]
    if silent:
        status += f"; not listening: {join_names(silent)}"
    return severity, f"{status}; {failing}" if failing else status


def describe_failing_requests(view: StackView) -> str:
    """Name the hosts of a stack that are failing or recovering, or return "" if there are none."""
    routes = (route for item in view.services for route in item.service.failing_routes)
    return failing_requests.summarize_hosts(routes)


def _describe_status(view: StackView) -> tuple[str, str]:
    if view.awaiting_promotion:
        return "busy", f"Awaiting promotion: {join_names(view.awaiting_promotion)}"
    severity, title = _STATUSES[view.status]
    if view.status is StackStatus.ROLLED_BACK and any(item.is_degraded for item in view.services):
        title = "Degraded, rolled back"
    update = view.stack.update
    continuous = [item.service for item in view.services if item.service.spec.is_continuous]
    stopped = [service.name for service in continuous if service.is_stopped]
    is_steady = view.status in (StackStatus.CONVERGED, StackStatus.DEGRADED)
    if stopped and is_steady:
        status = with_reason(title, "; ".join(warning_lines(view)))
        is_all = len(stopped) == len(continuous)
        return (
            ("", "Stopped") if is_all else (severity, f"{status}; stopped: {join_names(stopped)}")
        )
    sleeping = [service.name for service in continuous if service.is_sleeping]
    if sleeping and is_steady and not view.warnings:
        title += f"; sleeping: {join_names(sleeping)}"
        if blocked := [service.name for service in continuous if find_wake_blocker(service)]:
            return "bad", f"Cannot wake: {join_names(blocked)}"
    match view.status:
        case StackStatus.EMPTY | StackStatus.CONVERGED | StackStatus.REMOVING | StackStatus.DOWN:
            return severity, title
        case StackStatus.DEGRADED:
            return severity, with_reason(title, "; ".join(warning_lines(view)))
        case StackStatus.CONVERGING:
            service_severity, title, _ = state.describe_service(_worst_cause(view))
            is_failure = view.verdict is StackVerdict.FAILED or state.is_failing(_worst_cause(view))
            return "bad" if is_failure else service_severity or severity, with_reason(
                title, _cause_text(view)
            )
        case StackStatus.ROLLED_BACK if update is not None and update.state.is_rollback:
            title = title if update.partial is None else title.replace("rolled", "partially rolled")
            return severity, with_reason(title, failure(update))
        case StackStatus.ROLLED_BACK:
            names = [
                service.service.name
                for service in view.services
                if desired_revision(view.stack, service) != service.service.revision
            ]
            return severity, with_reason(title, join_names(names))
    return severity, with_reason(title, (failure(update) if update else "") or _cause_text(view))


def warning_lines(view: StackView) -> list[str]:
    """Return one line for each of a stack's warnings."""
    services = {service.service.name: service for service in view.services}
    return [
        with_reason(
            _WARNINGS[warning.code].format(warning.service),
            state.describe_service(services[warning.service]).reason,
        )
        for warning in view.warnings
    ]


def waiting_reasons(view: StackView) -> dict[str, str]:
    """Return the reason why each waiting service is blocked, keyed by service name."""
    needs: dict[str, list[str]] = {}
    for dependency in view.unmet:
        need = f"{dependency.on} {_CONDITIONS[dependency.condition]}"
        needs.setdefault(dependency.service, []).append(need)
    reasons = {name: f"waiting for {' and '.join(needs[name])}" for name in needs}
    update = view.stack.update
    if update is not None and update.state.is_active:
        reasons |= {
            change.name: str(change.message) or "waiting to be updated"
            for change in update.services
            if change.is_waiting
        }
    return reasons


def _worst_cause(view: StackView) -> ServiceView:
    causes = view.select(view.causes)
    return next(filter(state.is_failing, causes), causes[0])


def _cause_text(view: StackView) -> str:
    """Return text such as "waiting for shop_db.1: no suitable node"."""
    if not view.causes:
        return ""
    worst = _worst_cause(view)
    name, reason = worst.service.name, state.describe_service(worst).reason
    other_causes = [cause for cause in view.causes if cause != name]
    also = f"; also {join_names(other_causes)}" if other_causes else ""
    return f"{'waiting for ' if view.waiting else ''}{_with_name(name, reason)}{also}"


def failure(update: StackUpdate) -> Text:
    """Return the reason why an update failed, including the name of the failed service."""
    return _with_name(update.failed, update.reason) if update.failed else update.reason


def describe_cause(update: StackUpdate) -> Text:
    """Return a clause that says why an update has stopped, such as "api failed: exit 1"."""
    if update.is_aborted:
        return f"the release of {update.failed} was " + update.reason
    return f"{update.failed} failed: " + update.reason


def _with_name(name: str, reason: Text) -> Text:
    """Prefix a reason with a service's name, unless that would repeat the name."""
    return reason if str(reason).startswith(name) else join_text(": ", filter(None, (name, reason)))


def downgrade_warning(names: Sequence[str]) -> str:
    """Explain the risk of manually rolling back these services, which have writable storage."""
    return (
        f"this rollback starts an earlier version of {', '.join(names)} on data that a later "
        "version may have changed, and the earlier version may be unable to read it"
    )


def no_rollback_target(name: str, revisions: Sequence[StackRevision]) -> str:
    """Explain why a stack has no default rollback target. `revisions` are sorted latest first."""
    error = f"stack {name!r} has no earlier release to roll back to"
    if len(revisions) < 2:
        return error
    return (
        f"{error}: the other retained revisions failed, were rolled back, or are not older than "
        f"the running release; select one with --to (see skep history -p {name})"
    )


def missing_revision(
    name: str, number: int, revisions: Sequence[StackRevision], services: Sequence[Revision]
) -> str:
    """Explain why a stack has no revision with this number, given its services' revisions."""
    changed = [row.spec.name for row in services if row.number == number]
    if changed and is_service_number(revisions, number):
        return (
            f"revision {number} of stack {name!r} changed only {', '.join(changed)}, outside a "
            f"deploy; see: skep history service/{changed[0]}"
        )
    numbers = ", ".join(str(row.number) for row in revisions) or "none"
    return f"revision {number} of stack {name!r} not found; available revisions: {numbers}"


def describe_rollback(update: StackUpdate) -> Text:
    """Return the message of an automatic rollback."""
    kept = describe_kept(update.kept) + ("," if update.kept else "")
    message = f"rolled back to revision {update.base_revision}{kept} because " + describe_cause(
        update
    )
    return "partially " + message + "; " + update.partial.message if update.partial else message


def suggest_rollback(view: StackView) -> tuple[int, str] | None:
    """Return the manual rollback that undoes a stack's unfinished or partly rolled back deploy.

    Returns:
        The revision for `--to`, or 0 for the default rollback, and what that does. None if there is
            nothing to roll back.
    """
    stack, update = view.stack, view.stack.update
    if update is None or stack.is_down:
        return None
    if not update.base_revision:
        last = stack.complete_revision if update.state.is_on_trial else 0
        return (last, f"start revision {last}, which was taken down") if last else None
    if update.partial is None and not update.state.is_on_trial:
        return None
    if view.latest_release == update.revision != update.base_revision:
        return 0, f"undo revision {update.revision}"
    # The default rollback would undo another release.
    base = update.base_revision if update.partial is None else update.partial.rollback_to
    return base, f"restore all of revision {base}, without any later changes"


def rollback_command(name: str, target: int) -> str:
    """Return the command for a result of `suggest_rollback`."""
    return f"skep rollback -p {name}" + (f" --to {target}" if target else "")


def describe_kept(names: Sequence[str]) -> str:
    """Return a clause that names the services with changes that a rollback keeps, or ""."""
    return f", keeping the later changes to {', '.join(names)}" if names else ""


def partial_note(revision: StackRevision) -> str:
    """List the services that an automatic rollback skipped, or return "" if there are none."""
    if revision.partial is None:
        return ""
    return f"not rolled back to protect data: {', '.join(revision.partial.services)}"


def with_reason(text: str, reason: Text) -> str:
    """Return "text: reason", or only the text if there is no reason."""
    return f"{text}: {reason}" if reason else text


def not_in_stack_error(service: Service) -> str:
    """Explain why a service without a stack cannot be stopped or started."""
    if service.one_off is not None:
        return f"{service.name} is a one-off run, not a service"
    return (
        f"{service.name} is not in a stack; scale it instead: "
        f"skep service scale {service.name}=REPLICAS"
    )
