"""Every way to replace a task, applied to a database with every kind of storage.

Each run covers one way. `tests.sim.checkers.data` checks every task start.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

import pytest

from skep.client import connect
from skep.client.errors import FailedPrecondition
from skep.domain import fencing
from skep.domain.base import SECOND_NS, replace
from skep.domain.spec.service import FailureAction, Placement, ServiceSpec
from skep.manager.operations.recovery.core.database import ClusterBackup
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import errors_are_problems
from tests.sim.cluster.database_stacks import (
    FENCED_S,
    IMMEDIATE_S,
    STOP_AFTER_S,
    Cell,
    Databases,
    Outcome,
    name_stack,
)
from tests.sim.cluster.databases import Kind, Role
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.races import RACES


async def _update(databases: Databases) -> None:
    await databases.create()
    await databases.deploy(partial(with_release, name="next"))


async def _restart(databases: Databases) -> None:
    await databases.create()
    await databases.for_each(databases.client.services.restart)


async def _restart_task(databases: Databases) -> None:
    await databases.create()
    for process in databases.cluster.list_running():
        await databases.client.tasks.restart(process.task.id)


async def _crash(databases: Databases) -> None:
    await databases.create()
    for process in databases.cluster.list_running():
        databases.home.host.crash(process.task.id)


async def _roll_back(databases: Databases) -> None:
    await databases.create(releases=2)
    await databases.for_each(databases.client.services.rollback)


async def _roll_back_stack(databases: Databases) -> None:
    await databases.create(releases=2)
    for kind in databases.specs:
        await databases.client.stacks.rollback(name_stack(kind), force=True)


async def _roll_back_automatically(databases: Databases) -> None:
    def break_release(spec: ServiceSpec) -> ServiceSpec:
        policy = replace(spec.update, failure_action=FailureAction.ROLLBACK)
        return with_release(replace(spec, update=policy), "next", Bad.CRASH)

    await databases.create()
    await databases.deploy(break_release)


async def _rename(databases: Databases) -> None:
    await databases.create()
    await databases.deploy(databases.rename)


async def _drain(databases: Databases) -> None:
    await databases.create()
    await databases.drain_home(for_s=2 * IMMEDIATE_S)


async def _change_constraint(databases: Databases) -> None:
    def constrain(spec: ServiceSpec) -> ServiceSpec:
        placement = Placement(constraints=("node.labels.disk == ssd",))
        return with_release(replace(spec, task=replace(spec.task, placement=placement)), "next")

    await databases.create()
    for worker in databases.cluster.workers[1:]:
        await databases.client.nodes.update(worker.name, labels_set={"disk": "ssd"})
    await databases.deploy(constrain)
    await asyncio.sleep(IMMEDIATE_S / 2)
    databases.awaited = Outcome.AFTER_RETURN
    await databases.client.nodes.update(databases.home.name, labels_set={"disk": "ssd"})


async def _scale_down_and_up(databases: Databases) -> None:
    """Scale up again while the old tasks are still stopping."""
    await databases.create()
    await databases.scale(0)
    await asyncio.sleep(0.2)
    await databases.scale(1)


async def _scale_up_and_down(databases: Databases) -> None:
    """Scale down while the first replica is down, so that other replicas look like better
    choices.
    """
    await databases.create(declared=2)
    await databases.scale(2)
    await databases.settle(replicas=2)
    databases.home.host.behavior.mean_call_s = 0.5
    for task_id in sorted(databases.home.host.running()):
        databases.home.host.crash(task_id)
    await asyncio.sleep(0.2)
    await databases.scale(1)


async def _lose_node(databases: Databases) -> None:
    await databases.create()
    await databases.lose_home()
    databases.awaited = Outcome.AFTER_RETURN
    lifecycle.cut_power(databases.home)
    databases.world.network.heal_all()
    databases.cluster.boot()


async def _remove_node(databases: Databases) -> None:
    """Remove the node as early as the cluster allows."""

    async def remove_when_allowed() -> None:
        while True:
            with contextlib.suppress(FailedPrecondition):
                await databases.client.nodes.remove(databases.home.name, force=True)
                return
            await asyncio.sleep(1.0)

    await databases.create()
    await asyncio.gather(databases.lose_home(), asyncio.wait_for(remove_when_allowed(), FENCED_S))
    await databases.recover_data()


async def _restore_cluster(databases: Databases) -> None:
    """Restore from backup without the home node, which keeps running its tasks."""
    await databases.create()
    cluster = databases.cluster
    backup = ClusterBackup(lifecycle.back_up(cluster))
    cluster.isolate(databases.home.name)
    await lifecycle.restore(cluster, backup, survivor=databases.home)
    await asyncio.sleep(IMMEDIATE_S)
    env = databases.world.node("restorer").boot()
    databases.client = connect(cluster.control_addresses, env=env, deadline_s=IMMEDIATE_S)
    await databases.recover_data()


WAYS: dict[str, Callable[[Databases], Awaitable[None]]] = {
    "update": _update,
    "service restart": _restart,
    "task restart": _restart_task,
    "crash": _crash,
    "rollback": _roll_back,
    "stack rollback": _roll_back_stack,
    "automatic rollback": _roll_back_automatically,
    "rename": _rename,
    "drain": _drain,
    "constraint change": _change_constraint,
    "scale down and up": _scale_down_and_up,
    "scale up and down": _scale_up_and_down,
    "node loss": _lose_node,
    "node removal": _remove_node,
    "cluster restore": _restore_cluster,
}
"""The causes in the first table in docs/concepts/data-safety.md."""


async def replace_tasks(
    world: World, way: str, role: Role = Role.ALONE, kinds: Iterable[Kind] = Kind
) -> dict[Kind, Cell]:
    """Replace each database's task in one of the `WAYS` or `RACES`, and return the results.

    Raises:
        Violation: A database is not running at the end.
    """
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        patch.setattr(fencing, "DEFAULT_STOP_AFTER_NS", STOP_AFTER_S * SECOND_NS)
        databases = Databases(world, role=role)
        databases.keep_only(*kinds)
        await (WAYS | RACES)[way](databases)
        await databases.settle()
        databases.observe()
        return databases.cells


async def replace_safely(
    world: World, way: str = "", role: Role = Role.ALONE, kinds: Iterable[Kind] = Kind
) -> None:
    """Run one of the `WAYS` or `RACES`, by default a random one, and fail on any violation."""
    way = way or world.rng("way").choice([*WAYS, *RACES])
    cells = await replace_tasks(world, way, role, kinds)
    if violations := [text for cell in cells.values() for text in cell.violations]:
        raise Violation("\n".join(violations))
