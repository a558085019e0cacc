"""Measure the memory and idle CPU of an installed manager and worker.

The clusters of this build, of an earlier build and of Swarm run concurrently, and are measured over
the same interval. Each machine has a separate copy of every file, so PSS divides a library only
among the processes of one node.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from operator import methodcaller
from pathlib import Path

from bench.__main__ import save_results
from bench.footprint import clusters
from bench.footprint.clusters import Cluster, SkepCluster, SwarmCluster
from bench.footprint.usage import DAEMONS, DOCKER, SKEP, Sample, take_sample, total
from bench.report import Effort, Row, run, skipped, with_max_ratio
from tests.support.testmachines import inside, isolated_machines

CURRENT, BEFORE, SWARM = "current", "before", "Swarm"
# Every stage with tasks also has the router.
STAGES = {"empty": 0, "router": 1, "tasks": 50}
ROLES = ("manager", "worker")
# Memory is the median of these samples, so that a running health check does not count.
SAMPLES = 5
DETAIL = "  "

Usage = Mapping[str, Mapping[str, float]]
"""A metric by cluster and component."""


def measure(effort: Effort, options: argparse.Namespace) -> Iterator[Row]:
    """Create the clusters, and measure each selected stage."""
    with tempfile.TemporaryDirectory() as directory:
        package = clusters.get_package(options.package, Path(directory, CURRENT))
        sides: dict[str, Cluster] = {CURRENT: SkepCluster("m1", "w1")}
        if options.beside:
            earlier = clusters.get_package(options.beside, Path(directory, BEFORE))
            sides[BEFORE] = SkepCluster("m2", "w3", earlier)
        if not options.no_swarm:
            sides[SWARM] = SwarmCluster("m3", "w4")
        names = [name for side in sides.values() for name in (side.manager, side.worker)]
        with (
            isolated_machines(package, names, clusters.build_images()),
            ThreadPoolExecutor() as pool,
        ):
            list(pool.map(methodcaller("create"), sides.values()))
            yield Row(
                "installed size", "MB", int(inside("m1", "du", "-sm", "/opt/skep").split()[0])
            )
            for stage, tasks in STAGES.items():
                if options.only and stage not in options.only:
                    continue
                if tasks:
                    list(pool.map(methodcaller("enable_router"), sides.values()))
                    list(pool.map(methodcaller("deploy", tasks), sides.values()))
                _settle(sides[CURRENT], effort)
                samples = _observe(names, effort)
                for role in ROLES:
                    by_side = {name: samples[getattr(side, role)] for name, side in sides.items()}
                    yield from _report(role, stage, by_side, options.max_ratio)


def _settle(cluster: Cluster, effort: Effort) -> None:
    """Wait for startup work to finish, and for an idle launcher to exit."""
    deadline = time.monotonic() + clusters.SETTLE_S
    time.sleep(effort.select(clusters.SETTLE_S, 10, 0))
    while time.monotonic() < deadline and any(
        f"{SKEP} launcher" in take_sample(name).by_component("threads")
        for name in (cluster.manager, cluster.worker)
    ):
        time.sleep(1)


def _observe(machines: Sequence[str], effort: Effort) -> dict[str, list[Sample]]:
    # Multiples of the interval of the router's health check.
    span_s = effort.select(120, 20, 10)
    started = time.monotonic()
    samples: dict[str, list[Sample]] = {name: [] for name in machines}
    for number in range(SAMPLES):
        # Uneven spacing keeps the samples out of phase with periodic work.
        due = started + span_s * (number / (SAMPLES - 1)) ** 1.5
        time.sleep(max(0, due - time.monotonic()))
        for name in machines:
            samples[name].append(take_sample(name))
    return samples


def _report(
    role: str, stage: str, samples: Mapping[str, Sequence[Sample]], max_ratio: float | None
) -> Iterator[Row]:
    memory = {side: _median(series, "pss_mb") for side, series in samples.items()}
    anonymous = {side: _median(series, "anonymous_mb") for side, series in samples.items()}
    cpu = {side: series[-1].cpu_percent_since(series[0]) for side, series in samples.items()}
    tasks = STAGES[stage]
    node = f"{role}, router, {tasks} task{'s' * (tasks > 1)}" if tasks else f"{role}, no tasks"
    for metric, unit, usage, machine_limit in (
        ("PSS", "MB", memory, None),
        ("CPU", "%", cpu, max_ratio),
    ):
        label = f"{node}: {metric} of"
        yield with_max_ratio(_compare(f"{label} Skep", unit, usage, BEFORE, SKEP), max_ratio)
        if SWARM in usage:
            yield _compare(f"{label} Skep and Docker", unit, usage, SWARM, SKEP, DOCKER)
        yield with_max_ratio(_compare(f"{label} all processes", unit, usage, BEFORE), machine_limit)
        for component in sorted({*usage[CURRENT], *usage.get(BEFORE, ())}):
            yield _compare(f"{DETAIL}{component}", unit, usage, BEFORE, component)
    row = _compare(f"{node}: anonymous memory of Skep's daemons", "MB", anonymous, BEFORE, *DAEMONS)
    yield with_max_ratio(row, max_ratio)
    for daemon in DAEMONS:
        if daemon in anonymous[CURRENT]:
            yield _compare(f"{DETAIL}{daemon}", "MB", anonymous, BEFORE, daemon)


def _median(samples: Sequence[Sample], field: str) -> dict[str, float]:
    series = [sample.by_component(field) for sample in samples]
    names = {name for values in series for name in values}
    return {name: statistics.median(values.get(name, 0) for values in series) for name in names}


def _compare(metric: str, unit: str, usage: Usage, peer: str, *prefixes: str) -> Row:
    totals = {side: round(total(values, *prefixes), 3) for side, values in usage.items()}
    return Row(metric, unit, totals[CURRENT], peer if peer in totals else "-", totals.get(peer))


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--package", metavar="COMMIT|DEB", help="default: build the working tree")
    parser.add_argument("--beside", metavar="COMMIT|DEB", help="an earlier build to compare with")
    parser.add_argument("--max-ratio", type=float, help="the target for all ratios to that build")
    parser.add_argument("--only", nargs="+", choices=STAGES, help="the stages to measure")
    parser.add_argument("--no-swarm", action="store_true", help="do not compare with Swarm")
    parser.add_argument("--save", action="store_true", help="update the table in docs/")
    options = parser.parse_known_args()[0]

    def measure_and_save(effort: Effort) -> Iterator[Row]:
        if not clusters.can_run():
            yield skipped("footprint", clusters.REQUIREMENTS)
            return
        rows = []
        for row in measure(effort, options):
            rows.append(row)
            yield row
        if options.save:
            save_results("footprint", [row for row in rows if not row.metric.startswith(DETAIL)])

    run("footprint", "measure the memory and idle CPU of installed nodes", measure_and_save, parser)


if __name__ == "__main__":
    main()
