"""A scripted scenario that takes a stack down in the middle of a release."""

from __future__ import annotations

import asyncio
import contextlib

from skep.client import FailedPrecondition
from skep.domain.base import SECOND_NS
from skep.domain.messages.control import StackStatus
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec, UpdatePolicy
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster

WITHIN_S = 60.0
# Longer than the updater's periodic check.
SETTLED_S = 6.0


async def teardown(world: World) -> None:
    """Take a stack down while a new service waits for its dependency, and deploy it again."""
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, workers=2)
        client = await start_cluster(cluster)
        await client.stacks.deploy(_build_stack("1", "db", "web"))
        await client.stacks.wait("shop", timeout_s=WITHIN_S)
        await client.stacks.deploy(_build_stack("2", "db", "web", "mailer"))
        removed = (await client.stacks.down("shop")).changed
        if (await client.services.get("shop_db")).service.is_removing:
            raise Violation("shop_db was removed before its dependent had stopped")
        with contextlib.suppress(FailedPrecondition):
            await client.stacks.deploy(_build_stack("2", "db"), partial=True)
            raise Violation("a service was deployed although it is about to be removed")
        await client.wait_removed(removed, timeout_s=WITHIN_S)
        await asyncio.sleep(SETTLED_S)
        view = await client.stacks.status("shop")
        if view.status is not StackStatus.DOWN or cluster.list_running():
            raise Violation(f"the stack did not stay down: {view.status}")
        await client.stacks.rollback("shop")
        view = await client.stacks.wait("shop", timeout_s=WITHIN_S)
        commands = [item.service.spec.task.run.command for item in view.services]
        assert sorted(commands) == [("db", "1"), ("web", "1")], commands


def _build_stack(release: str, *names: str) -> StackSpec:
    """Return a stack in which the other services depend on the first."""
    runs = (RunSpec(command=(name, release), stop_grace_ns=SECOND_NS) for name in names)
    update = UpdatePolicy(monitor_ns=SECOND_NS)
    first, *others = services = tuple(
        ServiceSpec(name=f"shop_{run.command[0]}", task=TaskSpec(run=run), update=update)
        for run in runs
    )
    order = (Dependency(service=s.name, on=first.name, condition=Condition.HEALTHY) for s in others)
    return StackSpec(name="shop", services=services, dependencies=tuple(order))
