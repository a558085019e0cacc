"""Scripted scenarios for configs, secrets and volumes, with sequences that storms rarely produce.

No faults are injected. Without its safeguard, each step would violate an invariant that is checked
here or in `tests.sim.checkers.storage`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from skep.client import Cluster
from skep.client.errors import FailedPrecondition
from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.messages.restores import RecoveryAction
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Config, Secret, Service
from skep.domain.secret_variables import bind_secrets, format_reference
from skep.domain.spec.service import (
    DOCKER,
    HealthCheck,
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
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.operator_storage import SECRET_MARKER
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import replace_only_task, start_cluster, wait_for_services

# How long workers may hold unneeded files when there are no faults.
HELD_S = 3.0
# A service that can start does so well within this time.
WAITS_S = 10.0
STACK = "stack"


async def files(world: World) -> None:
    """Use configs, secrets and volumes, then remove the stack and check that nothing is left."""
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=True)
        client = await start_cluster(cluster)
        await _stack(cluster, client)
        await _in_use(cluster, client)
        await _volumes(cluster, client)
        await client.stacks.remove(STACK)
        await client.services.remove("user")
        await world.eventually(
            "no worker holds files that no task needs", lambda: _is_tidy(cluster), within_s=HELD_S
        )
        if leftovers := [row.name for kind in (Config, Secret) for row in _rows(cluster, kind)]:
            raise Violation(f"left behind: {', '.join(leftovers)}")


async def _stack(cluster: SimCluster, client: Cluster) -> None:
    """Change a stack's config, and restart a task of the earlier deployment."""
    app = _spec("app", configs=(FileReference(name="page"),), secrets=(FileReference(name="key"),))
    page, key = ConfigSpec(name="page", data=b"old"), SecretSpec(name="key", data=SECRET_MARKER)
    stack = StackSpec(name=STACK, services=(app,))
    await client.stacks.deploy(stack, configs=(page,), secrets=(key,))
    await wait_for_services(cluster)
    new = ConfigSpec(name="page", data=b"new")
    await client.configs.create(new, stack=STACK, versioned=True)
    await replace_only_task(cluster, client, "app")


async def _in_use(cluster: SimCluster, client: Cluster) -> None:
    """Try to remove files while a service uses them, and while only outdated tasks do."""
    names = ("first", "second")
    created = [await client.configs.create(ConfigSpec(name=name, data=b"1")) for name in names]
    uses = tuple(FileReference(name=view.config.name) for view in created)
    spec = replace(_spec("user", configs=uses), replicas=2)
    await client.services.create(spec)
    await wait_for_services(cluster)
    for name in names:
        with suppress(FailedPrecondition):
            await client.configs.remove(name)
    run = replace(spec.task.run, configs=uses[:1])
    await client.services.update("user", replace(spec, task=replace(spec.task, run=run)))
    with suppress(FailedPrecondition):
        await client.configs.remove("second")
    await wait_for_services(cluster)
    await client.configs.remove("second")


async def _volumes(cluster: SimCluster, client: Cluster) -> None:
    """Restart a task with a volume on a busier node, and share the volume with another service."""
    mount = Mount(kind=MountKind.VOLUME, target="/data", source="data")
    await client.services.create(_spec("database", mounts=(mount,)))
    await wait_for_services(cluster)
    (task,) = await client.tasks.list(service="database")
    neighbor = _spec("beside")
    placement = Placement(constraints=(f"node.hostname == {task.node_id}",))
    await client.services.create(
        replace(neighbor, task=replace(neighbor.task, placement=placement))
    )
    await wait_for_services(cluster)
    await replace_only_task(cluster, client, "database")
    await client.services.create(_spec("reader", mounts=(replace(mount, target="/source"),)))
    await wait_for_services(cluster)


async def secret_variables(world: World) -> None:
    """Rotate the secret of a variable, roll it back, and let a check print it after a restart."""
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=True)
        client = await start_cluster(cluster)
        app = with_value(_spec("app"), "task.run.env", (("PASSWORD", format_reference("key")),))
        check = HealthCheck(test=("CMD", "check"), interval_ns=SECOND_NS, retries=1)
        app = with_value(app, "task.run.health", check)
        app = with_value(app, "task.run", bind_secrets(app.task.run))

        async def expect(value: bytes) -> None:
            await wait_for_services(cluster)
            await world.eventually(
                "only the current task has a secret",
                lambda: _list_variables(cluster) == [value.decode()],
                within_s=WAITS_S,
            )

        for value in (SECRET_MARKER + b"old", SECRET_MARKER + b"new"):
            secrets = (SecretSpec(name="key", data=value),)
            await client.stacks.deploy(StackSpec(name=STACK, services=(app,)), secrets=secrets)
            await client.stacks.wait(STACK, timeout_s=WAITS_S)
            await expect(value)
        await client.stacks.rollback(STACK)
        await expect(SECRET_MARKER + b"old")
        worker = next(candidate for candidate in cluster.workers if _list_secrets(candidate))
        worker.agent.crash()
        worker.host.behavior.sick = 1.0
        worker.agent.boot()
        await asyncio.sleep(WAITS_S)
        errors = [str(task.status.error) for task in await client.tasks.list(all=True)]
        if not any("sick" in error for error in errors):
            raise Violation(f"no task has the output of its check: {errors}")
        if any(SECRET_MARKER.decode() in error for error in errors):
            raise Violation("the error of a task contains its secret")


def _list_secrets(worker: Worker) -> list[str]:
    store = worker.dependencies.variables
    return [value for task_id in store.list_tasks() for value in store.get(task_id).values()]


def _list_variables(cluster: SimCluster) -> list[str]:
    return [value for worker in cluster.workers for value in _list_secrets(worker)]


async def lost_volumes(world: World) -> None:
    """Remove a database's node. Its task must not start until an operator accepts an empty
    volume.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=True)
        client = await start_cluster(cluster)
        mount = Mount(kind=MountKind.VOLUME, target="/data", source="data")
        await client.services.create(_spec("database", mounts=(mount,)))
        await wait_for_services(cluster)
        worker = next(candidate for candidate in cluster.workers if candidate.host.assignments())
        worker.agent.crash()

        def is_down() -> bool:
            leader = cluster.leader()
            row = leader.store.tables.get(Node, worker.name) if leader is not None else None
            return row is not None and row.state is NodeState.DOWN

        await world.eventually("its node is down", is_down, within_s=WAITS_S)
        with suppress(FailedPrecondition):
            await client.nodes.remove(worker.name)
            raise Violation("a node with the only copy of a volume was removed without force")
        await client.nodes.remove(worker.name, force=True)
        await asyncio.sleep(WAITS_S)
        if cluster.starts["database.1"] > 1:
            raise Violation("a database started with an empty volume that no operator accepted")
        await client.restores.recover("data", RecoveryAction.EMPTY)
        await wait_for_services(cluster)


async def removed_volumes(world: World) -> None:
    """Remove a volume while its node is down, and create a new one of that name on the same
    node.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=True)
        client = await start_cluster(cluster)
        mount = Mount(kind=MountKind.VOLUME, target="/data", source="data")
        await client.services.create(_spec("database", mounts=(mount,)))
        await wait_for_services(cluster)
        worker = next(candidate for candidate in cluster.workers if candidate.host.assignments())
        # Make the task slow to exit when its agent returns.
        worker.host.behavior.ignores_signal = 1.0
        worker.agent.crash()
        await client.services.remove("database")
        removed = await client.volumes.remove("data")
        if removed.nodes != (worker.name,):
            raise Violation(f"the files are deleted on {removed.nodes}, expected {worker.name}")
        new = _spec("again", mounts=(mount,))
        placement = Placement(constraints=(f"node.hostname == {worker.name}",))
        await client.services.create(replace(new, task=replace(new.task, placement=placement)))
        worker.agent.boot()
        await wait_for_services(cluster)
        if any(node.removed_volumes for node in await client.nodes.list()):
            raise Violation("a removed volume's files were not deleted")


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
    """Return the configs or secrets that belong to a stack."""
    leader = cluster.leader()
    return [row for row in leader.store.tables.all(kind) if row.stack] if leader else []


def _is_tidy(cluster: SimCluster) -> bool:
    """Return whether all removals have finished and workers hold only the files that tasks need."""
    leader = cluster.leader()
    if leader is None or any(service.is_removing for service in leader.store.tables.all(Service)):
        return False
    return all(
        set(worker.dependencies.files) <= cluster.checker.storage.needed(NodeId(worker.name))
        for worker in cluster.workers
    )
