"""Benchmark the store directly, without the API.

The stores and Raft nodes of three managers run in this process, with real files and connections.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from bench import managers
from bench.managers import Manager
from bench.store.load import Load
from skep.domain.base import ConfigId
from skep.domain.rows.objects import Config
from skep.domain.spec.storage import ConfigSpec
from skep.manager.database.raft.core.model import Settings
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store

SETTLING_S = 1.0
PER_TRANSACTION = 200
# Keeps the disk busy while the next transactions are prepared.
TRANSACTIONS_IN_FLIGHT = 4


@asynccontextmanager
async def three_managers(directory: Path) -> AsyncIterator[list[Manager]]:
    """Start three managers of a new cluster and yield them, leader first."""
    cluster = await managers.bootstrap(directory, range(1, 4), Settings())
    try:
        yield cluster
    finally:
        for manager in cluster:
            await manager.stop()


# ------------------------------------------------------------------------------------- writes

_numbers = itertools.count(1)


def _create(count: int, size_bytes: int, tx: Transaction) -> None:
    for _ in range(count):
        name = f"bench-{next(_numbers)}"
        spec = ConfigSpec(name=name, data=b"x" * size_bytes)
        tx.create(Config(id=ConfigId(name), name=name, spec=spec))


async def write(store: Store, writers: int, per_write: int, span_s: float) -> Load:
    """Create 200-byte objects for `span_s`, with `per_write` objects per transaction."""
    load, start_time, computed_s = Load(), time.perf_counter(), time.process_time()

    async def keep_writing() -> None:
        while (sent_at := time.perf_counter()) < start_time + span_s or not load.times:
            await store.update(partial(_create, per_write, 200))
            load.times.append(time.perf_counter() - sent_at)

    await asyncio.gather(*(keep_writing() for _ in range(writers)))
    load.elapsed_s = time.perf_counter() - start_time
    load.cpu_s = time.process_time() - computed_s
    return load


async def measure_wakeups(directory: Path, span_s: float) -> float:
    """Return the Raft timer wakeups per second of an idle manager, as the maximum of all three."""
    async with three_managers(directory) as cluster:
        await asyncio.sleep(SETTLING_S)
        before = [manager.clock.fired for manager in cluster]
        await asyncio.sleep(span_s)
        return max(
            (manager.clock.fired - rings) / span_s
            for manager, rings in zip(cluster, before, strict=True)
        )
