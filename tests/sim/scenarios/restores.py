"""Restores and recoveries of a database, while jobs fail and leaders and machines are lost.

The real leader drives a model of the nodes' jobs. Files must never be replaced under a running
task, no service may start on incomplete data, and the result must match what was reported.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from functools import partial
from unittest import mock

from skep.client import Cluster, FailedPrecondition
from skep.domain.base import SECOND_NS, NodeId
from skep.domain.messages.backups import BackupAction, BackupJob, BackupResult
from skep.domain.messages.session import Assignment
from skep.domain.principal import Principal
from skep.domain.rows.backups import BackupKind
from skep.domain.rows.operations import (
    Operation,
)
from skep.domain.spec.backups import BackupSpec
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError, Code
from skep.manager.operations.restores import jobs
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.volumes import Directory
from tests.sim.environment.world import World
from tests.sim.scenarios.stacks import inject_random_outage
from tests.sim.scenarios.updates import start_cluster, wait_for_services
from tests.support.restores import NODE_ATTRIBUTES, add_backup

VOLUME, DB, WEB = "shop_data", "shop_db", "shop_web"
CURRENT, SAVED, INCOMPLETE = "current", "saved", "incomplete"
DELETED_FIRST = "a failed restore has deleted the previous data"
WITHIN_S = 300.0
POLL_S = 0.01
# Longer than any outage, and than it takes to detect that a node is down.
OUTAGE_S, DOWN_S = 28.0, 10.0


class _Nodes:
    """The content of the volume on each node. The action `failing` fails after taking effect."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster, self._rng = cluster, cluster.world.rng("restore jobs")
        self._staged: dict[str, str] = {}
        self._previous: dict[str, str] = {}
        self.content: dict[str, str] = {}
        self.failing: BackupAction | None = None
        for worker in cluster.workers:
            worker.volumes.notes = NODE_ATTRIBUTES
            worker.host.on_start = partial(self._check_start, worker, worker.host.on_start)

    def find_databases(self) -> list[str]:
        """Return the machines on which the database or a copy of it is running."""
        processes = self._cluster.list_running()
        return [row.machine for row in processes if row.assignment.task.service_name != WEB]

    def _check_start(
        self,
        worker: Worker,
        on_start: Callable[[Assignment, Mapping[str, bytes]], None],
        assignment: Assignment,
        files: Mapping[str, bytes],
    ) -> None:
        on_start(assignment, files)
        name = assignment.task.service_name
        is_incomplete = {
            DB: self.content.get(worker.name) not in (CURRENT, SAVED),
            WEB: INCOMPLETE in self.content.values(),
        }
        if self.content and is_incomplete.get(name):
            self._cluster.world.problem(f"violation: {name} started without complete data")

    async def run_job(
        self, execs: object, node_id: NodeId, job: BackupJob, principal: Principal
    ) -> BackupResult:
        await asyncio.sleep(self._rng.uniform(0.0, 0.05))
        if not self._cluster.world.nodes[node_id].is_up:
            raise CallError(Code.UNAVAILABLE, "the node is not connected")
        self._apply(node_id, job)
        await asyncio.sleep(self._rng.uniform(0.0, 0.6))
        if job.action is self.failing:
            raise CallError(Code.FAILED_PRECONDITION, "injected failure")
        if job.action is BackupAction.LOAD_DUMP:
            self.content[node_id] = SAVED
        elif self._rng.random() < 0.2:
            raise CallError(Code.UNKNOWN, "the response was lost")
        return BackupResult()

    def _apply(self, node: str, job: BackupJob) -> None:
        operation = job.operation_id
        match job.action:
            case BackupAction.STAGE:
                if job.discard_previous:
                    self._replace(node, INCOMPLETE)
                self._staged[operation] = SAVED if job.snapshot_id else INCOMPLETE
            case BackupAction.SWAP if operation in self._staged:
                self._previous[operation] = self.content.get(node, "")
                self._replace(node, self._staged.pop(operation))
            case BackupAction.REVERT if operation in self._previous:
                self._replace(node, self._previous.pop(operation))
            case BackupAction.COMMIT:
                self._previous.pop(operation, None)

    def _replace(self, node: str, content: str) -> None:
        if node in self.find_databases():
            self._cluster.world.problem("violation: files were replaced under a running task")
        self.content[node] = content
        disks = {worker.name: worker.volumes.local for worker in self._cluster.workers}
        directory = disks[node].setdefault(VOLUME, Directory(node, VOLUME))
        # For the data checker, a backup stands in for all earlier writes.
        for disk in disks.values() if content == SAVED else ():
            directory.generations |= disk.get(VOLUME, directory).generations


async def no_retain_restore(world: World) -> None:
    """Fail restores with --no-retain that fit next to the previous data, which must survive."""
    cluster = SimCluster(world)
    nodes = _Nodes(cluster)
    with errors_are_problems(world), mock.patch.object(jobs, "run_job", nodes.run_job):
        client = await deploy(cluster)
        (home,) = nodes.find_databases()
        nodes.content[home] = CURRENT
        for nodes.failing in (BackupAction.STAGE, BackupAction.SWAP, BackupAction.LOAD_DUMP):
            backup = "dump" if nodes.failing is BackupAction.LOAD_DUMP else "files"
            restore = await client.restores.start(VOLUME, backup=backup, no_retain=True)
            assert not await _succeeds(client, restore)
            if nodes.content[home] != CURRENT:
                world.problem(f"violation: {DELETED_FIRST}")
                return
            await wait_for_services(cluster)


async def stranded_restore(world: World) -> None:
    """Partition a node while its files are replaced. The recovery must cancel that restore."""
    await restores(world, is_stranded=True)


async def restores(world: World, *, is_stranded: bool = False) -> None:
    """Restore in place with and without a failure, and then recover from a partitioned node."""
    rng, cluster = world.rng("restores"), SimCluster(world)
    nodes = _Nodes(cluster)
    with errors_are_problems(world), mock.patch.object(jobs, "run_job", nodes.run_job):
        client = await deploy(cluster)
        (home,) = nodes.find_databases()
        rounds = (("dump", BackupAction.LOAD_DUMP), (rng.choice(("dump", "files")), None))
        for backup, nodes.failing in rounds:
            nodes.content[home] = CURRENT
            restore = await client.restores.start(VOLUME, backup=backup)
            if nodes.failing is None:
                await asyncio.sleep(rng.uniform(0.0, 5.0))
                inject_random_outage(world, cluster, rng)
                with contextlib.suppress(FailedPrecondition):
                    if rng.random() < 0.3:
                        await client.operations.cancel(restore.id)
                await asyncio.sleep(OUTAGE_S)
            expected = SAVED if await _succeeds(client, restore) else CURRENT
            if nodes.content[home] != expected:
                world.problem(f"violation: the data is {nodes.content[home]}, not {expected}")
            await wait_for_services(cluster)
        stranded = await _start_until_swapped(client) if is_stranded else None
        cluster.isolate(home)
        await asyncio.sleep(DOWN_S)
        for nodes.failing in (BackupAction.SWAP, None):
            plan = await client.restores.plan_recovery(DB)
            result = await client.restores.recover(DB, plan.choices[0])
            assert result.operation is not None
            restore = result.operation
            assert await _succeeds(client, restore) == (nodes.failing is None)
        volume = (await client.volumes.get(VOLUME)).volume
        assert [copy.is_partial for copy in volume.ledger.old_copies] == [is_stranded]
        assert stranded is None or not await _succeeds(client, stranded)
        assert restore.restore is not None
        node_id = restore.restore.node_id
        world.network.heal_all()
        await world.eventually(
            "only the new database runs",
            lambda: nodes.find_databases() == [node_id],
            within_s=WITHIN_S,
        )
        await wait_for_services(cluster)


async def _start_until_swapped(client: Cluster) -> Operation:
    """Start a restore, and return once it is replacing the files."""
    restore = await client.restores.start(VOLUME, backup="files")
    for _ in range(int(WITHIN_S / POLL_S)):
        state = (await client.operations.get(restore.id)).restore
        if state is not None and state.is_swapped:
            return restore
        await asyncio.sleep(POLL_S)
    raise AssertionError("the restore did not replace the files")


async def deploy(cluster: SimCluster) -> Cluster:
    """Start a cluster with a database that has the backups "dump" and "files"."""
    client = await start_cluster(cluster)
    mount = Mount(kind=MountKind.VOLUME, source=VOLUME, target="/data")
    run = RunSpec(command=("db",), stop_grace_ns=SECOND_NS, mounts=(mount,))
    services = (
        ServiceSpec(name=DB, task=TaskSpec(run=run), backup=BackupSpec(dump="d", restore="r")),
        ServiceSpec(name=WEB, task=TaskSpec(run=RunSpec(command=("web",)))),
    )
    dependencies = (Dependency(service=WEB, on=DB),)
    await client.stacks.deploy(StackSpec(name="shop", services=services, dependencies=dependencies))
    await client.stacks.wait("shop", timeout_s=WITHIN_S)
    leader = cluster.leader()
    assert leader is not None
    for kind in (BackupKind.DUMP, BackupKind.FILES):
        await leader.store.update(partial(add_backup, name=VOLUME, backup_id=kind.value, kind=kind))
    return client


async def _succeeds(client: Cluster, restore: Operation) -> bool:
    try:
        await client.operations.wait(restore.id, timeout_s=WITHIN_S)
    except FailedPrecondition:
        return False
    return True
