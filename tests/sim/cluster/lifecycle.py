"""Reads and writes the database of a simulated cluster, backs it up, and restores it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from skep.errors import CallError, Retryable
from skep.manager.database.raft.offline import bootstrap
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.snapshot import Loader, snapshot_chunks
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.recovery.core.database import ClusterBackup, build_database
from tests.sim.checkers.cluster import ClusterChecker
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.machine import BLOCK, CLUSTER, Worker
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.world import SimNode

WRITE_ATTEMPT_S, WRITE_RETRY_S = 20.0, 0.2


def read_tables(cluster: SimCluster) -> Tables:
    """Return the tables of the most up-to-date manager."""
    return max(cluster.managers.values(), key=lambda node: node.store.version).store.tables


async def write(cluster: SimCluster, change: Callable[[Transaction], object]) -> None:
    """Commit a transaction on the leader. It is repeated if its outcome is unknown."""
    while True:
        # A leader that is killed never completes the call.
        with contextlib.suppress(CallError, Retryable, TimeoutError):
            if leader := cluster.leader():
                async with asyncio.timeout(WRITE_ATTEMPT_S):
                    await leader.store.update(change)
                return
        await asyncio.sleep(WRITE_RETRY_S)


def back_up(cluster: SimCluster) -> Database:
    """Return a copy of the leader's database."""
    leader, loader = cluster.leader(), Loader()
    assert leader is not None
    for chunk in leader.store.snapshot():
        loader.add(chunk)
    return loader.finish(leader.store.version)


async def restore(cluster: SimCluster, backup: ClusterBackup, survivor: Worker | None) -> None:
    """Start a new cluster from a backup, with empty state on all machines except `survivor`.

    `survivor` is a machine of the old cluster that keeps running its tasks. It must be isolated.
    """
    world = cluster.world
    for worker in cluster.workers:
        if worker is not survivor:
            cut_power(worker)
            # As `skep leave` does if the cluster is lost.
            _replace_disk(worker.agent, kept="copies/")
            _replace_disk(worker.proxy)
    managers = cluster.processes[: len(cluster.control_addresses)]
    for process in managers:
        process.crash(is_power_lost=True)
        _replace_disk(process)
    data = cluster.checker.data
    cluster.checker = ClusterChecker(world)
    cluster.checker.data = data
    cluster.managers.clear()
    if survivor is not None:
        data.note_lost(survivor.name)
        cluster.workers.remove(survivor)
        cluster.outsiders.append(survivor)
    database = build_database(backup, CLUSTER, BLOCK, backup.database.wall_ns)
    for process in managers:
        main, process.main = process.main, None
        env = process.boot()
        restoring = bootstrap(env.disk, env.rng, database.version, snapshot_chunks(database))
        await env.spawn("restore", restoring)
        process.crash()
        process.main = main
    cluster.boot()


def cut_power(worker: Worker) -> None:
    """Power off a machine."""
    worker.agent.crash(is_power_lost=True)
    worker.proxy.crash(is_power_lost=True)


def _replace_disk(process: SimNode, kept: str = "") -> None:
    world, old = process.world, process.disk
    process.disk = SimDisk(process.name, world.rng(f"new disk:{process.name}"), world.trace)
    if kept:
        process.disk.copy_from(old, below=kept)
