"""Measure snapshots, restarts, joins and writes in a store with many objects.

The managers (store and Raft) run in this process, with real files and connections. The objects are
services of 1 KB each. A stall is the delay of an event loop callback that should run every
millisecond. Other processes also cause stalls, so the output includes the stalls of an idle loop,
and the longest uninterrupted CPU time of the loop's thread.
"""

from __future__ import annotations

import asyncio
import gc
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from bench import managers
from bench.managers import DEADLINE_S, Manager
from bench.report import Effort, Row, at_most, percentile, run, spread
from skep.domain.base import ServiceId
from skep.domain.rows.objects import Service
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.manager.database.raft.core.members import Member, Members
from skep.manager.database.raft.core.model import Settings
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store

OBJECTS = 50_000
OBJECT_BYTES = 1_000
FEW, MANY = 1_000, 100_000
PER_COMMAND = 500
TICK_S = 0.001
# Take snapshots frequently, and avoid elections even on a busy machine.
SETTINGS = Settings(
    snapshot_entries=150,
    retained_entries=10,
    election_min_s=5.0,
    election_max_s=6.0,
    leader_fallback_s=60.0,
)


def main() -> None:
    """Run the benchmark and print its results."""
    run("storage", "measure snapshots, restarts, joins and writes in a large store", measure)


def measure(effort: Effort) -> Iterator[Row]:
    """Measure a large store, then compare its write latency with that of a small store."""
    with tempfile.TemporaryDirectory() as directory:
        objects, trials = effort.select((OBJECTS, 20), (OBJECTS, 3), (PER_COMMAND, 1))
        yield from asyncio.run(_many_objects(Path(directory), objects, trials))
    with tempfile.TemporaryDirectory() as directory:
        yield asyncio.run(_growth(Path(directory), effort))


# ----------------------------------------------------------------------------------- objects


def _service(number: int, text: str = "") -> Service:
    spec = ServiceSpec(
        name=f"s{number}",
        task=TaskSpec(run=RunSpec(command=("serve",))),
        labels=(("text", text.ljust(OBJECT_BYTES - 200, "x")),),
    )
    return Service(id=ServiceId(f"s{number}"), name=f"s{number}", spec=spec)


async def _fill(store: Store, count: int) -> None:
    def create(first: int, tx: Transaction) -> None:
        for number in range(first, first + PER_COMMAND):
            tx.create(_service(number))

    for first in range(0, count, PER_COMMAND):
        await store.update(partial(create, first))
    # Managers do the same after startup.
    gc.collect()
    gc.freeze()


async def _write(store: Store, number: int, text: str) -> None:
    await store.update(lambda tx: tx.update(_service(number, text)))


# -------------------------------------------------------------------------------- many objects


@dataclass
class Lag:
    """The longest event loop stall, and the longest loop iteration in thread CPU time."""

    stall_s: float = 0.0
    turn_s: float = 0.0


@asynccontextmanager
async def _lag() -> AsyncIterator[Lag]:
    """Sample event loop lag every millisecond for the duration of the context."""
    lag = Lag()

    async def watch() -> None:
        while True:
            start_time, computed = time.perf_counter(), time.thread_time()
            await asyncio.sleep(TICK_S)
            lag.stall_s = max(lag.stall_s, time.perf_counter() - start_time - TICK_S)
            lag.turn_s = max(lag.turn_s, time.thread_time() - computed)

    watching = asyncio.create_task(watch())
    try:
        yield lag
    finally:
        watching.cancel()


async def _many_objects(directory: Path, objects: int, trials: int) -> list[Row]:
    """Run two permanent managers, and a third that repeatedly joins, restarts and leaves."""
    leader, follower = await managers.bootstrap(directory, range(1, 3), SETTINGS)
    await _fill(leader.store, objects)
    quiet, busy = [], []
    restarts, arrivals = [], []
    for trial in range(trials):
        async with _lag() as lag:
            await asyncio.sleep(1.0)
        quiet.append(lag)
        busy.append(await _snapshot(leader, trial))
        third = managers.member(3 + trial, is_voter=False)
        arrivals.append(await _time_catch_up(directory, third, leader))
        restarts.append(await _time_catch_up(directory, third, leader))
        await leader.raft.remove_member(third.raft_id, deadline_s=DEADLINE_S)
    for manager in (leader, follower):
        await manager.stop()
    stalls = [1000 * lag.stall_s for lag in busy]
    stall = at_most(
        "snapshot and compaction: longest stall, p90", "ms", percentile(stalls, 0.9), 50
    )
    turns = [1000 * lag.turn_s for lag in busy]
    idle = [1000 * lag.stall_s for lag in quiet]
    note = f"{spread(stalls)}; idle: {spread(idle)}; CPU per loop iteration: {spread(turns)}"
    return [
        replace(stall, note=note),
        _seconds("new manager until caught up, p90", arrivals),
        _seconds("restarted manager until caught up, p90", restarts),
    ]


def _seconds(name: str, times: list[float]) -> Row:
    return replace(at_most(name, "s", percentile(times, 0.9), 2.0), note=spread(times))


async def _snapshot(leader: Manager, trial: int) -> Lag:
    """Write until a snapshot has been taken and the journal has been compacted."""
    taken = leader.raft.stats.snapshots_taken
    async with _lag() as lag:
        number = 0
        while leader.raft.stats.snapshots_taken == taken:
            number += 1
            await _write(leader.store, number, f"{trial}")
        await asyncio.sleep(0.1)
    return lag


async def _time_catch_up(directory: Path, me: Member, leader: Manager) -> float:
    """Start a third manager, add it if necessary, and return the seconds until it has caught up."""
    start_time = time.perf_counter()
    third = await managers.start(directory, me, Members((me,)), SETTINGS)
    await leader.raft.add_member(me, deadline_s=DEADLINE_S)
    await managers.until(lambda: third.raft.applied_index == leader.raft.applied_index)
    took_s = time.perf_counter() - start_time
    assert third.store.tables.count(Service) == leader.store.tables.count(Service)
    await third.stop()
    return took_s


# -------------------------------------------------------------------------------------- growth


async def _growth(directory: Path, effort: Effort) -> Row:
    """Compare write latency on a single manager with few and with many objects, alternately."""
    stores = []
    large_count, rounds = effort.select((MANY, 100), (MANY, 20), (2 * FEW, 1))
    for count in (FEW, large_count):
        [manager] = await managers.bootstrap(directory / f"{count}", range(1, 2), Settings())
        stores.append(manager)
        await _fill(manager.store, count)
    times: tuple[list[float], list[float]] = ([], [])
    for number in range(rounds):
        for manager, samples in zip(stores, times, strict=True):
            samples.append(await _writes(manager.store, f"{number}"))
    for manager in stores:
        await manager.stop()
    few, many = (1000 * statistics.median(series) for series in times)
    name = f"write with {large_count} objects, compared with {FEW}"
    is_ok = many <= 1.3 * few
    return Row(name, "ms", many, f"{FEW} objects", few, aim="<= 1.3x", is_ok=is_ok)


async def _writes(store: Store, text: str) -> float:
    """Return the mean latency of sequential writes, in seconds."""
    count = 50
    start_time = time.perf_counter()
    for number in range(count):
        await _write(store, number, text)
    return (time.perf_counter() - start_time) / count


if __name__ == "__main__":
    main()
