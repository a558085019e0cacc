"""Detect leaks under continuous releases, requests, log streams and health checks.

Idle counts are taken after a warm-up, because connections and thread pools are created on first
use. The manager's buffers fill for about a quarter of an hour, so a short run shows them as growth.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.footprint import clusters
from bench.footprint.clusters import SkepCluster
from bench.footprint.usage import DAEMONS, SKEP, Sample, take_sample, total
from bench.report import Effort, Row, run, skipped, with_max_ratio
from tests.support.testmachines import inside, isolated_machines

MACHINES = {"manager": "m1", "worker": "w1"}
REPLICAS = 3
REQUEST_INTERVAL_S = 0.05
MAX_GROWTH = 1.05
HEALTH_CHECK = {
    "test": ["CMD", "/bin/busybox", "wget", "-qO-", "http://127.0.0.1/"],
    "interval": "1s",
}

Samples = Sequence[Mapping[str, Sample]]
"""Samples of each role, one per second."""


def measure(effort: Effort, options: argparse.Namespace) -> Iterator[Row]:
    """Run the load between two idle periods."""
    if not clusters.can_run():
        yield skipped("soak", clusters.REQUIREMENTS)
        return
    duration_s = 60 * (options.minutes or effort.select(60, 5, 0.5))
    cluster = SkepCluster(MACHINES["manager"], MACHINES["worker"])
    with tempfile.TemporaryDirectory() as directory:
        package = clusters.get_package(options.package, Path(directory))
        with isolated_machines(package, [*MACHINES.values()], clusters.build_images()):
            cluster.create()
            cluster.enable_router()
            cluster.deploy(REPLICAS, healthcheck=HEALTH_CHECK)
            _run_load(cluster, duration_s / 20)
            before = _observe(clusters.SETTLE_S)
            during, counts = _run_load(cluster, duration_s)
            after = _observe(clusters.SETTLE_S)
    yield from (Row(name, "", count) for name, count in counts.items())
    for role in MACHINES:
        yield from _report(role, before, during, after)


def _observe(duration_s: float) -> Samples:
    deadline = time.monotonic() + duration_s
    samples = []
    while time.monotonic() < deadline:
        samples.append({role: take_sample(name) for role, name in MACHINES.items()})
        time.sleep(1)
    return samples


def _run_load(cluster: SkepCluster, duration_s: float) -> tuple[Samples, Counter[str]]:
    counts = Counter({"releases": 0, "successful requests": 0, "failed requests": 0})
    stopped = threading.Event()

    def release() -> None:
        while not stopped.is_set():
            environment = {"RELEASE": uuid.uuid4().hex}
            cluster.deploy(REPLICAS, healthcheck=HEALTH_CHECK, environment=environment)
            counts["releases"] += 1

    def send_requests() -> None:
        while not stopped.wait(REQUEST_INTERVAL_S):
            counts["successful requests" if cluster.is_serving() else "failed requests"] += 1

    def follow_logs() -> None:
        script = "timeout 10 skep service logs --follow --tail 10 app_web; [ $? = 124 ]"
        while not stopped.is_set():
            counts["log lines"] += inside(cluster.manager, "sh", "-c", script).count("\n")

    with ThreadPoolExecutor() as pool:
        loads = [pool.submit(load) for load in (release, send_requests, follow_logs)]
        try:
            samples = _observe(duration_s)
        finally:
            stopped.set()
        for load in loads:
            load.result()
    return samples, counts


def _report(role: str, before: Samples, during: Samples, after: Samples) -> Iterator[Row]:
    def series(samples: Samples, field: str, component: str) -> list[float]:
        return [total(sample[role].by_component(field), component) for sample in samples]

    # A restart would hide a leak.
    daemons = {
        pid for pid, process in before[-1][role].processes.items() if process.component in DAEMONS
    }
    restarts = len(daemons - after[-1][role].processes.keys())
    yield Row(f"{role}: restarted daemons", "", restarts, aim="0", is_ok=not restarts)
    for component in sorted(after[-1][role].by_component("threads")):
        if not component.startswith(SKEP):
            continue
        label = f"{role}, {component}"
        for field in ("descriptors", "threads"):
            # Health checks continue while idle. The minimum excludes what they hold briefly.
            first, last = (min(series(idle, field, component)) for idle in (before, after))
            row = Row(f"{label}: idle {field}", "", last, "before", first)
            yield with_max_ratio(row, 1)
        memory = series(during, "pss_mb", component)
        window = max(1, len(memory) // 20)
        halfway = statistics.median(memory[: len(memory) // 2][-window:])
        final = statistics.median(memory[-window:])
        row = Row(f"{label}: final PSS", "MB", final, "halfway", halfway)
        yield with_max_ratio(row, MAX_GROWTH)


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--package", metavar="COMMIT|DEB", help="default: build the working tree")
    parser.add_argument("--minutes", type=float, help="duration of the load (default: 60)")
    options = parser.parse_known_args()[0]
    run(
        "footprint.soak", "detect leaks under load", lambda effort: measure(effort, options), parser
    )


if __name__ == "__main__":
    main()
