"""Decides when a task becomes healthy or unhealthy.

A task is not healthy until its first successful check, and is unhealthy after `retries` consecutive
failures. A check that times out counts as failed, and checks that start within the start period do
not count as failures. These rules match Docker's.

Docker runs the first check only after a full interval or start interval, which would delay updates.
Skep runs the first check soon after the start, and repeats it until it succeeds or the interval has
elapsed. These early failures do not count, so a task can start as slowly as it can under Docker.

Docker leaves unhealthy containers running, so a container that starts more slowly than its check
allows eventually becomes healthy. Skep replaces it instead, and doubles the startup allowance for
each task in a restart loop.

The ingress router is unhealthy only after a minute without a response, because replacing a slow
router interrupts every site on its node. The agent applies this rule, not the spec, so that it also
covers rollbacks and restored backups.
"""

from __future__ import annotations

import enum
import math
import zlib

from skep.domain.base import SECOND_NS, replace
from skep.domain.ingress import PING_PROBE, has_default_check
from skep.domain.messages.session import Assignment
from skep.domain.rows.objects import Task
from skep.domain.spec.service import HealthCheck
from skep.domain.tasktext import Text
from skep.runtime.backoff import backoff_delay
from skep.worker.engine.protocol import Started

# Delay before the first check, and the shortest delay between the checks of a starting task.
FIRST_CHECK_DELAY_S = 0.1
MAX_CHECK_DELAY_S = 30.0
# Most servers start within this time. The checks of slower tasks would compete with their startup.
FAST_START_S = 2.0
# Delay between checks while connections may be waiting for a service to wake.
WAKE_CHECK_DELAY_S = 0.1
# Failed checks are reported only once a task is this old, because most applications fail their
# first few checks.
SLOW_START_S = 10.0
# A task that takes longer to start needs a start period in its health check.
MAX_START_S = 300.0
# How long an unhealthy task waits for the leader's kill delay. This is short, because load
# balancers cannot learn that the task is unhealthy without a leader.
LEADER_WAIT_S = 4.0
# Without a leader, kills are staggered by slot number, in this many groups.
FALLBACK_GROUPS = 5
FALLBACK_INTERVAL_S = 3.0
ROUTER_MIN_FAILING_S = 60.0
# Two probes cover that period. A single probe could time out because the whole machine was paused.
ROUTER_TIMEOUT_NS, ROUTER_RETRIES = 30 * SECOND_NS, 2


class Verdict(enum.Enum):
    """The result of evaluating one health check."""

    HEALTHY = "healthy"
    UNDECIDED = "undecided"
    UNHEALTHY = "unhealthy"


def check_of(started: Started, assignment: Assignment) -> HealthCheck | None:
    """Return the health check of a started task, or None if it has none."""
    check = started.health or assignment.spec.task.run.health
    if check is None or not check.has_test:
        return None
    if has_default_check(assignment.spec):
        return replace(check, timeout_ns=ROUTER_TIMEOUT_NS, retries=ROUTER_RETRIES)
    return check


def builtin_equivalent(check: HealthCheck, assignment: Assignment) -> HealthCheck | None:
    """Return the built-in probe that replaces a task's health check command, if there is one."""
    return replace(check, test=PING_PROBE.test) if has_default_check(assignment.spec) else None


def min_failing_s(assignment: Assignment) -> float:
    """Return how long a task's checks must keep failing before it is unhealthy."""
    return ROUTER_MIN_FAILING_S if has_default_check(assignment.spec) else 0.0


def startup_delay_s(age_s: float) -> float:
    """Return the delay until the next check of a task that has not passed it yet.

    Each level of a stack's dependencies waits for this check, so it is repeated quickly at first.
    Later checks run each time the task's age doubles.
    """
    return max(age_s / 2, FIRST_CHECK_DELAY_S) if age_s < FAST_START_S else age_s


def wake_period_s(assignment: Assignment) -> float:
    """Return how long after its start a task is checked frequently, because clients may wait."""
    policy = assignment.spec.autoscale
    return policy.wake_timeout_ns / SECOND_NS if policy and assignment.spec.can_sleep else 0.0


def kill_delay_s(task: Task) -> float:
    """Return how long after becoming unhealthy a task is killed, if kills are staggered."""
    if task.kill_delay_ns is not None:
        return task.kill_delay_ns / SECOND_NS
    node_id = task.pinned_node_id
    number = zlib.crc32(node_id.encode()) if node_id else max(task.slot - 1, 0)
    return LEADER_WAIT_S + number % FALLBACK_GROUPS * FALLBACK_INTERVAL_S


class HealthTracker:
    """Health state of one task.

    `started_at` is the monotonic time at which its process started. If its slot is in a restart
    loop, `failures` is the number of tasks that failed before it. The task is not unhealthy until
    its checks have been failing for `min_failing_s`.
    """

    def __init__(
        self,
        check: HealthCheck,
        started_at: float,
        *,
        is_known_healthy: bool,
        failures: int = 0,
        min_failing_s: float = 0.0,
    ) -> None:
        self.check = check
        self._started_at = started_at
        self._start_period_ends_at = started_at + check.start_period_ns / SECOND_NS
        interval_s = check.interval_ns / SECOND_NS
        grace_s = max(check.start_period_ns / SECOND_NS, interval_s)
        failing_s = check.retries * interval_s
        start_s = backoff_delay(failures, grace_s + failing_s, MAX_START_S)
        grace_s = max(grace_s, start_s - failing_s)
        self._grace_ends_at = started_at + grace_s
        self._is_started = is_known_healthy
        self._failures = 0
        self._check_started_at = self._failing_since = started_at
        self._min_failing_s = min_failing_s
        self._counted_at = self._grace_ends_at
        self.wakes_until = -math.inf
        """Until then, checks are repeated quickly, but only one failure per interval counts."""

    def record_start(self, now: float) -> None:
        """Record the start of a check."""
        self._check_started_at = now

    def first_delay_s(self, now: float) -> float:
        """Return the delay until the first check, less the time since the process has started."""
        if self._is_started or now >= self._grace_ends_at:
            return self.delay_s(now)
        return min(max(FIRST_CHECK_DELAY_S - (now - self._started_at), 0.0), self.delay_s(now))

    def delay_s(self, now: float) -> float:
        """Return the delay until the next check."""
        interval_s = self.check.interval_ns / SECOND_NS
        if not self._is_started and now < self.wakes_until:
            return min(interval_s, WAKE_CHECK_DELAY_S)
        if self._is_started or now >= self._grace_ends_at:
            return interval_s
        if now < self._start_period_ends_at:
            interval_s = min(interval_s, self.check.start_interval_ns / SECOND_NS)
        return min(startup_delay_s(now - self._started_at), MAX_CHECK_DELAY_S, interval_s)

    def is_slow(self, now: float) -> bool:
        """Return whether the task has been starting long enough to report failed checks."""
        return not self._is_started and now - self._started_at >= SLOW_START_S

    def record_result(self, output: Text | None, now: float) -> Verdict:
        """Record the result of the latest check: its output on failure, or None on success."""
        if output is None:
            self._is_started = True
            self._failures = 0
            return Verdict.HEALTHY
        if not self._is_started and self._check_started_at < self._grace_ends_at:
            return Verdict.UNDECIDED
        is_early = now < self._counted_at + self.check.interval_ns / SECOND_NS
        if is_early and not self._is_started and self.wakes_until > self._started_at:
            return Verdict.UNDECIDED
        self._counted_at = now
        if not self._failures:
            self._failing_since = self._check_started_at
        self._failures += 1
        if now - self._failing_since < self._min_failing_s:
            return Verdict.UNDECIDED
        return Verdict.UNHEALTHY if self._failures >= self.check.retries else Verdict.UNDECIDED
