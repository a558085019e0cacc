"""Cluster lifecycle events: an upgrade from Skep 0.2.0, and a restore from backup."""

from __future__ import annotations

import contextlib
from collections.abc import Generator

import pytest

from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.storage import is_engine_generated
from skep.manager.api.control.core import stacks
from skep.manager.database.raft.offline import bootstrap
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.snapshot import Loader, snapshot_chunks
from skep.manager.database.store.core.tables import Tables
from skep.manager.operations.recovery.core.database import ClusterBackup, build_database
from skep.manager.orchestration.orchestrator import actor as orchestrator
from skep.manager.orchestration.scheduler.core import storage as placement
from tests.sim.checkers.cluster import ClusterChecker
from tests.sim.cluster.cluster import MANAGERS, SimCluster
from tests.sim.cluster.machine import BLOCK, CLUSTER, Worker
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.world import SimNode


@contextlib.contextmanager
def previous_release(cluster: SimCluster) -> Generator[None]:
    """Make managers and agents produce the state that 0.2.0 would.

    Enter this context before the cluster boots. On exit, all managers and agents restart with the
    current release, and tasks keep running.
    """
    notes = {worker.name: worker.volumes.notes for worker in cluster.workers}
    for worker in cluster.workers:
        worker.volumes.reports_volumes = False
        worker.volumes.notes = worker.volumes.notes[-1:]
    cluster.checker.data.expects_fencing = False
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stacks, "with_default_fencing", lambda spec, _: spec)
        patch.setattr(placement, "may_retain_anonymous_volumes", lambda _: False)
        patch.setattr(placement, "_affects_placement", lambda at, *_: not at.name.startswith("/"))
        patch.setattr(orchestrator, "may_have_unrecorded_storage", lambda *_: False)
        yield
        _check_is_of_previous_release(cluster)
    cluster.checker.data.expects_fencing = True
    for worker in cluster.workers:
        worker.volumes.reports_volumes, worker.volumes.notes = True, notes[worker.name]
    for process in (*cluster.processes[:MANAGERS], *(worker.agent for worker in cluster.workers)):
        process.crash()
        process.boot()


def _check_is_of_previous_release(cluster: SimCluster) -> None:
    tables = read_tables(cluster)
    assert not any(row.is_bind or row.anonymous for row in tables.all(Volume))
    assert not any(row.retains_volumes or row.status.volumes for row in tables.all(Task))
    assert not any(row.spec.task.is_exclusive for row in tables.all(Service))
    mounts = (mounted for process in cluster.list_running() for mounted in process.mounts)
    assert all(is_engine_generated(at.directory.name) for at in mounts if not at.source)


def read_tables(cluster: SimCluster) -> Tables:
    """Return the tables of the most up-to-date manager."""
    return max(cluster.managers.values(), key=lambda node: node.store.version).store.tables


def back_up(cluster: SimCluster) -> Database:
    """Return a copy of the leader's database."""
    leader, loader = cluster.leader(), Loader()
    assert leader is not None
    for chunk in leader.store.snapshot():
        loader.add(chunk)
    return loader.finish(leader.store.version)


async def restore(cluster: SimCluster, backup: ClusterBackup, survivor: Worker) -> None:
    """Start a new cluster from a backup, with empty state on all machines except `survivor`.

    `survivor` is a machine of the old cluster that keeps running its tasks. It must be isolated.
    """
    world = cluster.world
    for worker in cluster.workers:
        if worker is not survivor:
            cut_power(worker)
            _replace_disk(worker.agent)
            _replace_disk(worker.proxy)
    managers = cluster.processes[:MANAGERS]
    for process in managers:
        process.crash(is_power_lost=True)
        _replace_disk(process)
    data = cluster.checker.data
    data.note_lost(survivor.name)
    cluster.checker = ClusterChecker(world)
    cluster.checker.data = data
    cluster.managers.clear()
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


def _replace_disk(process: SimNode) -> None:
    world = process.world
    process.disk = SimDisk(process.name, world.rng(f"new disk:{process.name}"), world.trace)
