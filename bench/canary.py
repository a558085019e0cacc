"""Measure how often automatic canaries get the right verdict, and how much harm bad ones do.

The simulated releases drive the production judge with its default settings; see
`tests.support.canary_model` and `tests.support.queue_model`. The real releases run on a local
cluster. They require Traefik, and download gunicorn.
"""

from __future__ import annotations

import argparse
import dataclasses
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random

from bench.canary_queues import CELLS, measure_cell, measure_gunicorn, percent, percent_stopped
from bench.report import Effort, Row, at_most, run
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.history import STEP_S, HistoryScope
from skep.domain.rows.canary import CanaryPhase
from skep.manager.controllers.analysis.core.judge import Action
from tests.support.canary_model import AUTOMATIC, Outcome, Workload, simulate_release
from tests.support.local_cluster import eventually
from tests.traffic.judged import Shop, steady_load
from tests.traffic.routed import WAIT_S, Site, routed_cluster

# The request rates, and the limit for the median number of harmed requests at each.
HARM_LIMITS = {0.5: 20, 5.0: 20, 50.0: 40, 500.0: 300}
GOOD = {
    "no errors": Workload(0, baseline=0.0),
    "0.5% errors and a slow start": Workload(0, has_slow_start=True),
    "2% errors": Workload(0, baseline=0.02),
    "outage": Workload(0, has_outage=True),
    "failing client": Workload(0, has_failing_client=True),
}
REAL_PER_S = 50.0
PARTS = ("simulated", "queues", "real", "gunicorn")


def simulate(workload: Workload, count: int, *, latency: bool = True) -> list[Outcome]:
    """Simulate `count` releases, reproducibly."""
    rng, policy = Random(repr(workload)), replace(AUTOMATIC, judges_latency=latency)
    return [simulate_release(rng, workload, policy) for _ in range(count)]


def measure_good(rate: float, count: int) -> Iterator[Row]:
    """Yield the worst rate of false alarms among the `GOOD` cases, and the time to promote."""
    for latency, judged, limit in ((False, "errors only", 1), (True, "with latency", 2)):
        cells = {
            name: simulate(workload._replace(requests_per_s=rate), count, latency=latency)
            for name, workload in GOOD.items()
        }
        worst = max(map(percent_stopped, cells.values()))
        row = at_most(f"{rate:g}/s, good: stopped, {judged}", "%", worst, limit)
        yield dataclasses.replace(row, note=f"worst of {len(GOOD)} cases, {count} releases each")
    paused = max(percent(cell, Action.PAUSE) for cell in cells.values())
    yield Row(f"{rate:g}/s, good: paused", "%", paused)
    name = f"{rate:g}/s, good: promoted after, median"
    median_s = statistics.median(outcome.duration_s for outcome in cells["2% errors"])
    yield at_most(name, "s", median_s, 200) if rate >= 5 else Row(name, "s", median_s)


def measure_bad(rate: float, count: int) -> Iterator[Row]:
    """Yield the detection rates of bad releases."""

    def caught(name: str, outcomes: Sequence[Outcome], minimum: float | None) -> Row:
        row = Row(f"{rate:g}/s, {name}: rolled back", "%", percent(outcomes))
        if minimum is None:
            return row
        return dataclasses.replace(row, aim=f">= {minimum}", is_ok=percent(outcomes) >= minimum)

    third = simulate(Workload(rate, canary_errors=1 / 3), 2 * count)
    yield caught("a third fails", third, 99)
    harm = statistics.median(outcome.harmed for outcome in third)
    yield at_most(
        f"{rate:g}/s, a third fails: harmed requests, median", "", harm, HARM_LIMITS[rate]
    )
    yield caught(
        "5% fail", simulate(Workload(rate, canary_errors=0.05), count), 95 if rate >= 50 else None
    )
    slow = simulate(Workload(rate, slowdown=5), count)
    row = Row(f"{rate:g}/s, 5 times slower: stopped", "%", stopped := percent_stopped(slow))
    yield dataclasses.replace(row, aim=">= 95", is_ok=stopped >= 95) if rate >= 5 else row


def measure_freshness(site: Site, trials: int) -> Row:
    """Return the time until a request appears in the metrics history."""
    shop, ages_s = Shop(site, "fresh").start(), list[float]()

    def count_errors() -> int:
        response = site.sdk.history.get(HistoryScope.HOSTS, shop.name, since_s=600, step_s=STEP_S)
        return sum(p > 0 for s in response.series if s.measure == "errors" for p in s.points)

    eventually(lambda: site.sdk.history.get(HistoryScope.HOSTS, shop.name, step_s=5).series, WAIT_S)
    for trial in range(trials):
        # Spread the requests over the sampling period.
        time.sleep(STEP_S * trial / trials)
        sent_at = shop.get("/fail").sent_at
        eventually(lambda: count_errors() > len(ages_s), WAIT_S, "the failed request")
        ages_s.append(time.monotonic() - sent_at)
    return Row(f"real: a request appears in the history, max of {trials}", "s", max(ages_s))


def measure_real(site: Site, effort: Effort) -> Iterator[Row]:
    """Release bad revisions and a good one at 50 requests per second."""
    spans_s, harms = [], []
    for trial in range(effort.select(3, 1, 1)):
        shop = Shop(site, f"bad{trial}", {}).start()
        with steady_load(shop.get, REAL_PER_S) as results:
            shop.deploy("2", "failing")
        assert shop.wait_for_verdict().phase is CanaryPhase.ABORTED
        times = [result.sent_at for result in results if result.version == "2"]
        spans_s.append(max(times) - min(times))
        harms.append(sum(result.status != 200 for result in results))
    yield at_most(
        f"real, a third fails: canary had traffic, max of {len(harms)}", "s", max(spans_s), 25
    )
    yield at_most("real, a third fails: harmed requests, median", "", statistics.median(harms), 40)
    short = {"steps": ["50% for 1s"], "min_requests": 1}
    shop = Shop(site, "good", effort.select({}, {}, short)).start()
    with steady_load(shop.get, REAL_PER_S) as results:
        shop.deploy("2", "", "--detach")
        status = shop.wait_for_verdict()
        site.sdk.wait_converged((shop.name,), timeout_s=WAIT_S)
    update = site.sdk.services.get(shop.name).service.update
    assert status.phase is CanaryPhase.PROMOTED, status.verdict
    assert update is not None
    yield at_most(
        "real, good: promoted after", "s", (status.since_ns - update.started_at_ns) / SECOND_NS, 200
    )
    failed = sum(result.status != 200 for result in results)
    yield dataclasses.replace(
        at_most("real, good: failed requests", "", failed, 0), note=f"of {len(results)}"
    )


def main() -> None:
    """Run the benchmark and print its results."""
    options = argparse.ArgumentParser(add_help=False)
    options.add_argument("--only", choices=PARTS, help="default: all")
    only = options.parse_known_args()[0].only
    parts = (only,) if only else PARTS

    def rows(effort: Effort) -> Iterator[Row]:
        rates, count = tuple(HARM_LIMITS), effort.select(100, 20, 1)
        for rate in effort.select(rates, rates, rates[1:2]) if "simulated" in parts else ():
            yield from measure_good(rate, count)
            yield from measure_bad(rate, count)
        for load, workers in effort.select(CELLS, CELLS, CELLS[:1]) if "queues" in parts else ():
            yield from measure_cell(load, workers, count)
        # Releases with the default steps take minutes.
        releases = effort.select(20, 4, 0) if "gunicorn" in parts else 0
        if releases or "real" in parts:
            with tempfile.TemporaryDirectory() as home, routed_cluster("relay", Path(home)) as site:
                if "real" in parts:
                    yield from measure_real(site, effort)
                    yield measure_freshness(site, effort.select(5, 2, 1))
                if releases:
                    with tempfile.TemporaryDirectory() as packages:
                        yield from measure_gunicorn(site, Path(packages), releases)

    run("canary", "measure the verdicts on automatic canary releases", rows, options)


if __name__ == "__main__":
    main()
