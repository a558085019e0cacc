"""Tracks a task's three independent checks, and derives its status from their results.

- The health check decides whether the task stays alive (see `health`).
- The readiness check decides whether the task receives traffic. It never stops the task. The task
  is ready after one success, and not ready after `retries` consecutive failures.
- The leader check decides whether the task claims to lead its service. It runs from the start of
  the process until its exit, because leaders hand over while they stop.

A result that cannot be refreshed expires, whatever the reason, and the task's health is then
unknown. The last results remain in the status, because they are still the best guess.

A restarted agent continues from the saved status, and repeats the readiness and leader checks
immediately.
"""

from __future__ import annotations

import math

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import HealthCheck
from skep.domain.tasktext import Text
from skep.runtime.backoff import backoff_delay
from skep.worker.core.events import Call
from skep.worker.core.final_status import summarize_output
from skep.worker.core.health import (
    WAKE_CHECK_DELAY_S,
    HealthTracker,
    Verdict,
    check_of,
    min_failing_s,
    startup_delay_s,
    wake_period_s,
)
from skep.worker.engine.protocol import Started

# Output often contains a timestamp, and each new status costs a commit on every manager. Changes in
# the output of a failing readiness check are therefore reported at increasing intervals.
INITIAL_REPORT_DELAY_S = 2.0
MAX_REPORT_DELAY_S = 300.0
# A check's last result expires this long after its first error, or after its timeout if the engine
# never responds. This is longer than a restart of dockerd.
EXPIRY_S = 20.0
# A check without a result is repeated at least this often.
RETRY_S = 5.0
CHECK_NAMES = {
    Call.PROBE: "health",
    Call.READY_PROBE: "readiness",
    Call.LEADER_PROBE: "leader",
    Call.STOP_PROBE: "safe-to-stop",
}


class ConditionTracker:
    """State of a readiness check or a leader check.

    `started_at` is the monotonic time at which the task's process started.
    """

    def __init__(self, check: HealthCheck, started_at: float, *, is_passing: bool) -> None:
        self.check = check
        self.is_passing = is_passing
        self._started_at = started_at
        self.has_passed = is_passing
        self.wakes_until = -math.inf
        self._failures = 0

    def delay_s(self, now: float) -> float:
        """Return the delay until the next check, which is shorter until the first success."""
        interval_ns = self.check.interval_ns
        if self.has_passed:
            return interval_ns / SECOND_NS
        if now < self.wakes_until:
            return min(interval_ns / SECOND_NS, WAKE_CHECK_DELAY_S)
        limit_s = min(interval_ns, self.check.start_interval_ns) / SECOND_NS
        return min(startup_delay_s(now - self._started_at), limit_s)

    def record_result(self, output: Text | None) -> None:
        """Record the result of the latest check: its output on failure, or None on success."""
        self._failures = 0 if output is None else self._failures + 1
        if output is None:
            self.is_passing = self.has_passed = True
        elif self._failures >= self.check.retries:
            self.is_passing = False


class TaskChecks:
    """The checks of one task, identified by the calls that run them."""

    def __init__(self) -> None:
        self.health: HealthTracker | None = None
        self.has_passed_health = False
        """Whether the health check has passed at least once, or the task has none."""
        self._ready: ConditionTracker | None = None
        self._leader: ConditionTracker | None = None
        self._ready_output: Text | None = None
        self._errors: dict[Call, Text] = {}
        self._expires_at: dict[Call, float] = {}
        self._expired: set[Call] = set()
        self._reports = 0
        self._next_report_at = -math.inf

    @property
    def are_passing(self) -> bool:
        """Whether the task has been healthy and is ready, so that it can enter RUNNING."""
        return self.has_passed_health and (self._ready is None or self._ready.is_passing)

    def tracker(self, call: Call) -> HealthTracker | ConditionTracker | None:
        """Return the state of the check that a call runs, or None if there is no such check."""
        if call is Call.PROBE:
            return self.health
        return {Call.READY_PROBE: self._ready, Call.LEADER_PROBE: self._leader}.get(call)

    def has_passed(self, call: Call) -> bool:
        """Return whether the check that a call runs is known to have passed at least once."""
        tracker = self.tracker(call)
        return (
            tracker.has_passed if isinstance(tracker, ConditionTracker) else self.has_passed_health
        )

    def start_leader_check(self, assignment: Assignment, status: TaskStatus, now: float) -> bool:
        """Start tracking the leader check, and return whether the task has one."""
        check = assignment.spec.task.run.leader
        if check is None or not check.has_test:
            return False
        self._leader = ConditionTracker(check, now, is_passing=status.is_leader)
        self._resume_expiry(Call.LEADER_PROBE, status)
        return True

    def start(
        self, assignment: Assignment, started: Started, status: TaskStatus, since: float
    ) -> TaskStatus:
        """Start tracking the health and readiness checks, and return the task's new status.

        `since` is the earliest time at which checks could have started.
        """
        task, run = assignment.task, assignment.spec.task.run
        is_running = status.state is TaskState.RUNNING
        health, ready = check_of(started, assignment), run.ready_check
        self.has_passed_health = health is None or is_running or status.awaits_readiness
        if health is not None:
            # Previous failures count only in a restart loop.
            failures = task.attempt if task.steady_after_ns else 0
            self.health = HealthTracker(
                health,
                since,
                is_known_healthy=self.has_passed_health,
                failures=failures,
                min_failing_s=min_failing_s(assignment),
            )
            status = replace(status, has_image_check=run.health is None or not run.health.has_test)
        if ready is not None:
            self._ready = ConditionTracker(ready, since, is_passing=status.is_ready)
        for call in (Call.PROBE, Call.READY_PROBE):
            self._resume_expiry(call, status)
        for tracker in (self.health, self._ready):
            if tracker is not None and (period_s := wake_period_s(assignment)):
                tracker.wakes_until = since + period_s
        bounds_ns = [check.start_bound_ns for check in (health, ready) if check and not is_running]
        return replace(status, start_bound_ns=max(bounds_ns, default=0))

    def _resume_expiry(self, call: Call, status: TaskStatus) -> None:
        if status.is_health_unknown and status.check_error and self.tracker(call) is not None:
            self._expired.add(call)
            self._errors[call] = status.check_error

    def limit_delay_s(self, call: Call, delay_s: float) -> float:
        """Return the delay until a check's next run, which is short while it has no result."""
        return min(delay_s, RETRY_S) if call in self._errors else delay_s

    def record_start(self, call: Call, check: HealthCheck, now: float) -> None:
        """Record that a check has been requested."""
        self._expires_at.setdefault(call, now + check.timeout_ns / SECOND_NS + EXPIRY_S)

    def list_overdue(self, now: float) -> list[Call]:
        """Return the checks for which `expire` is due."""
        return [c for c, at in self._expires_at.items() if at <= now and c not in self._expired]

    def expire(self, call: Call, status: TaskStatus) -> TaskStatus:
        """Record that a check's last result is too old, and return the task's new status."""
        self._expired.add(call)
        self._errors.setdefault(call, f"{CHECK_NAMES[call]} check has not returned a result")
        return self._with_errors(status)

    def record_result(
        self, call: Call, output: Text | None, status: TaskStatus, now: float
    ) -> TaskStatus:
        """Record a check's output on failure, or None on success, and return the new status."""
        self._errors.pop(call, None)
        self._expires_at.pop(call, None)
        self._expired.discard(call)
        status = self._with_errors(status)
        if call is Call.LEADER_PROBE and self._leader is not None:
            self._leader.record_result(output)
            return replace(status, is_leader=self._leader.is_passing and status.is_healthy)
        if call is Call.READY_PROBE and self._ready is not None:
            self._ready.record_result(output)
            self._ready_output = output
        elif self.health is not None:
            status = self._record_health(self.health, output, status, now)
        return self._with_readiness(status, now) if status.is_healthy else status

    def record_no_result(
        self, call: Call, reason: Text, status: TaskStatus, now: float
    ) -> TaskStatus:
        """Record that the engine could not run a check, and return the task's new status.

        This does not imply that the task is unhealthy or not ready.
        """
        # Only the first error is reported, because errors often contain varying IDs.
        error = f"{CHECK_NAMES[call]} check could not be started: " + summarize_output(reason)
        self._errors.setdefault(call, error)
        self._expires_at[call] = min(self._expires_at.get(call, math.inf), now + EXPIRY_S)
        return self._with_errors(status)

    def _with_errors(self, status: TaskStatus) -> TaskStatus:
        error, is_unknown = next(iter(self._errors.values()), ""), bool(self._expired)
        if error == status.check_error and is_unknown == status.is_health_unknown:
            return status
        # A deploy shows the reason of a task that is starting.
        has_other_reason = status.reason not in (
            TaskReason.IN_PROGRESS,
            TaskReason.CHECK_NOT_STARTED,
        )
        if status.state is TaskState.STARTING and not has_other_reason:
            reason = TaskReason.CHECK_NOT_STARTED if error else TaskReason.IN_PROGRESS
            status = replace(status, reason=reason, message=error)
        return replace(status, check_error=error, is_health_unknown=is_unknown)

    def _record_health(
        self, health: HealthTracker, output: Text | None, status: TaskStatus, now: float
    ) -> TaskStatus:
        verdict, summary = health.record_result(output, now), summarize_output(output or "")
        if verdict is Verdict.UNHEALTHY:
            status = replace(status, reason=TaskReason.UNHEALTHY, message=summary)
            # A task that awaits its kill must not receive traffic as the leader either.
            return replace(status, is_healthy=False, is_leader=False)
        if verdict is Verdict.HEALTHY:
            self.has_passed_health = True
        elif health.is_slow(now) and status.reason is TaskReason.IN_PROGRESS:
            # Report why the task is not healthy, which may be long before the failures count toward
            # the retry limit.
            return replace(status, reason=TaskReason.HEALTH_CHECK_FAILING, message=summary)
        return status

    def _with_readiness(self, status: TaskStatus, now: float) -> TaskStatus:
        if self._ready is None:
            return status
        if self._ready.is_passing:
            self._reports, self._next_report_at = 0, -math.inf
            if status.state is TaskState.RUNNING and not status.is_ready:
                status = replace(status, reason=TaskReason.READY, message="")
            return replace(status, is_ready=True)
        status = replace(status, is_ready=False)
        if not self.has_passed_health or self._ready_output is None:
            return status
        message = summarize_output(self._ready_output)
        is_reported = status.reason is TaskReason.NOT_READY and message == status.message
        if is_reported or now < self._next_report_at:
            return status
        delay_s = backoff_delay(self._reports, INITIAL_REPORT_DELAY_S, MAX_REPORT_DELAY_S)
        self._reports, self._next_report_at = self._reports + 1, now + delay_s
        return replace(
            status,
            reason=TaskReason.NOT_READY,
            message=message,
            awaits_readiness=status.state is TaskState.STARTING,
        )
