"""The leader crashes in each step of a backup that has hooks and stops its service.

Files are saved only while no task runs, the service and its `after` command always run again, and
the catalog lists only snapshots that exist and have been read back.
"""

from __future__ import annotations

import asyncio
from functools import partial
from unittest import mock

from skep.domain.base import pairs, replace
from skep.domain.rows.backups import Backup, BackupDestination, BackupEndpoint, BackupSeries
from skep.domain.rows.operations import Operation
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.backups import BackupPolicy, BackupSpec, Retention
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import BACKUP_LABEL, Mount, MountKind
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.adapters import backend as adapter
from skep.manager.operations.backups.core import sources
from skep.manager.operations.core.claims import list_active
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster, wait_for_services
from tests.support.fake_backups import STEP_S, FakeBackend, wait_for_backup

MOUNT = Mount(kind=MountKind.VOLUME, source="data", target="/data")
SPEC = ServiceSpec(
    name="db",
    labels=pairs({f"{BACKUP_LABEL}before": "before", f"{BACKUP_LABEL}after": "after"}),
    task=TaskSpec(run=RunSpec(command=("serve",), mounts=(MOUNT,))),
    backup=BackupSpec(stop=True, policy=BackupPolicy(destination="s3", keep=Retention(last=1))),
)
FULL_BYTES = 1_000_000
DESTINATION = BackupDestination(id="s3", endpoint=BackupEndpoint(url="s3:https://s3.test/bucket"))


async def interrupted_backups(world: World) -> None:
    """Request one backup for each step, and crash the leader during that step."""
    backend = FakeBackend()
    with (
        errors_are_problems(world),
        mock.patch.object(adapter, "ResticBackend", return_value=backend),
        mock.patch.object(sources, "why_cannot_back_up", return_value=""),
    ):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        leader = cluster.leader()
        assert leader is not None
        await leader.store.update(lambda tx: tx.create(DESTINATION))
        await client.services.create(SPEC)
        await wait_for_services(cluster)
        backend.on_step = lambda step: _check_step(cluster, backend, step)
        for step in ("save", "before", "read", "after", "forget"):
            backend.steps.clear()
            (started,) = await client.backups.start("data")
            await _crash_leader_during(cluster, backend, step)
            await world.eventually(
                "the backup finishes", lambda: _is_settled(cluster), within_s=40.0
            )
            backup = await wait_for_backup(client, started)
            if list(backend.repositories[backup.repository.path]) != [backup.snapshot_id]:
                world.problem("violation: the repository does not match the catalog")


async def shrinking_backups(world: World) -> None:
    """A database that shares its volume with uploads is emptied, and backups continue.

    Every backup must have the uploads, and the last one with the database's data must remain.
    """
    backend = FakeBackend()
    with (
        errors_are_problems(world),
        mock.patch.object(adapter, "ResticBackend", return_value=backend),
        mock.patch.object(sources, "why_cannot_back_up", return_value=""),
    ):
        cluster = SimCluster(world)
        for worker in cluster.workers:
            worker.engines = (DOCKER,)
        client = await start_cluster(cluster)
        leader = cluster.leader()
        assert leader is not None
        assert SPEC.backup is not None
        await leader.store.update(lambda tx: tx.create(DESTINATION))
        run = RunSpec(image="db", mounts=(replace(MOUNT, subpath="pg"),))
        backup = replace(SPEC.backup, stop=False, dump="dump", restore="load")
        task = TaskSpec(engine=DOCKER, run=run)
        await client.services.create(ServiceSpec(name="db", task=task, backup=backup))
        await wait_for_services(cluster)
        for backend.dump_bytes["dump"] in (FULL_BYTES, 100, 100):
            backend.jobs.clear()
            (started,) = await client.backups.start("data")
            await wait_for_backup(client, started)
            if all(job.command for job in backend.jobs):
                world.problem("violation: a backup omits files that its dump does not stand for")
        snapshots = [entry for rows in backend.repositories.values() for entry in rows.values()]
        listed = (await client.backups.list()).backups
        if not any(row.size_bytes >= FULL_BYTES for row in listed) or not any(
            entry.size_bytes == FULL_BYTES for entry in snapshots
        ):
            world.problem("violation: retention deleted the last good backup")


async def displaced_backups(world: World) -> None:
    """A deployer requests more backups than are retained. The admin's backup must remain."""
    backend = FakeBackend()
    with (
        errors_are_problems(world),
        mock.patch.object(adapter, "ResticBackend", return_value=backend),
        mock.patch.object(sources, "why_cannot_back_up", return_value=""),
    ):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        leader = cluster.leader()
        assert leader is not None
        await leader.store.update(lambda tx: tx.create(DESTINATION))
        await client.services.create(SPEC)
        await wait_for_services(cluster)
        (started,) = await client.backups.start("data")
        first = await wait_for_backup(client, started)

        def attribute(tx: Transaction, operation_id: str) -> None:
            operation = tx.get(Operation, operation_id)
            assert operation is not None
            tx.update(replace(operation, author="deployer anna"))

        await leader.store.update(lambda tx: tx.create(User(id="anna", role=UserRole.DEPLOYER)))
        for _ in range(2):
            (started,) = await client.backups.start("data")
            await leader.store.update(partial(attribute, operation_id=started.id))
            await wait_for_backup(client, started)
        if first.snapshot_id not in backend.repositories[first.repository.path]:
            world.problem("violation: a deployer's backups displaced an admin's")


async def _crash_leader_during(cluster: SimCluster, backend: FakeBackend, step: str) -> None:
    world = cluster.world
    await world.eventually(f"the {step} step starts", lambda: step in backend.steps, within_s=40.0)
    await asyncio.sleep(world.rng(step).uniform(0.0, STEP_S / 2))
    leader = cluster.leader()
    assert leader is not None
    process = world.nodes[leader.config.node_id]
    process.crash()
    await asyncio.sleep(2.0)
    process.boot()


def _check_step(cluster: SimCluster, backend: FakeBackend, step: str) -> None:
    if step == "save" and cluster.list_running():
        cluster.world.problem("violation: files are saved while a task runs")
    if step == "read" and not cluster.list_running():
        cluster.world.problem("violation: the service is still stopped during verification")
    hooks = [name for name in backend.steps if name in ("before", "after")]
    if step == "prepare" and hooks[-1:] == ["before"]:
        cluster.world.problem("violation: an 'after' command was skipped")
    leader = cluster.leader()
    for backup in () if leader is None else leader.store.tables.all(Backup):
        snapshot = backend.repositories[backup.repository.path].get(backup.snapshot_id)
        if snapshot is None or not snapshot.is_verified or backup.is_possibly_inconsistent:
            cluster.world.problem("violation: the catalog lists a bad backup")


def _is_settled(cluster: SimCluster) -> bool:
    leader = cluster.leader()
    if leader is None or not cluster.list_running():
        return False
    view = leader.store.tables
    return not (list_active(view) or any(row.garbage for row in view.all(BackupSeries)))
