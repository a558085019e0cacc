"""When a task becomes healthy, and when it becomes unhealthy.

A task is not healthy before its first successful test. It is unhealthy after `retries` failures in
a row; a test that exceeds its timeout has failed. These rules are Docker's. So is the start period:
failures of tests that began within it don't count.

Docker runs the first test after a whole interval, or start interval. Updates would have to wait
that long, so here the first test runs soon after the start, and further ones follow until one
succeeds or the interval is over. Their failures don't count: a task may start as slowly as with
Docker.

Docker leaves unhealthy containers running, so that one that starts more slowly than its check
allows gets there at some time. Here it is replaced, and in a restart loop each task has twice as
long."""

from __future__ import annotations

import enum

from skep.domain.base import SECOND_NS
from skep.domain.messages.session import Assignment
from skep.domain.spec.service import HealthCheck
from skep.runtime.backoff import backoff_delay
from skep.worker.engine.protocol import Started

# The delay before the first test. Later ones run whenever the task's age has doubled.
FIRST_TEST_S = 0.5
LONGEST_PAUSE_S = 30.0
# Failed tests are reported from this age on: most programs fail their first ones.
SLOW_START_S = 10.0
# What takes longer to start needs a start period in its health check.
LONGEST_START_S = 300.0


class Verdict(enum.Enum):
    """The result of one test."""

    HEALTHY = "healthy"
    UNDECIDED = "undecided"
    UNHEALTHY = "unhealthy"


def check_of(started: Started, assignment: Assignment) -> HealthCheck | None:
    """The health check of a started task; None if it has none."""
    check = started.health or assignment.spec.task.run.health
    return None if check is None or check.test[:1] in ((), ("NONE",)) else check


class Health:
    """The tests of one task, whose process started at monotonic time `started_at`. `failures`
    counts the tasks that have failed before it, if its slot is in a restart loop."""

    def __init__(
        self, check: HealthCheck, started_at: float, *, is_known_healthy: bool, failures: int = 0
    ) -> None:
        self.check = check
        self._started_at = started_at
        self._start_period_ends_at = started_at + check.start_period_ns / SECOND_NS
        interval_s = check.interval_ns / SECOND_NS
        grace_s = max(check.start_period_ns / SECOND_NS, interval_s)
        failing_s = check.retries * interval_s
        start_s = backoff_delay(failures, grace_s + failing_s, LONGEST_START_S)
        grace_s = max(grace_s, start_s - failing_s)
        self._grace_ends_at = started_at + grace_s
        self._is_started = is_known_healthy
        self._failures = 0
        self._began_at = started_at

    def began(self, now: float) -> None:
        """A test has begun."""
        self._began_at = now

    def delay_s(self, now: float) -> float:
        """The time until the next test."""
        interval_s = self.check.interval_ns / SECOND_NS
        if self._is_started or now >= self._grace_ends_at:
            return interval_s
        if now < self._start_period_ends_at:
            interval_s = min(interval_s, self.check.start_interval_ns / SECOND_NS)
        age_s = now - self._started_at
        return min(max(age_s, FIRST_TEST_S), LONGEST_PAUSE_S, interval_s)

    def is_slow(self, now: float) -> bool:
        """Whether the task takes so long to become healthy that users should know why."""
        return not self._is_started and now - self._started_at >= SLOW_START_S

    def probed(self, complaint: str | None) -> Verdict:
        """Count the result of the last test: its output, or None for a success."""
        if complaint is None:
            self._is_started = True
            self._failures = 0
            return Verdict.HEALTHY
        if not self._is_started and self._began_at < self._grace_ends_at:
            return Verdict.UNDECIDED
        self._failures += 1
        return Verdict.UNHEALTHY if self._failures >= self.check.retries else Verdict.UNDECIDED
