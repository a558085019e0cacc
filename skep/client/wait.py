"""Waits for a stack rollout to finish, and converts a failure to the matching error."""

from __future__ import annotations

from skep.client.convergence import (
    HOLD_S,
    MIN_TIMEOUT_S,
    counts_text,
    has_crashed,
    most_severe_error,
    outcome_of,
    outcome_of_release,
    rollback_message,
)
from skep.client.errors import (
    NotConverged,
    RolledBack,
    Superseded,
    TasksFailed,
    UpdatePaused,
    WaitError,
)
from skep.domain import stackstatus
from skep.domain.base import SECOND_NS
from skep.domain.messages.control import StackVerdict, StackView
from skep.domain.releases import is_same_version
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.explain.stacks import waiting_reasons

# Jobs have no time limit, so the default timeout for them is generous.
JOB_TIMEOUT_S = 4 * 3600.0

_ERRORS: dict[StackVerdict, type[WaitError]] = {
    StackVerdict.ROLLED_BACK: RolledBack,
    StackVerdict.PAUSED: UpdatePaused,
    StackVerdict.FAILED: TasksFailed,
}


class StackWaiter:
    """Tracks the progress of `Stacks.wait`.

    The manager decides whether the rollout succeeded. This class only checks that the result has
    been stable for long enough.

    Args:
        stable_s: How long the stack must stay successful.
        revision: The revision to wait for, or None to wait for all releases.
    """

    def __init__(self, stable_s: float, revision: int | None = None) -> None:
        self.view: StackView | None = None
        self._stable_s = stable_s
        self._revision = revision
        self._verdict_since = 0.0
        self._crashed: set[str] = set()
        self._changed: set[str] = set()

    def is_done(self, view: StackView, now: float) -> bool:
        """Return whether the wait has succeeded. Raises WaitError if it has failed."""
        if self.view is None or self.view.verdict is not view.verdict:
            self._verdict_since = now
        self.view = view
        stack, update, held_s = view.stack, view.stack.update, now - self._verdict_since
        if view.verdict is StackVerdict.REMOVED:
            raise self.removed_error(stack.name)
        self._reject_abandoned(view)
        if view.awaiting_promotion:
            _reject_paused_canaries(view)
            return True
        if update is not None and update.state.is_active:
            self._changed |= {c.name for c in update.services if c.revision == self._revision}
        if view.verdict is StackVerdict.SUCCEEDED:
            self._reject_undone(view)
            return held_s >= self._required_stable_s(view)
        if update is not None and stackstatus.has_failed(update):
            message = f"{stack.name}: {update.message}"
            raise _ERRORS[view.verdict](message, view.services, view.select([update.failed]))
        if update is None or not update.state.is_active:
            causes = view.select(view.causes)
            self._crashed |= {cause.service.id for cause in causes if has_crashed(cause)}
        if view.verdict is not StackVerdict.PENDING and held_s >= HOLD_S:
            raise _service_failure(view)
        return False

    def _reject_abandoned(self, view: StackView) -> None:
        """Raise WaitError if the deploy has failed, but the view is about another release."""
        stack, revision, deploy = view.stack, self._revision, view.stack.last_deploy
        if revision not in (None, view.revision, stack.revision):
            message = f"revision {revision} was superseded by revision {stack.revision}"
            raise Superseded(f"{stack.name}: {message}", view.services)
        is_reported = stack.update is None or stack.update.state.is_rollback
        failure = deploy.rollback_message if deploy and revision in (None, deploy.revision) else ""
        if failure and not is_reported:
            raise RolledBack(f"{stack.name}: {failure}", view.services)

    def _reject_undone(self, view: StackView) -> None:
        """Raise Superseded if a user's rollback has undone one of the deploy's changes."""
        specs = {spec.name: spec for spec in view.stack.spec.services}
        for row in (item.service for item in view.select(self._changed & specs.keys())):
            is_requested = row.update is not None and row.update.is_requested
            is_later = is_requested and row.revision != self._revision
            if is_later and not is_same_version(row.spec, specs[row.name]):
                message = f"{view.stack.name}: {row.name} was rolled back by hand during the deploy"
                raise Superseded(message, view.services)

    def _required_stable_s(self, view: StackView) -> float:
        """Return how long the stack must stay successful.

        A crashing task runs briefly after each restart, so a service that has crashed must stay up
        for its entire monitor period.
        """
        monitors_s = [
            service.service.spec.update.monitor_ns / SECOND_NS
            for service in view.services
            if service.service.id in self._crashed
        ]
        is_running = any(service.running for service in view.services)
        return max([self._stable_s, *monitors_s]) if is_running else 0.0

    def removed_error(self, name: str) -> Superseded:
        """Return the error for a stack that was removed during the wait."""
        services = () if self.view is None else self.view.services
        if self.view is not None and self.view.stack.is_down:
            return Superseded(f"{name}: stack has been taken down", services)
        return Superseded(f"{name}: stack was removed during the wait", services)

    def timeout_error(self, timeout_s: float) -> WaitError:
        """Return the error to raise when the wait times out."""
        assert self.view is not None
        if self.view.verdict in _ERRORS:
            return _service_failure(self.view)
        return timeout_error(self.view, timeout_s)


def is_finishing(view: StackView) -> bool:
    """Return whether all of a deploy's services have converged, so that it is about to complete."""
    update = view.stack.update
    if update is None or not update.state.is_active or any(c.is_waiting for c in update.services):
        return False
    return all(item.is_converged for item in view.services)


def _reject_paused_canaries(view: StackView) -> None:
    awaiting = view.select(view.awaiting_promotion)
    outcomes = ((item, outcome_of_release(item.service)) for item in awaiting)
    if paused := [(item, outcome) for item, outcome in outcomes if outcome.error]:
        raise most_severe_error(paused, view.services)


def timeout_error(view: StackView, timeout_s: float) -> NotConverged:
    """Return the timeout error for a stack that has neither succeeded nor failed yet.

    The message includes the state of the rollout.
    """
    stack, update, causes = view.stack, view.stack.update, view.select(view.causes)
    waiting = (f"{name} {reason}" for name, reason in waiting_reasons(view).items())
    pending = ", ".join((*map(counts_text, causes), *waiting)) or "its tasks are being monitored"
    if update is not None and update.state.is_active:
        action = "rollback of" if update.state.is_rollback else "update to"
        message = (
            f"not updated after {timeout_s:g} s: {pending}; "
            f"the {action} revision {update.revision} continues in the background"
        )
    else:
        message = f"not converged after {timeout_s:g} s: {pending}"
        if stack.complete_revision == stack.revision:
            message += f"; the rollout of revision {stack.revision} had already completed"
    return NotConverged(message, view.services, causes)


def _service_failure(view: StackView) -> WaitError:
    """Return the error for a service-level failure, as opposed to a failed stack update."""
    tolerated = {*view.excluded, *(warning.service for warning in view.warnings)}
    failed, messages = [], []
    for service in view.services:
        verdict = stackstatus.service_verdict(view.stack, service)
        if verdict not in _ERRORS or service.service.name in tolerated:
            continue
        failed.append(service)
        if verdict is StackVerdict.ROLLED_BACK:
            messages.append(rollback_message(service.service))
        elif outcome := outcome_of(service, service.service.revision):
            messages.append(outcome.message)
    return _ERRORS[view.verdict](", ".join(messages), view.services, tuple(failed))


def default_timeout_s(stack: Stack, services_s: float) -> float:
    """Return the default timeout for a stack update.

    `services_s` is the timeout of the slowest service. Services with dependencies are updated in
    sequence. The result exceeds the health deadlines, so that the manager reports a failure before
    the client times out.
    """
    has_jobs = any(spec.mode.is_job for spec in stack.spec.services)
    stages = len({dependency.service for dependency in stack.spec.dependencies}) + 1
    deadlines_s = [health_deadline_s(spec) for spec in stack.spec.services if not spec.mode.is_job]
    services_s = max(services_s, MIN_TIMEOUT_S + max(deadlines_s, default=0.0))
    return max(stages * services_s, JOB_TIMEOUT_S if has_jobs else 0.0)


def health_deadline_s(spec: ServiceSpec) -> float:
    """Return a new service's health deadline in seconds."""
    return (spec.task.run.start_bound_ns + spec.update.healthy_deadline_ns) / SECOND_NS
