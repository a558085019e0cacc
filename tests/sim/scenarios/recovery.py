"""A cluster is restored from a destination, while leaders and machines are lost.

Its database has no backup. Nothing may start before the nodes have joined, the web service must
wait for the database's data, and the scheduled job must wait until the cluster is resumed.
"""

from __future__ import annotations

import asyncio

from skep.client import Cluster, connect
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.restores import RecoveryAction
from skep.domain.rows.backups import SETTINGS_ID, BackupDestination, BackupSettings
from skep.domain.rows.objects import Task
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import (
    RunSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.operations.recovery.core.database import ClusterBackup
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import World
from tests.sim.scenarios.stacks import inject_random_outage, wait_for_update
from tests.sim.scenarios.updates import start_cluster

# Longer than the dependency timeout, and than the job's period.
OBSERVED_S = 65.0
WITHIN_S = 200.0


async def recovery(world: World) -> None:
    """Restore a cluster with one node fewer than it had."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await _restore(world, cluster)

        def list_placed() -> set[str]:
            tasks = lifecycle.read_tables(cluster).all(Task)
            return {task.service_name for task in tasks if task.node_id}

        async def expect(*names: str, stage: str) -> None:
            await world.eventually(stage, lambda: list_placed() >= {*names}, within_s=WITHIN_S)
            if early := list_placed() - {*names}:
                world.problem(f"violation: {sorted(early)} started {stage}")

        await asyncio.sleep(10)
        await expect(stage="before the nodes joined")
        await client.recovery.retry(nodes=2)
        inject_random_outage(world, cluster, world.rng("recovery"))
        await asyncio.sleep(OBSERVED_S)
        await expect("cache", stage="while the cluster was paused and data was missing")
        await client.recovery.resume()
        await client.restores.recover("data", RecoveryAction.EMPTY)
        await expect("cache", "db", "web", "report", stage="after the recovery")


async def _restore(world: World, cluster: SimCluster) -> Cluster:
    client = await start_cluster(cluster)
    await client.stacks.deploy(_build_stack())
    await wait_for_update(world, cluster)
    database = lifecycle.back_up(cluster)
    database.tables.put(BackupSettings(id=SETTINGS_ID))
    backup = ClusterBackup(database, BackupDestination(id="s3"), "cluster", len(cluster.workers))
    missing = cluster.workers[-1]
    cluster.isolate(missing.name)
    lifecycle.cut_power(missing)
    cluster.processes.remove(missing.agent)
    cluster.processes.remove(missing.proxy)
    for worker in cluster.workers:
        lifecycle.cut_power(worker)
        worker.volumes.local.clear()
    await lifecycle.restore(cluster, backup, survivor=missing)
    return connect(cluster.control_addresses, env=world.node("admin").boot(), deadline_s=WITHIN_S)


def _build_stack() -> StackSpec:
    mounts = {"db": (Mount(kind=MountKind.VOLUME, source="data", target="/data"),)}
    db, web, cache, report = (
        ServiceSpec(
            name=name,
            task=TaskSpec(run=RunSpec(command=(name,), mounts=mounts.get(name, ()))),
            update=UpdatePolicy(monitor_ns=0, healthy_deadline_ns=20 * SECOND_NS),
        )
        for name in ("db", "web", "cache", "report")
    )
    report = replace(
        report,
        mode=ServiceMode.REPLICATED_JOB,
        schedule=Schedule(cron="* * * * *"),
        update=UpdatePolicy(),
    )
    dependencies = (Dependency(service="web", on="db"),)
    return StackSpec(name="shop", services=(db, web, cache, report), dependencies=dependencies)
