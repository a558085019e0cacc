"""Measure what an idle cluster, and one small rolling update, cost the managers.

A round has three phases: idle, back-to-back updates of a private service, and the same for a
published service. The idle cost is subtracted from the other two. Each phase is announced on
standard error with the managers' PIDs, for use with a profiler.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import math
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from bench.net.load import cpu_s
from bench.report import Effort, Row, run, with_max_ratio
from bench.swarm import real
from bench.swarm.beside import compare, measure_build
from bench.swarm.board import NodeTracker, TaskTracker
from bench.swarm.processes import DEADLINE_S, Swarm, leader_of, pinned, size_for, until
from bench.swarm.workload import (
    FIRST_PORT,
    Workload,
    deploy_stacks,
    describe_service,
    read_stack,
    wait_for_stacks,
)
from skep.client.cluster import Cluster, connect
from skep.domain.messages.history import STEP_S
from skep.worker.adapters.recorder import MIN_BATCHES_PER_REPORT
from tests.support.managers import Managers

WORKERS, SMALL_WORKERS, REPLICAS = 1000, 50, 3
# Phases last a multiple of this, so that they have equal shares of metrics reports and heartbeats.
PERIOD_S = STEP_S * MIN_BATCHES_PER_REPORT
# A minute. The first write of the metrics history also creates all series.
SETTLE_PERIODS = 6
IDLE, PRIVATE, PUBLISHED = PHASES = ("idle", "private", "published")
IDLE_CPU = "idle: managers' CPU"
PRIVATE_CPU = "private update: managers' CPU time"
MAX_RATIOS = {IDLE_CPU: 0.5, PRIVATE_CPU: 0.1, "published update: endpoint streams, bytes": 0.5}
MAX_GROWTH = 1.5
# For each counter: its name, then its unit and scale per second and per update.
COUNTERS = {
    "managers": ("managers' CPU", ("% core", 100), ("ms", 1000)),
    "bytes": ("endpoint streams, bytes", ("kB/s", 0.001), ("kB", 0.001)),
    "frames": ("endpoint streams, frames", ("1/s", 1), ("", 1)),
}


@dataclass(frozen=True)
class Schedule:
    """The phases of a run."""

    rounds: int
    phase_s: float
    period_s: float
    phases: Sequence[str]


@dataclass(frozen=True)
class Window:
    """The increase of each counter during one phase."""

    took_s: float
    counts: dict[str, float]
    updates: int


@dataclass
class Phases:
    """Runs phases, and collects their windows."""

    swarm: Swarm
    cluster: Cluster
    board: TaskTracker
    schedule: Schedule
    windows: dict[str, list[Window]] = field(default_factory=dict)
    _releases: Iterator[int] = field(default_factory=itertools.count)

    async def run(self) -> None:
        """Deploy the two small stacks, let the cluster settle, and run all rounds."""
        async with self.board.watching():
            for name in (PRIVATE, PUBLISHED):
                await self._release(name)
            await asyncio.sleep(SETTLE_PERIODS * self.schedule.period_s)
            names = [*self.schedule.phases]
            for _ in range(self.schedule.rounds):
                for name in names:
                    await self._measure(name)
                # Managers write the metrics history once a minute. A full round takes a minute too,
                # so the same phase would pay for that every time.
                if len(names) == len(PHASES):
                    names.append(names.pop(0))

    async def _release(self, name: str) -> None:
        """Deploy a new release of a small stack, and wait until the old tasks have stopped."""
        service = describe_service(REPLICAS, next(self._releases), parallelism=1)
        if name == PUBLISHED:
            service["ports"] = [f"{FIRST_PORT - 2}:80"]
        spec, board = read_stack(name, {"app": service}), self.board
        count = len(board.created) + REPLICAS
        await self.cluster.stacks.deploy(spec)
        # Polling the managers throughout would add to their cost.
        await until(lambda: len(board.created) >= count and not board.stopping)
        await wait_for_stacks(self.cluster, [spec])

    async def _measure(self, name: str) -> None:
        """Run one phase."""
        schedule, leader = self.schedule, self.swarm.managers.pid(await leader_of(self.cluster))
        followers = ",".join(str(pid) for pid in self.swarm.manager_pids if pid != leader)
        _announce(
            f"phase={name} leader={leader} followers={followers} workers={self.swarm.pids[0]}"
        )
        before, started_at, updates = self._read_counters(), time.monotonic(), 0
        # The last update should end before the phase does.
        while name != IDLE and (
            not updates
            or (time.monotonic() - started_at) * (updates + 1.5) / updates < schedule.phase_s
        ):
            await self._release(name)
            updates += 1
        elapsed_s = time.monotonic() - started_at
        periods = math.ceil(max(elapsed_s, schedule.phase_s) / schedule.period_s)
        await asyncio.sleep(periods * schedule.period_s - elapsed_s)
        took_s, after = time.monotonic() - started_at, self._read_counters()
        counts = {key: after[key] - before[key] for key in after}
        self.windows.setdefault(name, []).append(Window(took_s, counts, updates))

    def _read_counters(self) -> dict[str, float]:
        used = {"managers": cpu_s(self.swarm.manager_pids), "workers": cpu_s(self.swarm.pids)}
        return used | self.swarm.read_traffic()

    def list_rows(self) -> Iterator[Row]:
        """Yield the idle rates, and the cost of an update without them."""
        for name, windows in self.windows.items():
            for key, (metric, per_second, per_update) in COUNTERS.items():
                rates = [window.counts[key] / window.took_s for window in self.windows[IDLE]]
                if name == IDLE:
                    yield _summarize(f"idle: {metric}", rates, *per_second)
                    continue
                idle = statistics.mean(rates)
                costs = [(w.counts[key] - idle * w.took_s) / w.updates for w in windows]
                row = _summarize(
                    f"{name} update: {metric.replace('CPU', 'CPU time')}", costs, *per_update
                )
                updates = sum(window.updates for window in windows)
                gross = per_update[1] * sum(window.counts[key] for window in windows) / updates
                yield replace(row, note=f"{row.note}; {gross:,.0f} with idle; {updates} updates")
            shares = [window.counts["workers"] / window.took_s for window in windows]
            yield _summarize(f"{name}: simulated workers' CPU", shares, "% core", 100)
        streams = (w.counts["streams"] for windows in self.windows.values() for w in windows)
        yield Row("endpoint streams reopened", "", sum(streams))


def _summarize(metric: str, values: Sequence[float], unit: str, scale: float) -> Row:
    note = f"rounds: {scale * min(values):,.1f} to {scale * max(values):,.1f}"
    return Row(metric, unit, scale * statistics.mean(values), note=note)


def _announce(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


async def _populate(swarm: Swarm, cluster: Cluster) -> None:
    """Deploy the workload, and only then start the netproxies, which is much faster."""
    workload, board = Workload(swarm.size), TaskTracker(cluster)
    _announce(f"phase=deploy stacks={workload.stacks} tasks={workload.tasks}")
    specs = workload.read_stacks(workload.stacks, 1)
    async with board.watching():
        await deploy_stacks(cluster, specs)
        await until(lambda: board.running() >= workload.tasks)
    await workload.start_routers(swarm, cluster)
    _announce("phase=follow")
    swarm.start_netproxies()
    await swarm.wait_for_sessions(0)
    await wait_for_stacks(cluster, specs)


async def _measure(workers: int, schedule: Schedule, directory: Path) -> list[Row]:
    size = replace(size_for(workers), lost=0)
    with (
        Managers(directory, size.managers, [pinned(0)] * size.managers) as managers,
        Swarm(size, directory, managers) as swarm,
    ):
        _announce(f"phase=start workers={workers}")
        swarm.wait_started(has_netproxies=False)
        await swarm.wait_for_sessions(0)
        async with connect(
            managers.addresses, identity=managers.admin, deadline_s=DEADLINE_S
        ) as cluster:
            await _populate(swarm, cluster)
            phases = Phases(swarm, cluster, TaskTracker(cluster), schedule)
            async with (
                real.serving(directory, managers, cluster) as service,
                NodeTracker(cluster).watching() as nodes,
            ):
                await phases.run()
                _announce("phase=end")
                await service.deploy()
                return [*phases.list_rows(), service.finish(), *await nodes.list_rows(set(), 0)]


def _measure_cluster(workers: int, schedule: Schedule) -> list[Row]:
    with tempfile.TemporaryDirectory() as directory:
        return asyncio.run(_measure(workers, schedule, Path(directory)))


def measure(args: argparse.Namespace, effort: Effort) -> Iterator[Row]:
    """Measure this build, and with `--beside` also an earlier build and a small cluster."""
    if effort is not Effort.ONCE:
        os.sched_setaffinity(0, {1 % (os.cpu_count() or 1)})
    gc.disable()
    workers = args.workers or effort.select(WORKERS, SMALL_WORKERS, 3)
    rounds = args.rounds or effort.select(3, 1, 1)
    period_s = effort.select(PERIOD_S, PERIOD_S, 0.1)
    phases = (IDLE, args.only) if args.only else PHASES
    schedule = Schedule(rounds, args.seconds or 2 * period_s, period_s, [*dict.fromkeys(phases)])
    rows = _measure_cluster(workers, schedule)
    if args.beside is None:
        yield from rows
        return
    flags = [f"--workers={workers}", f"--rounds={rounds}", f"--seconds={schedule.phase_s}"]
    flags += [f"--only={args.only}"] if args.only else []
    peers = measure_build(args.beside, "bench.swarm.changes", effort, flags)
    for row in rows:
        compared = compare(row, args.beside, peers.get(row.metric))
        yield with_max_ratio(compared, MAX_RATIOS.get(row.metric))
    if PRIVATE in phases and workers > SMALL_WORKERS:
        small = _measure_cluster(SMALL_WORKERS, replace(schedule, phases=(IDLE, PRIVATE)))
        ours, peer = (next(r for r in side if r.metric == PRIVATE_CPU) for side in (rows, small))
        growth = replace(ours, metric=f"{PRIVATE_CPU}, by cluster size")
        yield with_max_ratio(compare(growth, f"{SMALL_WORKERS} workers", peer), MAX_GROWTH)


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--workers", type=int, help=f"default: {WORKERS}")
    parser.add_argument("--rounds", type=int, help="default: 3")
    parser.add_argument("--seconds", type=float, help=f"of each phase (default: {2 * PERIOD_S})")
    parser.add_argument("--only", choices=PHASES, help="run only the idle phase and this phase")
    parser.add_argument("--beside", metavar="COMMIT", help="an earlier build to compare with")
    text = "measure the managers' cost of idling and of small updates"
    run("swarm.changes", text, partial(measure, parser.parse_known_args()[0]), parser)


if __name__ == "__main__":
    main()
