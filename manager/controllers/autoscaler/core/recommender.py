"""Turns a service's load over time into a replica count; see docs/guides/autoscaling.md.

The tolerance and the scale-down delay follow Kubernetes' Horizontal Pod Autoscaler. The surge rule
resembles Knative's panic mode, with a threshold that a saturated task can reach.
"""

from __future__ import annotations

import enum
import math
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import NamedTuple

from skep.domain.base import SECOND_NS
from skep.domain.options.values import duration_text
from skep.domain.spec.autoscale import TOLERANCE, AutoscaleSpec
from skep.domain.tasktext import Text

PERIOD_S = 5.0
"""The time between two samples."""
WINDOW_S = 30.0
"""CPU usage and request rates are averaged over this time."""
SURGE_RATIO = 1.3
"""At this multiple of their target, tasks may be saturated, which hides the true demand."""


class Metric(enum.Enum):
    """A kind of load. The value is its name in messages."""

    CPU = "CPU usage"
    REQUESTS = "request rate"
    QUEUE = "queue length"


_UNITS = {Metric.CPU: " CPUs", Metric.REQUESTS: "/s", Metric.QUEUE: ""}


class Sample(NamedTuple):
    """One measurement of the load on all of a service's tasks."""

    metric: Metric
    total: float
    target: float
    """The load that one replica should handle."""
    is_complete: bool = True
    """If false, `total` is only a lower bound."""
    problem: Text = ""
    """Why the sample is incomplete, unless that is expected."""


class Recommendation(NamedTuple):
    """A replica count, which can exceed the service's maximum, and the reason for it."""

    replicas: int
    reason: str = ""


class Recommender:
    """The recent load of one service. It is not persisted, so a new leader starts a new delay."""

    def __init__(self, policy: AutoscaleSpec) -> None:
        self._policy = policy
        self._delay_s = policy.scale_down_delay_ns / SECOND_NS
        self._windows: defaultdict[Metric, deque[tuple[float, float]]] = defaultdict(deque)
        # This clock stops while data is missing, so that a gap never counts as low load.
        self._observed_s = 0.0
        # The counts needed within the delay, in decreasing order, with times on that clock.
        self._peaks: deque[tuple[float, int]] = deque()
        self._current = 0

    def recommend(
        self, now: float, samples: Sequence[Sample], *, current: int, ready: int
    ) -> Recommendation:
        """Record the latest samples, and return a count. Call it every `PERIOD_S`.

        The count is 0 only if it already is 0 and there is no load.

        Args:
            now: The monotonic time, in seconds.
            samples: One sample for each of the service's metrics.
            current: The replica count, including replicas that are still starting.
            ready: The number of replicas that handled the sampled load.
        """
        is_complete = all(sample.is_complete for sample in samples)
        self._observed_s += PERIOD_S if is_complete else 0.0
        if current > self._current:
            # This also protects a count that a user or the previous leader has set.
            self._add_peak(current)
        self._current = current
        needed = max(self._estimate(now, sample, ready) for sample in samples)
        self._add_peak(self._policy.clamp(max(needed.replicas, 1)))
        if needed.replicas > current:
            return needed
        peak = self._peaks[0][1]
        if peak >= current or not is_complete:
            return Recommendation(current)
        delay = duration_text(self._policy.scale_down_delay_ns)
        return Recommendation(peak, f"the load has been low for {delay}; {needed.reason}")

    def _add_peak(self, replicas: int) -> None:
        while self._peaks and self._peaks[-1][1] <= replicas:
            self._peaks.pop()
        self._peaks.append((self._observed_s, replicas))
        while self._peaks[0][0] < self._observed_s - self._delay_s:
            self._peaks.popleft()

    def _estimate(self, now: float, sample: Sample, ready: int) -> Recommendation:
        """Return the count that one metric calls for."""
        is_queue = sample.metric is Metric.QUEUE
        total = sample.total if is_queue else self._average(now, sample)
        replicas = _divide_up(total, sample.target)
        if total <= self._current * sample.target * TOLERANCE:
            replicas = min(replicas, self._current)
        # A queue does not saturate: it shows the true demand.
        is_surge = not is_queue and 0 < ready * sample.target * SURGE_RATIO <= sample.total
        surge = max(2 * ready, _divide_up(sample.total, sample.target)) if is_surge else 0
        if surge > replicas:
            return Recommendation(surge, _describe(sample, "surged to", sample.total))
        return Recommendation(replicas, _describe(sample, "is", total))

    def _average(self, now: float, sample: Sample) -> float:
        window = self._windows[sample.metric]
        while window and now - window[0][0] > min(WINDOW_S, self._delay_s) - PERIOD_S / 2:
            window.popleft()
        # A lower bound is informative only if it already exceeds the capacity.
        if sample.is_complete or sample.total > self._current * sample.target:
            window.append((now, sample.total))
        return sum(total for _, total in window) / max(len(window), 1)


def _divide_up(total: float, target: float) -> int:
    # In floating point, 2.1 / 0.7 is slightly more than 3.
    return math.ceil(round(total / target, 6))


def _describe(sample: Sample, verb: str, total: float) -> str:
    amount = f"{total:.0f}" if total >= 100 else f"{round(total, 3):.3g}"
    unit = _UNITS[sample.metric]
    return f"{sample.metric.value} {verb} {amount}{unit} (target: {sample.target:g} per replica)"
