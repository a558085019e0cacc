"""Simulated servers with queues, for canary releases that the production code judges.

Requests arrive as a Poisson process, each in a random bucket, and a bucket takes its revision's
tasks in turn. A task serves its requests in order, with a fixed number of workers. One backlog
therefore delays many consecutive requests, and can make them fail.
"""

from __future__ import annotations

import bisect
import enum
import functools
import heapq
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from random import Random
from statistics import NormalDist, fmean
from typing import NamedTuple

from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.domain.messages.livemetrics import SLOW_S, BucketCounts
from skep.domain.spec.canary import BUCKET_SHARE, BUCKETS, CanaryPolicy
from skep.manager.controllers.analysis.core.judge import PERIOD_S
from tests.support.canary_model import AUTOMATIC, CANARY, STABLE, Layout, Outcome, judge_release

# The limits of `Backlog`, as multiples of the mean service time.
TIMEOUT_FACTOR, REJECTION_FACTOR = 10, 5
STALL_PERIOD_S, MAX_STALL_S = 60.0, 3.0
_WIDTH = len(LATENCY_BOUNDS_S) + 3
_QUANTILES: dict[str, Callable[[float], float]] = {
    "constant": lambda _: 1.0,
    "exponential": lambda p: -math.log(1 - p),
    "log-normal": lambda p: math.exp(NormalDist().inv_cdf(p)),
    "bimodal": lambda p: 30.0 if p > 0.99 else 1.0,
}
DISTRIBUTIONS = tuple(_QUANTILES)


class Backlog(enum.Enum):
    """What happens to the requests in a long queue."""

    WAITS = "waits"
    TIMES_OUT = "timeouts"
    """The router responds with 504, and the task still does the work."""
    REJECTS = "rejections"
    """The router responds with 502 at once."""


class Servers(NamedTuple):
    """The requests of a service, and the tasks that serve them."""

    requests_per_s: float
    replicas: int
    workers: int = 1
    load: float = 0.7
    """The fraction of time that a worker is busy outside a release."""
    distribution: str = "exponential"
    """The distribution of service times, from `DISTRIBUTIONS`."""
    backlog: Backlog = Backlog.WAITS
    has_stalls: bool = False
    """Whether each task stops for up to 3 s about once a minute, as for a garbage collection."""
    canary_errors: float = 0.0
    """The fraction of requests that the canary fails regardless of its queue."""
    slowdown: float = 1.0
    """The factor for the canary's service times."""

    @property
    def service_time_s(self) -> float:
        """The mean service time of the stable revision."""
        return self.load * self.replicas * self.workers / self.requests_per_s


def simulate_queues(rng: Random, servers: Servers, policy: CanaryPolicy = AUTOMATIC) -> Outcome:
    """Run one release until it is promoted, paused or rolled back."""
    return judge_release(_Queues(rng, servers).draw_interval, policy, servers.replicas)


class _Queues:
    """The tasks of both revisions during one release."""

    def __init__(self, rng: Random, servers: Servers) -> None:
        self._rng, self._servers = rng, servers
        # For each revision and task, a heap of the times at which the workers become idle.
        self._tasks: dict[int, list[list[float]]] = {STABLE: [], CANARY: []}
        self._layout = Layout(0, 0, 0)
        self._buckets: list[tuple[int, Iterator[list[float]]]] = []
        # For each interval, revision and bucket, a histogram, the errors and the slow errors.
        self._completed: dict[tuple[int, int, int], list[int]] = defaultdict(lambda: [0] * _WIDTH)

    def draw_interval(self, at_s: float, layout: Layout) -> list[BucketCounts]:
        """Run for one `PERIOD_S`, and return the requests that ended in it."""
        if self._layout != layout:
            self._route(layout)
        self._serve(at_s)
        counts = []
        for revision, bucket in itertools.product(self._tasks, range(BUCKETS)):
            key = (round(at_s / PERIOD_S), revision, bucket)
            if key in self._completed or self._buckets[bucket][0] == revision:
                *latencies, errors, slow_failures = self._completed.pop(key, (0,) * _WIDTH)
                counts.append(
                    BucketCounts(
                        revision=revision,
                        bucket=bucket,
                        requests=sum(latencies) + errors,
                        errors=errors,
                        latencies=tuple(latencies),
                        slow_failures=slow_failures,
                    )
                )
        return counts

    def _route(self, layout: Layout) -> None:
        self._layout, self._buckets = layout, []
        share, stable_tasks, canary_tasks = layout
        for bucket in range(BUCKETS):
            is_canary = bucket < share // BUCKET_SHARE
            revision, count = (CANARY, canary_tasks) if is_canary else (STABLE, stable_tasks)
            tasks = self._tasks[revision]
            tasks += [[0.0] * self._servers.workers for _ in range(count - len(tasks))]
            self._buckets.append(
                (revision, itertools.cycle(self._rng.sample(tasks[:count], count)))
            )

    def _serve(self, now_s: float) -> None:
        servers, random, end_s = self._servers, self._rng.random, now_s + PERIOD_S
        mean_s, times = servers.service_time_s, _list_service_times(servers.distribution)
        scales = {STABLE: mean_s, CANARY: mean_s * servers.slowdown}
        timeout_s = TIMEOUT_FACTOR * mean_s if servers.backlog is Backlog.TIMES_OUT else math.inf
        max_wait_s = REJECTION_FACTOR * mean_s if servers.backlog is Backlog.REJECTS else math.inf
        stall_chance = (
            servers.has_stalls * sum(self._layout[1:]) / STALL_PERIOD_S / servers.requests_per_s
        )
        while (now_s := now_s - math.log(1 - random()) / servers.requests_per_s) < end_s:
            bucket = int(random() * BUCKETS)
            revision, tasks = self._buckets[bucket]
            workers = next(tasks)
            if stall_chance and random() < stall_chance:
                self._stall(now_s)
            started_at_s = max(workers[0], now_s)
            if started_at_s - now_s > max_wait_s:
                latency_s, is_failed = 0.0, True
            else:
                ended_at_s = started_at_s + scales[revision] * times[int(random() * len(times))]
                heapq.heapreplace(workers, ended_at_s)
                latency_s, is_failed = ended_at_s - now_s, False
                if latency_s > timeout_s:
                    latency_s, is_failed = timeout_s, True
            row = self._completed[int((now_s + latency_s) / PERIOD_S), revision, bucket]
            if is_failed or (revision == CANARY and random() < servers.canary_errors):
                row[-2] += 1
                row[-1] += latency_s > SLOW_S
            else:
                row[bisect.bisect_left(LATENCY_BOUNDS_S, latency_s)] += 1

    def _stall(self, now_s: float) -> None:
        workers = self._rng.choice([*self._tasks[STABLE], *self._tasks[CANARY]])
        stall_s = self._rng.uniform(0, MAX_STALL_S)
        workers[:] = [max(idle_at_s, now_s) + stall_s for idle_at_s in workers]


@functools.cache
def _list_service_times(distribution: str, count: int = 2000) -> list[float]:
    """Return equally likely service times with a mean of 1."""
    times = [_QUANTILES[distribution]((index + 0.5) / count) for index in range(count)]
    mean = fmean(times)
    return [time / mean for time in times]
