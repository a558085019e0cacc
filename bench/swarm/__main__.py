"""Measure a cluster of many simulated workers, with real managers, connections and certificates.

The managers run on one core, and the workers and clients on the other.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import gc
import json
import os
import signal
import tempfile
import time
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass
from pathlib import Path

from bench.net.load import cpu_s
from bench.report import Effort, Row, at_most, iterate_async, percentile, run, skipped
from bench.swarm import real
from bench.swarm.beside import compare, measure_build
from bench.swarm.board import NodeTracker, Slot, TaskTracker, slot_of
from bench.swarm.processes import (
    DEADLINE_S,
    Size,
    Swarm,
    leader_of,
    memory_kb,
    pinned,
    size_for,
    start,
    until,
)
from bench.swarm.workload import Workload, deploy_stacks, wait_for_stacks
from skep.client.cluster import Cluster, connect
from tests.support.managers import Managers

IDLE_S = 20.0
SCHEDULING_AIM_S, API_AIM_S, LOSS_AIM_S = 0.4, 0.36, 8.0
IDLE_AIM, TASK_AIM_KB = 10.0, 6.0
WORKERS, QUICK_WORKERS = 1000, 50
ONCE = Size(managers=3, workers=3, services=6, tasks=6, rolled=1, lost=1, clients=1)


@dataclass(frozen=True)
class NodeFailure:
    """The recovery from one node failure."""

    took_s: float
    """Seconds until the node's tasks were running elsewhere."""
    is_repeated: bool
    """Whether a replacement task was first assigned to another failed node."""


@dataclass
class LeaderChange:
    """The monotonic times between which the leader failed and all workers reconnected."""

    started_at: float = 0.0
    finished_at: float = 0.0

    def overlaps(self, began: float, took_s: float) -> bool:
        """Return whether a call was in flight during the leader change."""
        return began <= self.finished_at and began + took_s >= self.started_at


async def measure(size: Size, directory: Path, idle_s: float) -> AsyncGenerator[Row, None]:
    """Run all phases in sequence."""
    with (
        Managers(directory, size.managers, [pinned(0)] * size.managers) as managers,
        Swarm(size, directory, managers) as swarm,
    ):
        swarm.wait_started()
        await swarm.wait_for_sessions(0)
        async with (
            connect(managers.addresses, identity=managers.admin, deadline_s=DEADLINE_S) as cluster,
            real.serving(directory, managers, cluster) as service,
            NodeTracker(cluster).watching() as nodes,
        ):
            async for row in _phases(swarm, service, idle_s):
                yield row
            yield service.finish()
            for row in await nodes.list_rows(swarm.failed, elections=1):
                yield row


async def _phases(
    swarm: Swarm, service: real.RealService, idle_s: float
) -> AsyncGenerator[Row, None]:
    size, cluster, workload = swarm.size, service.cluster, Workload(swarm.size)
    await workload.start_routers(swarm, cluster)
    leader = await leader_of(cluster)
    pid = swarm.managers.pid(leader)
    used = cpu_s([pid])
    await asyncio.sleep(idle_s)
    share = 100 * (cpu_s([pid]) - used) / idle_s
    yield at_most(f"idle leader with {size.workers} workers, CPU", "% core", share, IDLE_AIM)

    board = TaskTracker(cluster)
    async with board.watching():
        async for row in _measure_creation(swarm, cluster, board, pid):
            yield row
        os.environ["SKEP_IDENTITY"] = swarm.managers.admin
        clients = start(
            "bench.swarm.clients",
            str(size.clients),
            "--managers",
            *swarm.managers.addresses,
            "--services",
            *(f"s{number}_api" for number in range(workload.stacks)),
        )
        try:
            change = LeaderChange()
            async for row in _measure_disruptions(swarm, service, board, change):
                yield row
            output, _ = clients.communicate()
            for row in _api_rows(output, change):
                yield row
        finally:
            clients.kill()
            clients.wait()
        yield Row("watch resyncs", "", board.resyncs)


async def _measure_creation(
    swarm: Swarm, cluster: Cluster, board: TaskTracker, pid: int
) -> AsyncGenerator[Row, None]:
    """Deploy all stacks and measure their startup."""
    workload = Workload(swarm.size)
    specs, count = workload.read_stacks(workload.stacks, 1), workload.tasks
    memory, used = memory_kb(pid), cpu_s([pid])
    start_time = time.monotonic()
    first = asyncio.create_task(until(lambda: board.running() > 0))
    await deploy_stacks(cluster, specs)
    await until(lambda: board.running() >= count)
    last, spent = time.monotonic() - start_time, cpu_s([pid]) - used
    await wait_for_stacks(cluster, specs)
    yield Row(f"{count} tasks: until the first is running", "s", await first)
    yield Row(f"{count} tasks: until all are running", "s", last)
    yield Row("task creation: leader CPU time per task", "ms", 1000 * spent / count)
    if board.statuses:
        name = "task creation: leader CPU time per status update"
        note = f"{board.statuses / count:.1f} status updates per task"
        yield Row(name, "ms", 1000 * spent / board.statuses, note=note)
    delays = board.delays_s
    yield Row("task creation: scheduling latency, p50", "s", percentile(delays, 0.5))
    yield Row("task creation: scheduling latency, p99", "s", percentile(delays, 0.99))
    grown = (memory_kb(pid) - memory) / count
    yield at_most("leader memory per task", "KB", grown, TASK_AIM_KB)


async def _measure_disruptions(
    swarm: Swarm, service: real.RealService, board: TaskTracker, change: LeaderChange
) -> AsyncGenerator[Row, None]:
    """Measure updates, node failures and a leader failure while clients call the API."""
    size, cluster = swarm.size, service.cluster
    specs = Workload(size).read_stacks(size.rolled, 2)
    board.delays_s.clear()
    start_time = time.monotonic()
    await asyncio.gather(deploy_stacks(cluster, specs), service.deploy())
    await wait_for_stacks(cluster, specs)
    yield Row(f"{size.rolled} stacks updated concurrently", "s", time.monotonic() - start_time)
    # Wait for old tasks to stop, which loads the workers' core as much as starting new tasks.
    await until(lambda: not board.stopping)
    yield Row(
        "concurrent updates: until the old tasks have stopped", "s", time.monotonic() - start_time
    )

    start_time, missing = time.monotonic(), dict[str, set[Slot]]()
    lost = [
        asyncio.create_task(_fail_node(swarm, board, name, float(after), missing))
        for after, name in enumerate(swarm.names[: size.lost])
    ]
    await asyncio.sleep(size.lost / 2)
    term = (await cluster.info()).term
    leader = await leader_of(cluster)
    others = [swarm.managers.pid(name) for name in swarm.managers.names if name != leader]
    sides = {"managers": others, "workers": swarm.pids}
    used_s = {side: cpu_s(pids) for side, pids in sides.items()}
    change.started_at = time.monotonic()
    swarm.failed.add(leader)
    swarm.managers.send(leader, signal.SIGKILL)
    reconnect_s = await swarm.wait_for_sessions(term + 1)
    change.finished_at = time.monotonic()
    yield Row("leader killed: until all workers have reconnected", "s", reconnect_s)
    for side, pids in sides.items():
        per_session_ms = 1000 * (cpu_s(pids) - used_s[side]) / size.workers
        yield Row(f"reconnection: CPU time of the {side}, per session", "ms", per_session_ms)
    losses = await asyncio.gather(*lost)
    for row in _failure_rows(
        losses, change.started_at - start_time - LOSS_AIM_S, change.finished_at - start_time
    ):
        yield row
    delay = percentile(board.delays_s, 0.99)
    yield at_most(
        "scheduling latency during updates and failures, p99", "s", delay, SCHEDULING_AIM_S
    )


def _failure_rows(losses: list[NodeFailure], change_s: float, changed_s: float) -> Iterator[Row]:
    """Yield the recovery times of nodes that failed one second apart.

    Nodes that failed between `change_s` and `changed_s` are reported separately, because there was
    no leader for part of that time, and a new leader gives every node time to reconnect.
    """
    during: list[float] = []
    normal: list[float] = []
    repeated: list[float] = []
    for after, loss in enumerate(losses):
        if change_s <= after <= changed_s:
            during.append(loss.took_s)
        else:
            (repeated if loss.is_repeated else normal).append(loss.took_s)
    name = f"{len(losses)} node failures, one per second: tasks rescheduled"
    if normal:
        yield Row(f"{name}, median", "s", percentile(normal, 0.5))
        yield at_most(f"{name}, max", "s", max(normal), LOSS_AIM_S)
    if repeated:
        note = f"{len(repeated)} nodes"
        name = "tasks rescheduled via another failed node, max"
        yield Row(name, "s", max(repeated), note=note)
    if during:
        yield Row("tasks rescheduled during the leader change, max", "s", max(during))


async def _fail_node(
    swarm: Swarm, board: TaskTracker, name: str, after_s: float, missing: dict[str, set[Slot]]
) -> NodeFailure:
    """Fail a node, and wait until its tasks run elsewhere.

    `missing` holds the slots of all failed nodes.
    """
    await asyncio.sleep(after_s)
    # A database stays with its volume.
    slots = {slot_of(task) for task in board.on_node(name) if not task.service_name.endswith("_db")}
    # If a replacement's node also fails, the slot is timed from that second failure.
    for pending in missing.values():
        pending -= slots
    missing[name] = slots
    swarm.send_command(f"lose {name}")
    swarm.failed.add(name)
    board.lost.add(name)
    took_s = await until(lambda: board.are_rescheduled(slots, name))
    return NodeFailure(took_s, is_repeated=not slots.isdisjoint(board.lost_again))


def _api_rows(output: str, change: LeaderChange) -> Iterator[Row]:
    """Yield the API latencies that the clients measured."""
    report = json.loads(output)
    during = []
    for kind, calls in report["calls"].items():
        times = [took for began, took in calls if not change.overlaps(began, took)]
        during += [took for began, took in calls if change.overlaps(began, took)]
        if not times:
            yield skipped(f"API, {kind}", "all calls overlapped the leader change")
            continue
        yield Row(f"API, {kind}: p50", "s", percentile(times, 0.5), note=f"{len(times)} calls")
        yield at_most(f"API, {kind}: p99", "s", percentile(times, 0.99), API_AIM_S)
    if during:
        note = f"{len(during)} calls"
        yield Row("API, during the leader change: p50", "s", percentile(during, 0.5), note=note)
        yield Row("API, during the leader change: p99", "s", percentile(during, 0.99))
    yield Row("API, failed calls", "", report["failures"])


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    for name, count in dataclasses.asdict(size_for(WORKERS)).items():
        parser.add_argument(f"--{name}", type=int, help=f"default: {count}, for {WORKERS} workers")
    parser.add_argument("--beside", metavar="COMMIT", help="an earlier build to compare with")
    options = vars(parser.parse_known_args()[0])
    build = options.pop("beside")
    overrides = {name: count for name, count in options.items() if count is not None}

    def rows(effort: Effort) -> Iterator[Row]:
        flags = [f"--{name}={count}" for name, count in overrides.items()]
        peers = measure_build(build, "bench.swarm", effort, flags) if build else {}
        if effort is not Effort.ONCE:
            os.sched_setaffinity(0, {1 % (os.cpu_count() or 1)})
        # Garbage collection would repeatedly scan all tasks, taking CPU time from the workers.
        gc.disable()
        full, quick = (size_for(overrides.get("workers", n)) for n in (WORKERS, QUICK_WORKERS))
        size = dataclasses.replace(effort.select(full, quick, ONCE), **overrides)
        idle_s = effort.select(IDLE_S, IDLE_S, 0.1)
        with tempfile.TemporaryDirectory() as directory:
            for row in iterate_async(measure(size, Path(directory), idle_s)):
                yield compare(row, build, peers.get(row.metric))

    run("swarm", "measure a cluster of many simulated workers", rows, parser)


if __name__ == "__main__":
    main()
