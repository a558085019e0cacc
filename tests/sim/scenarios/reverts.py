"""Managers are reverted to a snapshot, after their workers have acted on later commits.

Until an admin decides, the tasks on those workers must keep running and serving, and must not start
anywhere else. If the admin first deploys the latest files, no earlier release may ever start.
"""

from __future__ import annotations

import asyncio
from unittest import mock

from skep.client import Cluster, FailedPrecondition
from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.restores import RecoveryAction
from skep.domain.rows.backups import BackupDestination
from skep.domain.rows.nodes import Availability, Node, NodeRole
from skep.domain.rows.positions import HeldTask, StatePosition
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import (
    DOCKER,
    Placement,
    Port,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.operations.recovery.core.database import ClusterBackup
from skep.manager.orchestration.endpoints.core.reverts import REGISTRATION_S
from skep.worker.agent import agent
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.lifecycle import back_up, read_tables, restore
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.reverts import revert, take_snapshot
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import inject_fault
from tests.sim.scenarios.stacks import wait_for_update
from tests.sim.scenarios.updates import start_cluster

WITHIN_S = 60.0
STOP_AFTER_S = 12
# Longer than fencing, the deadline of an update, and a netproxy's wait for a lagging manager.
OBSERVED_S = REGISTRATION_S + 20.0


def _spec(name: str, release: str, node: str = "", *, is_movable: bool = False) -> ServiceSpec:
    mount = Mount(kind=MountKind.VOLUME, source=name, target="/data", is_movable=is_movable)
    task = TaskSpec(
        run=RunSpec(command=(release,), mounts=(mount,), stop_grace_ns=SECOND_NS),
        placement=Placement(constraints=(f"node.hostname=={node}",) if node else ()),
        restart=RestartPolicy(delay_ns=0),
    )
    update = UpdatePolicy(monitor_ns=0, healthy_deadline_ns=30 * SECOND_NS)
    return ServiceSpec(name=name, task=task, update=update)


def _build_stack(release: str, *others: ServiceSpec) -> StackSpec:
    services = (_spec("db", release, "w1"), _spec("app", release, "w1"), *others)
    dependencies = (Dependency(service="app", on="db"),)
    return StackSpec(name="shop", services=services, dependencies=dependencies)


def _build_ledger(node: str = "") -> ServiceSpec:
    spec = _spec("ledger", "v2", node)
    task = replace(spec.task, stop_after_disconnect_ns=STOP_AFTER_S * SECOND_NS)
    return replace(spec, task=task, ports=(Port(target=80, published=8080),))


def _list_running(cluster: SimCluster) -> set[tuple[str, str, str, str]]:
    return {
        (assignment.task.service_name, assignment.spec.task.run.command[0], worker.name, task_id)
        for worker in cluster.workers
        for assignment in worker.host.assignments()
        if (task_id := assignment.task.id)
    }


async def _until_ahead(cluster: SimCluster, *names: str) -> None:
    def is_reached() -> bool:
        nodes = read_tables(cluster).all(Node) if cluster.leader() else None
        return nodes is not None and {node.name for node in nodes if node.is_ahead} == {*names}

    await cluster.world.eventually(f"{names} are ahead", is_reached, within_s=WITHIN_S)


async def _until_running(cluster: SimCluster, *expected: tuple[str, str, str]) -> None:
    await cluster.world.eventually(
        f"{expected} are running",
        lambda: sorted(task[:3] for task in _list_running(cluster)) == sorted(expected),
        within_s=WITHIN_S,
    )


def _has_endpoints(worker: Worker, service_name: str) -> bool:
    services = worker.network.snapshot.services.values() if worker.network else ()
    return any(service.name == service_name and service.endpoints for service in services)


async def _expect_rejection(client: Cluster, *words: str) -> None:
    try:
        await client.recovery.resume()
    except FailedPrecondition as error:
        if all(word in str(error) for word in words):
            return
        raise
    raise Violation("the cluster resumes without a warning")


async def _overtake(cluster: SimCluster, client: Cluster, version: int, term: int) -> None:
    """Make the managers pass a version and a term, and forget the timestamps of their commits."""
    while (info := await client.info()).version < version + 70 or info.term <= term:
        for number in range(20):
            await client.nodes.update("w3", labels_set={"n": f"{info.version}.{number}"})
        for process in cluster.processes[: len(cluster.control_addresses)]:
            process.crash()
            process.boot()


async def reverted(world: World) -> None:
    """Revert one manager or three. The database's node returns late, with a restarted agent."""
    with errors_are_problems(world):
        cluster = SimCluster(world, managers=3 if world.seed % 2 else 1, workers=3)
        client, (w1, w2, _) = await start_cluster(cluster), cluster.workers
        await client.stacks.deploy(_build_stack("v1"))
        await wait_for_update(world, cluster)
        snapshot = take_snapshot(cluster)
        for node in ("w1", "w3"):
            await client.nodes.update(node, availability=Availability.PAUSE)
        await client.services.create(_build_ledger())
        await _until_running(
            cluster, ("db", "v1", "w1"), ("app", "v1", "w1"), ("ledger", "v2", "w2")
        )
        await client.nodes.update("w1", availability=Availability.ACTIVE)
        await client.stacks.deploy(_build_stack("v2"))
        await wait_for_update(world, cluster)
        await asyncio.sleep(2.0)
        before, info = _list_running(cluster), await client.info()
        is_undecided = True

        def check() -> None:
            running = _list_running(cluster)
            if is_undecided and running != before:
                raise Violation(f"a reverted leader has changed the tasks: {running ^ before}")
            if is_undecided and not _has_endpoints(w2, "ledger"):
                raise Violation("a reverted leader has withdrawn the endpoints")
            if any(release == "v1" for _, release, _, _ in running):
                raise Violation("a service was downgraded")

        world.always(check)
        w1.agent.crash()
        revert(cluster, snapshot)
        await _until_ahead(cluster, "w2")
        await _overtake(cluster, client, info.version, info.term)
        await asyncio.sleep(10.0)
        w1.agent.boot()
        await _until_ahead(cluster, "w1", "w2")
        await _expect_rejection(client, "db on w1 would be changed", "ledger on w2 would be stop")
        await client.services.create(_build_ledger())
        await client.stacks.deploy(_build_stack("v2"))
        await asyncio.sleep(OBSERVED_S)
        is_undecided = False
        await client.recovery.resume()
        await wait_for_update(world, cluster)
        await _until_running(cluster, *(task[:3] for task in before))
        await world.eventually(
            "the tasks are the managers'",
            lambda: not _list_running(cluster) & before,
            within_s=WITHIN_S,
        )
        await _until_running(cluster, *(task[:3] for task in before))


async def reverted_with_agent(world: World) -> None:
    """Revert a manager with its own agent, which used to run a service that has moved since."""
    with errors_are_problems(world):
        cluster = SimCluster(world, managers=1, workers=2)
        own, other = cluster.workers
        own.role = NodeRole.MANAGER
        client = await start_cluster(cluster)
        await client.services.create(_spec("db", "v1", "w1", is_movable=True))
        await _until_running(cluster, ("db", "v1", "w1"))
        await asyncio.sleep(2.0)
        snapshot = take_snapshot(cluster, (own,))
        await client.services.update("db", _spec("db", "v2", "w2", is_movable=True))
        await _until_running(cluster, ("db", "v2", "w2"))
        heal = inject_fault(world, other.agent, "cut")
        revert(cluster, snapshot)
        world.after(3.0, heal)
        await _until_ahead(cluster, "w2")
        await asyncio.sleep(10.0)
        if cluster.starts["db.1"] != 2:
            raise Violation("a reverted leader has started a replacement")
        await _expect_rejection(client, "db on w2 would be changed", "cluster resume --force")
        await client.recovery.resume(force=True)
        await client.services.update("db", _spec("db", "v2", "w2", is_movable=True))
        await _until_ahead(cluster)
        await _until_running(cluster, ("db", "v2", "w2"))


async def false_report(world: World) -> None:
    """A worker claims a state that never existed, and the tasks of another node's service."""
    with errors_are_problems(world):
        cluster = SimCluster(world, managers=1, workers=2)
        client, liar = await start_cluster(cluster), cluster.workers[1]
        cluster.checker.is_reverted = True
        await client.services.create(_spec("db", "v1", "w1"))
        await client.services.create(_spec("own", "v1", "w2"))
        await _until_running(cluster, ("db", "v1", "w1"), ("own", "v1", "w2"))
        assert liar.view is not None
        assert liar.view.core is not None
        liar.view.core.position = StatePosition(epoch_id="forged", version=1 << 40)
        forged = (HeldTask(id=TaskId("forged"), service_name="db", slot=1, is_live=True),)
        with mock.patch.object(agent, "list_held_tasks", return_value=forged):
            cluster.processes[0].crash()
            cluster.processes[0].boot()
            await _until_ahead(cluster, "w2")
        await client.services.update("db", _spec("db", "v2", "w1"))
        await client.services.create(_spec("new", "v1"))
        await _until_running(cluster, ("db", "v2", "w1"), ("new", "v1", "w1"), ("own", "v1", "w2"))
        await client.nodes.remove("w2", force=True)
        await _until_ahead(cluster)


async def false_claim(world: World) -> None:
    """An admin resumes by force after a worker has claimed a service that it may not run."""
    with errors_are_problems(world):
        cluster = SimCluster(world, managers=1, workers=2)
        # A manager's agent cannot vouch for its tasks.
        cluster.workers[0].role = NodeRole.MANAGER
        client, liar = await start_cluster(cluster), cluster.workers[1]
        cluster.checker.is_reverted = True
        await client.services.create(_spec("db", "v1", "w1"))
        await _until_running(cluster, ("db", "v1", "w1"))
        assert liar.view is not None
        core = liar.view.core
        assert core is not None
        core.position = StatePosition(epoch_id="forged", version=1 << 40)
        forged = (HeldTask(id=TaskId("forged"), service_name="db", slot=1, is_live=True),)
        with mock.patch.object(agent, "list_held_tasks", return_value=forged):
            cluster.processes[0].crash()
            cluster.processes[0].boot()
            await _until_ahead(cluster, "w2")

        def check() -> None:
            if any(machine.assignment.spec.task.run.command for machine in core.tasks):
                raise Violation("a worker has received the spec of a task that it claimed")

        world.always(check)
        await _expect_rejection(client, "db.1 would not use the data that w2 reports")
        await client.recovery.resume(force=True)
        await client.services.update("db", _spec("db", "v2", "w1"))
        await _until_running(cluster, ("db", "v2", "w1"))


async def survivors(world: World) -> None:
    """Restore the managers from a backup, while the workers keep their volumes and host paths.

    Even seeds restore from a destination. One service was upgraded after the backup.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world, managers=1, workers=3, has_storage=True)
        client = await start_cluster(cluster)
        bind = Mount(kind=MountKind.BIND, source="/srv/files", target="/data")
        run = RunSpec(image="files", command=("v1",), mounts=(bind,))
        files = ServiceSpec(name="files", task=TaskSpec(engine=DOCKER, run=run))
        await client.nodes.update("w1", availability=Availability.PAUSE)
        for spec in (_spec("db", "v1"), files, _spec("app", "v1", "w3")):
            await client.services.create(spec)
        await world.eventually(
            "all run", lambda: len(_list_running(cluster)) == 3, within_s=WITHIN_S
        )
        backup = ClusterBackup(back_up(cluster))
        if world.seed % 2 == 0:
            backup = ClusterBackup(backup.database, BackupDestination(id="s3"), "cluster", 3)
        intact = [task[:3] for task in _list_running(cluster) if task[0] != "app"]
        await client.services.update("app", _spec("app", "v2", "w3"))
        await _until_running(cluster, *intact, ("app", "v2", "w3"))
        await restore(cluster, backup, survivor=None)

        def check() -> None:
            if any(task[:2] == ("app", "v1") for task in _list_running(cluster)):
                raise Violation("a service was downgraded")

        world.always(check)
        await _until_running(cluster, *(task for task in intact if task[0] == "db"))
        await asyncio.sleep(5.0)
        # A host path has no identity, so only a user can tell that it is the same.
        await client.restores.recover(bind.source, RecoveryAction.EXISTING)
        await client.services.update("app", _spec("app", "v2", "w3"))
        await client.restores.recover("app", RecoveryAction.EXISTING)
        await _until_running(cluster, *intact, ("app", "v2", "w3"))
