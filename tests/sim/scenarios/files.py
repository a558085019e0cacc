"""Configs, secrets and volumes, step by step: what storms rarely do in the right order.

Nothing fails here. Each step would break a promise that `tests.sim.checkers.storage` watches, or
that is checked here, if one safeguard were missing.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from skep.client import Cluster
from skep.client.errors import Refused
from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Config, Secret, Service
from skep.domain.spec.service import (
    DOCKER,
    Placement,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, MountKind, SecretSpec
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_storage import SECRECY
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import all_run, start_again, started

# How long workers may hold what their tasks no longer need, where nothing fails.
HELD_S = 3.0
# A service that may start does so within a fraction of this.
WAITS_S = 10.0
STACK = "stack"


async def files(world: World) -> None:
    """See the module."""
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=True)
        client = await started(cluster)
        await _stack(cluster, client)
        await _in_use(cluster, client)
        await _volumes(cluster, client)
        await client.stacks.remove(STACK)
        await client.services.remove("user")
        await world.eventually(
            "no worker holds files that no task needs", lambda: _is_tidy(cluster), within_s=HELD_S
        )
        if left := [row.name for kind in (Config, Secret) for row in _rows(cluster, kind)]:
            raise Violation(f"left behind: {', '.join(left)}")


async def _stack(cluster: SimCluster, client: Cluster) -> None:
    """A stack's file has changed, and a task of the earlier deployment starts again."""
    app = _spec("app", configs=(FileReference(name="page"),), secrets=(FileReference(name="key"),))
    page, key = ConfigSpec(name="page", data=b"old"), SecretSpec(name="key", data=SECRECY)
    stack = StackSpec(name=STACK, services=(app,))
    await client.stacks.deploy(stack, configs=(page,), secrets=(key,))
    await all_run(cluster)
    new = ConfigSpec(name="page", data=b"new")
    await client.configs.create(new, stack=STACK, versioned=True)
    await start_again(cluster, client, "app")


async def _in_use(cluster: SimCluster, client: Cluster) -> None:
    """Files are removed while services use them, and while only tasks of an earlier spec do."""
    names = ("first", "second")
    made = [await client.configs.create(ConfigSpec(name=name, data=b"1")) for name in names]
    uses = tuple(FileReference(name=each.config.name) for each in made)
    spec = replace(_spec("user", configs=uses), replicas=2)
    await client.services.create(spec)
    await all_run(cluster)
    for name in names:
        with suppress(Refused):
            await client.configs.remove(name)
    run = replace(spec.task.run, configs=uses[:1])
    await client.services.update("user", replace(spec, task=replace(spec.task, run=run)))
    with suppress(Refused):
        await client.configs.remove("second")
    await all_run(cluster)
    await client.configs.remove("second")


async def _volumes(cluster: SimCluster, client: Cluster) -> None:
    """A task with a volume starts again, though others are on its node by now; another service
    uses its volume."""
    mount = Mount(kind=MountKind.VOLUME, target="/data", source="data")
    await client.services.create(_spec("database", mounts=(mount,)))
    await all_run(cluster)
    (task,) = await client.tasks.list(service="database")
    beside = _spec("beside")
    placement = Placement(constraints=(f"node.hostname == {task.node_id}",))
    await client.services.create(replace(beside, task=replace(beside.task, placement=placement)))
    await all_run(cluster)
    await start_again(cluster, client, "database")
    await client.services.create(_spec("reader", mounts=(mount,)))
    await all_run(cluster)


async def lost_volumes(world: World) -> None:
    """The node with a database is removed. Its task starts nowhere until an operator accepts an
    empty volume."""
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=True)
        client = await started(cluster)
        mount = Mount(kind=MountKind.VOLUME, target="/data", source="data")
        await client.services.create(_spec("database", mounts=(mount,)))
        await all_run(cluster)
        worker = next(each for each in cluster.workers if each.host.assignments())
        worker.agent.crash()

        def is_down() -> bool:
            leader = cluster.leader()
            row = leader.store.tables.get(Node, worker.name) if leader is not None else None
            return row is not None and row.state is NodeState.DOWN

        await world.eventually("its node is down", is_down, within_s=WAITS_S)
        with suppress(Refused):
            await client.nodes.remove(worker.name)
            raise Violation("a node with the only content of a volume was removed by mistake")
        await client.nodes.remove(worker.name, force=True)
        await asyncio.sleep(WAITS_S)
        if cluster.starts["database.1"] > 1:
            raise Violation("a database started with an empty volume, which nobody had accepted")
        await client.volumes.renew("data")
        await all_run(cluster)


async def removed_volumes(world: World) -> None:
    """A volume is removed while its node is away, and a service gets a new one of the same name,
    which may only be there."""
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=True)
        client = await started(cluster)
        mount = Mount(kind=MountKind.VOLUME, target="/data", source="data")
        await client.services.create(_spec("database", mounts=(mount,)))
        await all_run(cluster)
        worker = next(each for each in cluster.workers if each.host.assignments())
        # It takes a while to end when its agent returns.
        worker.host.behavior.ignores_signal = 1.0
        worker.agent.crash()
        await client.services.remove("database")
        removed = await client.volumes.remove("data")
        if removed.nodes != (worker.name,):
            raise Violation(f"{removed.nodes} delete the files, not {worker.name}")
        new = _spec("again", mounts=(mount,))
        placement = Placement(constraints=(f"node.hostname == {worker.name}",))
        await client.services.create(replace(new, task=replace(new.task, placement=placement)))
        worker.agent.boot()
        await all_run(cluster)
        if any(node.removed_volumes for node in await client.nodes.list()):
            raise Violation("a removed volume's files are not deleted")


def _spec(
    name: str,
    configs: tuple[FileReference, ...] = (),
    secrets: tuple[FileReference, ...] = (),
    mounts: tuple[Mount, ...] = (),
) -> ServiceSpec:
    run = RunSpec(
        image="app:1",
        command=(name,),
        configs=configs,
        secrets=secrets,
        mounts=mounts,
        stop_grace_ns=SECOND_NS,
    )
    task = TaskSpec(run=run, engine=DOCKER, restart=RestartPolicy(delay_ns=0))
    return ServiceSpec(name=name, task=task, update=UpdatePolicy(monitor_ns=SECOND_NS))


def _rows(cluster: SimCluster, kind: type[Config | Secret]) -> list[Config | Secret]:
    """The configs or secrets that a stack has had."""
    leader = cluster.leader()
    return [row for row in leader.store.tables.all(kind) if row.stack] if leader else []


def _is_tidy(cluster: SimCluster) -> bool:
    """Whether workers hold exactly what their tasks need, and all of the stack has ended."""
    leader = cluster.leader()
    if leader is None or any(service.is_removing for service in leader.store.tables.all(Service)):
        return False
    return all(
        set(worker.dependencies.files) <= cluster.checker.storage.needed(NodeId(worker.name))
        for worker in cluster.workers
    )
