"""Compare the autoscaler's decisions with a model of Kubernetes' HPA, under simulated load.

A task serves at most 100 requests per second, has a target of 70, and takes 10 s to start. Excess
load is lost, and both autoscalers see only the load that was served, with the same delay.
Replica-minutes are relative to the load divided by the target.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from random import Random
from statistics import fmean
from typing import NamedTuple

from bench.report import Effort, Row, against, at_most, run
from skep.domain.base import ServiceId, replace
from skep.domain.rows.objects import Service
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.manager.controllers.autoscaler.core.decisions import Decider
from skep.manager.controllers.autoscaler.core.recommender import PERIOD_S, Metric, Sample

CAPACITY, TARGET, BASE = 100.0, 70.0, 200.0
NOISE = 0.08
START_S, AGE_S, HOUR_S, DAY_S = 10, 2, 3600, 86_400
MAX_REPLICAS = 100
PEER = "HPA model"


class Pattern(NamedTuple):
    """The load in requests per second, as a function of time."""

    rate: Callable[[int], float]
    duration_s: int = HOUR_S
    max_unserved: float | None = None


def _bursts(period_s: int) -> Callable[[int], float]:
    return lambda now: BASE * (4 if now % period_s >= period_s - 60 else 1)


PATTERNS = {
    "step": Pattern(lambda now: BASE * (5 if 600 <= now < 2400 else 1), max_unserved=0.013),
    "ramp": Pattern(lambda now: BASE * min(max(1 + 9 * (now - 600) / 600, 1), 10), HOUR_S, 0.001),
    "bursts every 4 minutes": Pattern(_bursts(240), max_unserved=0.015),
    "bursts every 10 minutes": Pattern(_bursts(600)),
    "daily wave": Pattern(lambda now: 600 - 500 * math.cos(math.tau * now / DAY_S), DAY_S),
}


class Second(NamedTuple):
    """The load that was served in one second, and the number of tasks that served it."""

    served: float
    ready: int


class Skep:
    """The production decision code, with its default settings."""

    period_s = int(PERIOD_S)

    def __init__(self) -> None:
        policy = AutoscaleSpec(max_replicas=MAX_REPLICAS, requests_per_second=TARGET)
        self._spec = ServiceSpec(name="web", task=TaskSpec(run=RunSpec()), autoscale=policy)
        self._decider = Decider(policy)

    def decide(self, now: int, window: Sequence[Second], current: int, ready: int) -> int:
        """Return the next replica count, given the measurements of one period."""
        spec = replace(self._spec, replicas=current)
        sample = Sample(Metric.REQUESTS, fmean([second.served for second in window]), TARGET)
        service = Service(id=ServiceId("web"), name="web", spec=spec)
        return self._decider.decide(now, service, [sample], ready).replicas


class Hpa:
    """The algorithm and default behavior in Kubernetes' "Horizontal Pod Autoscaling" page.

    A pod has a metric once it has been ready for a whole 15 s window of the metrics server.
    """

    period_s = 15

    def __init__(self) -> None:
        self._recommendations: deque[int] = deque(maxlen=300 // self.period_s)

    def decide(self, now: int, window: Sequence[Second], current: int, ready: int) -> int:
        """Return the next replica count, given the measurements of one period."""
        measured = min(ready, *(second.ready for second in window))
        ratio = fmean([second.served / second.ready for second in window]) / TARGET
        # Other pods count as idle for a scale-up, and as fully used for a scale-down.
        assumed = 0.0 if ratio > 1 else CAPACITY / TARGET
        adjusted = (ratio * measured + assumed * (current - measured)) / current
        is_steady = abs(adjusted - 1) <= 0.1 or (adjusted > 1) != (ratio > 1)
        desired = current if is_steady else math.ceil(adjusted * current)
        self._recommendations.append(desired)
        if desired > current:
            return min(desired, max(2 * current, current + 4), MAX_REPLICAS)
        return min(current, max(self._recommendations))


class Result(NamedTuple):
    """The unserved share of the load, the relative replica-minutes, and the changes per hour."""

    unserved: float
    cost: float
    changes: float


def simulate(pattern: Pattern, scaler: Skep | Hpa, seed: int) -> Result:
    """Run one pattern in steps of a second. The seed sets the noise and the timer's phase."""
    rng, period_s = Random(seed), scaler.period_s
    ready, starting = math.ceil(pattern.rate(0) / TARGET), deque[int]()
    seconds: list[Second] = []
    offered = used = ideal = changes = 0.0
    for now in range(pattern.duration_s):
        while starting and starting[0] <= now:
            starting.popleft()
            ready += 1
        current = ready + len(starting)
        if now >= period_s + AGE_S and (now + seed) % period_s == 0:
            desired = scaler.decide(now, seconds[-period_s - AGE_S : -AGE_S], current, ready)
            changes += desired != current
            ready = min(ready, desired)
            starting = deque([*starting, *[now + START_S] * desired][: desired - ready])
        rate = pattern.rate(now)
        load = rate * rng.gauss(1.0, NOISE)
        seconds.append(Second(min(load, ready * CAPACITY), ready))
        offered += load
        used += ready + len(starting)
        ideal += rate / TARGET
    unserved = 1 - sum(second.served for second in seconds) / offered
    return Result(unserved, used / ideal, changes * HOUR_S / pattern.duration_s)


def average(pattern: Pattern, kind: type[Skep | Hpa], effort: Effort) -> Result:
    """Return the mean result. An hour is simulated once for each phase of the slower timer."""
    seeds = range(Hpa.period_s if pattern.duration_s == HOUR_S else 2)
    results = [
        simulate(pattern, kind(), seed) for seed in effort.select(seeds, seeds[::4], seeds[:1])
    ]
    return Result(*map(fmean, zip(*results, strict=True)))


def measure(effort: Effort) -> Iterator[Row]:
    """Yield the rows of all patterns."""
    for name, pattern in PATTERNS.items():
        skep, hpa = average(pattern, Skep, effort), average(pattern, Hpa, effort)
        unserved, cost = f"{name}: unserved load", f"{name}: replica-minutes"
        if name == "step":
            yield against(unserved, "%", 100 * skep.unserved, (PEER, 100 * hpa.unserved), 0.6)
            yield against(cost, "x ideal", skep.cost, (PEER, hpa.cost), 1.05)
        else:
            yield Row(
                unserved, "%", round(100 * skep.unserved, 2), PEER, round(100 * hpa.unserved, 2)
            )
            yield Row(cost, "x ideal", skep.cost, PEER, hpa.cost)
        if pattern.max_unserved is not None:
            yield at_most(
                f"{unserved}, limit", "%", 100 * skep.unserved, 100 * pattern.max_unserved
            )
        if pattern.duration_s == DAY_S:
            yield at_most(f"{cost}, limit", "x ideal", skep.cost, 1.1)
            yield at_most(f"{name}: changes", "per hour", skep.changes, 4)


def main() -> None:
    """Run the benchmark and print its results."""
    run("autoscale", "compare the autoscaler with a model of Kubernetes' HPA", measure)


if __name__ == "__main__":
    main()
