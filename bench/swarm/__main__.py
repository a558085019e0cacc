"""Measures a cluster of many simulated workers, with real managers, connections and certificates.

Managers have one core, and workers and clients the other.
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
from bench.report import Effort, Row, at_most, in_loop, percentile, run, skipped
from bench.swarm.board import Board, Slot
from bench.swarm.processes import Size, Swarm, leader_of, memory_kb, pinned, spec_of, start, until
from skep.client.cluster import Cluster, connect
from skep.domain.base import replace
from skep.domain.spec.service import ServiceSpec
from tests.support.managers import Managers

IDLE_S = 20.0
SCHEDULING_AIM_S, API_AIM_S, LOSS_AIM_S = 0.4, 0.36, 8.0
IDLE_AIM, TASK_AIM_KB = 10.0, 6.0
FULL = Size(managers=3, workers=1000, services=300, tasks=30_000, rolled=100, lost=60, clients=50)
QUICK = Size(managers=3, workers=50, services=10, tasks=500, rolled=5, lost=5, clients=5)
ONCE = Size(managers=3, workers=3, services=2, tasks=4, rolled=1, lost=1, clients=1)


@dataclass(frozen=True)
class Loss:
    """How long it took until a lost node's tasks ran elsewhere, and whether one of them was given
    to another lost node first."""

    took_s: float
    is_repeated: bool


@dataclass
class LeaderChange:
    """From when the leader was killed until the next one had all sessions; monotonic seconds."""

    began: float = 0.0
    ended: float = 0.0

    def applies_to(self, began: float, took_s: float) -> bool:
        """Whether a call was under way meanwhile."""
        return began <= self.ended and began + took_s >= self.began


async def measure(size: Size, folder: Path, idle_s: float) -> AsyncGenerator[Row, None]:
    """All phases, one after the other."""
    with Managers(folder, size.managers, [pinned(0)] * size.managers) as managers:
        swarm = Swarm(size, folder, managers)
        try:
            async with connect(managers.addresses, identity=managers.admin) as cluster:
                async for row in _phases(swarm, cluster, idle_s):
                    yield row
        finally:
            swarm.close()


async def _phases(swarm: Swarm, cluster: Cluster, idle_s: float) -> AsyncGenerator[Row, None]:
    size = swarm.size
    swarm.started()
    await swarm.all_sessions(0)
    leader = await leader_of(cluster)
    pid = swarm.managers.pid(leader)
    used = cpu_s([pid])
    await asyncio.sleep(idle_s)
    share = 100 * (cpu_s([pid]) - used) / idle_s
    yield at_most(f"idle leader of {size.workers} workers", "% core", share, IDLE_AIM)

    board = Board(cluster)
    async with board.following():
        async for row in _started(swarm, cluster, board, pid):
            yield row
        os.environ["SKEP_IDENTITY"] = swarm.managers.admin
        clients = start(
            "bench.swarm.clients",
            str(size.clients),
            "--managers",
            *swarm.managers.addresses,
            "--services",
            *(f"s{number}" for number in range(size.rolled, size.services)),
        )
        try:
            change = LeaderChange()
            async for row in _changed(swarm, cluster, board, change):
                yield row
            said, _ = clients.communicate()
            for row in _calls(said, change):
                yield row
        finally:
            clients.kill()
            clients.wait()
        yield Row("the watch had to read everything again", "", board.resyncs)


async def _started(
    swarm: Swarm, cluster: Cluster, board: Board, pid: int
) -> AsyncGenerator[Row, None]:
    """All tasks are created at once."""
    size, memory, used = swarm.size, memory_kb(pid), cpu_s([pid])
    each = size.tasks // size.services
    began = time.monotonic()
    first = asyncio.create_task(until(lambda: board.running() > 0))
    await asyncio.gather(*(cluster.services.create(spec_of(n, each)) for n in range(size.services)))
    await until(lambda: board.running() >= each * size.services)
    last, spent = time.monotonic() - began, cpu_s([pid]) - used
    count = each * size.services
    yield Row(f"{count} tasks: until the first one runs", "s", await first)
    yield Row(f"{count} tasks: until all run", "s", last)
    yield Row("the same: leader's processor time per task", "ms", 1000 * spent / count)
    if board.statuses:
        name = "the same, per status"
        note = f"{board.statuses / count:.1f} statuses a task"
        yield Row(name, "ms", 1000 * spent / board.statuses, note=note)
    delays = board.delays_s
    yield Row("all at once: created until on a node, p50", "s", percentile(delays, 0.5))
    yield Row("the same: p99", "s", percentile(delays, 0.99))
    grown = (memory_kb(pid) - memory) / count
    yield at_most("leader's memory per task", "KB", grown, TASK_AIM_KB)


async def _changed(
    swarm: Swarm, cluster: Cluster, board: Board, change: LeaderChange
) -> AsyncGenerator[Row, None]:
    """Updates, lost nodes and a lost leader, while clients call."""
    size = swarm.size
    board.delays_s.clear()
    began = time.monotonic()
    rolled = [f"s{number}" for number in range(size.rolled)]
    services = await asyncio.gather(*(cluster.services.change(ref, _newer) for ref in rolled))
    revisions = {service.id: service.revision for service in services}
    each = size.tasks // size.services
    await until(lambda: board.updated(revisions) >= each * len(rolled))
    yield Row(f"{size.rolled} services updated at once", "s", time.monotonic() - began)
    # The workers' only core has as much to do with old tasks as with new ones.
    await until(lambda: not board.stopping)
    yield Row("the same: until the old tasks have ended", "s", time.monotonic() - began)

    began, missing = time.monotonic(), dict[str, set[Slot]]()
    lost = [
        asyncio.create_task(_lose(swarm, board, name, float(after), missing))
        for after, name in enumerate(swarm.names[: size.lost])
    ]
    await asyncio.sleep(size.lost / 2)
    term = (await cluster.info()).term
    leader = await leader_of(cluster)
    others = [swarm.managers.pid(name) for name in swarm.managers.names if name != leader]
    sides = {"managers": others, "workers": swarm.pids}
    used_s = {side: cpu_s(pids) for side, pids in sides.items()}
    change.began = time.monotonic()
    swarm.managers.send(leader, signal.SIGKILL)
    back = await swarm.all_sessions(term + 1)
    change.ended = time.monotonic()
    yield Row("killed leader: until the next one has all sessions", "s", back)
    for side, pids in sides.items():
        each_ms = 1000 * (cpu_s(pids) - used_s[side]) / size.workers
        yield Row(f"meanwhile: processor time of the {side}, per session", "ms", each_ms)
    losses = await asyncio.gather(*lost)
    for row in _losses(losses, change.began - began - LOSS_AIM_S, change.ended - began):
        yield row
    delay = percentile(board.delays_s, 0.99)
    yield at_most("meanwhile: created until on a node, p99", "s", delay, SCHEDULING_AIM_S)


def _losses(losses: list[Loss], change_s: float, changed_s: float) -> Iterator[Row]:
    """The nodes were lost one a second. Those lost from `change_s` to `changed_s` had no leader for
    a while, and the next one gives every node time to return."""
    during: list[float] = []
    others: list[float] = []
    repeated: list[float] = []
    for after, loss in enumerate(losses):
        if change_s <= after <= changed_s:
            during.append(loss.took_s)
        else:
            (repeated if loss.is_repeated else others).append(loss.took_s)
    name = f"{len(losses)} nodes lost, one a second: tasks run elsewhere"
    if others:
        yield Row(f"{name}, median", "s", percentile(others, 0.5))
        yield at_most(f"{name}, slowest", "s", max(others), LOSS_AIM_S)
    if repeated:
        note = f"{len(repeated)} nodes"
        name = "the same where a replacement went to a node that was just lost, slowest"
        yield Row(name, "s", max(repeated), note=note)
    if during:
        yield Row("the same while the leader changed, slowest", "s", max(during))


async def _lose(
    swarm: Swarm, board: Board, name: str, after_s: float, missing: dict[str, set[Slot]]
) -> Loss:
    """Lose a node, and wait until its tasks run elsewhere. `missing` has the slots of all lost
    nodes."""
    await asyncio.sleep(after_s)
    # Clients add and remove a last slot all the time.
    each = swarm.size.tasks // swarm.size.services
    slots = {slot for slot in board.on_node(name) if slot[1] <= each}
    # A replacement that is lost as well counts from its own node's loss.
    for others in missing.values():
        others -= slots
    missing[name] = slots
    swarm.ask(f"lose {name}")
    swarm.names.remove(name)
    board.lost.add(name)
    took_s = await until(lambda: board.elsewhere(slots, name))
    return Loss(took_s, is_repeated=not slots.isdisjoint(board.lost_again))


def _calls(said: str, change: LeaderChange) -> Iterator[Row]:
    """The clients' measurements."""
    found = json.loads(said)
    during = []
    for kind, calls in found["calls"].items():
        times = [took for began, took in calls if not change.applies_to(began, took)]
        during += [took for began, took in calls if change.applies_to(began, took)]
        if not times:
            yield skipped(f"API, {kind}", "all calls were made while the leader changed")
            continue
        yield Row(f"API, {kind}: p50", "s", percentile(times, 0.5), note=f"{len(times)} calls")
        yield at_most(f"API, {kind}: p99", "s", percentile(times, 0.99), API_AIM_S)
    if during:
        note = f"{len(during)} calls"
        yield Row("API, while the leader changed: p50", "s", percentile(during, 0.5), note=note)
        yield Row("API, while the leader changed: p99", "s", percentile(during, 0.99))
    yield Row("API, failed calls", "", found["failures"])


def _newer(spec: ServiceSpec) -> ServiceSpec:
    run = replace(spec.task.run, env=(("RELEASE", "2"),))
    return replace(spec, task=replace(spec.task, run=run))


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(add_help=False)
    for field in dataclasses.fields(Size):
        counts = ", ".join(str(getattr(size, field.name)) for size in (FULL, QUICK, ONCE))
        parser.add_argument(f"--{field.name}", type=int, help=f"default: {counts} with --once")
    given, _ = parser.parse_known_args()
    wanted = {name: count for name, count in vars(given).items() if count is not None}

    def rows(effort: Effort) -> Iterator[Row]:
        if effort is not Effort.ONCE:
            os.sched_setaffinity(0, {1 % (os.cpu_count() or 1)})
        # To look through all tasks again and again would take the workers' core from them.
        gc.disable()
        size = dataclasses.replace(effort.of(FULL, QUICK, ONCE), **wanted)
        with tempfile.TemporaryDirectory() as folder:
            yield from in_loop(measure(size, Path(folder), effort.of(IDLE_S, IDLE_S, 0.1)))

    run("swarm", "many simulated workers, with real managers and connections", rows, parser)


if __name__ == "__main__":
    main()
