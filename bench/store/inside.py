"""Skep's database without its API: the stores and Raft nodes of three managers in this process,
with real files and connections."""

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
from skep.manager.raft.core.model import Settings
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store

SETTLING_S = 1.0
PER_TRANSACTION = 200
# Keeps the disk busy while the next transactions are prepared.
TRANSACTIONS_UNDER_WAY = 4


@asynccontextmanager
async def three(folder: Path) -> AsyncIterator[list[Manager]]:
    """Three managers of a new database; the first one leads."""
    found = await managers.found(folder, range(1, 4), Settings())
    try:
        yield found
    finally:
        for manager in found:
            await manager.stop()


# ------------------------------------------------------------------------------------- writes

_numbers = itertools.count(1)


def _create(count: int, size_bytes: int, tx: Transaction) -> None:
    for _ in range(count):
        name = f"bench-{next(_numbers)}"
        spec = ConfigSpec(name=name, data=b"x" * size_bytes)
        tx.create(Config(id=ConfigId(name), name=name, spec=spec))


async def write(store: Store, writers: int, per_write: int, span_s: float) -> Load:
    """New objects of 200 bytes, `per_write` in each transaction."""
    load, began, computed_s = Load(), time.perf_counter(), time.process_time()

    async def keep_writing() -> None:
        while (asked := time.perf_counter()) < began + span_s or not load.times:
            await store.update(partial(_create, per_write, 200))
            load.times.append(time.perf_counter() - asked)

    await asyncio.gather(*(keep_writing() for _ in range(writers)))
    load.elapsed_s = time.perf_counter() - began
    load.cpu_s = time.process_time() - computed_s
    return load


async def wakes(folder: Path, span_s: float) -> float:
    """How often per second the engine's timer wakes an idle manager; the highest of all three."""
    async with three(folder) as found:
        await asyncio.sleep(SETTLING_S)
        before = [manager.clock.rings for manager in found]
        await asyncio.sleep(span_s)
        return max(
            (manager.clock.rings - rings) / span_s
            for manager, rings in zip(found, before, strict=True)
        )
