"""Releases during which the leader's clock keeps jumping past every deadline."""

from __future__ import annotations

import asyncio

from skep.domain.base import SECOND_NS
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec, UpdatePolicy
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.stacks import wait_for_update
from tests.sim.scenarios.updates import start_cluster

MONITOR_S = 10
DEADLINE_S = 20
JUMP_S = 3600.0
# Allows for an election and a rollback.
SLACK_S = 10


async def clock_jumps(world: World) -> None:
    """Create a service, update it, and deploy a version that never starts."""
    with errors_are_problems(world):
        cluster = SimCluster(world, workers=2)
        client = await start_cluster(cluster)
        for release, bad, expected, expected_s in (
            ("r1", None, UpdateState.COMPLETED, 0),
            ("r2", None, UpdateState.COMPLETED, MONITOR_S),
            ("r3", Bad.PLACE, UpdateState.ROLLBACK_COMPLETED, DEADLINE_S),
        ):
            started_at = world.now()
            await client.stacks.deploy(_build_stack(release, bad))
            await _disturb_clocks(cluster)
            await wait_for_update(world, cluster)
            (stack,), elapsed_s = read_tables(cluster).all(Stack), world.now() - started_at
            assert stack.update is not None, stack
            if stack.update.state is not expected or not 0 <= elapsed_s - expected_s < SLACK_S:
                raise Violation(
                    f"a clock jump has affected {release}: {stack.update.state.value} after "
                    f"{elapsed_s:.1f} s ({stack.update.message})"
                )


async def _disturb_clocks(cluster: SimCluster) -> None:
    """Set the leader's clock forward, and then fail over to a manager that is further ahead."""
    world, leader = cluster.world, cluster.leader()
    assert leader is not None
    for delay_s in (0.01, 0.05, 2.0):
        for name in cluster.managers:
            world.nodes[name].jump_wall(JUMP_S)
        await asyncio.sleep(delay_s)
    former = world.nodes[leader.config.node_id]
    former.crash()
    for name in cluster.managers:
        world.nodes[name].jump_wall(JUMP_S)
    await world.eventually("a new leader", lambda: cluster.leader() is not None, within_s=SLACK_S)
    former.boot()


def _build_stack(release: str, bad: Bad | None) -> StackSpec:
    policy = UpdatePolicy(
        monitor_ns=MONITOR_S * SECOND_NS, healthy_deadline_ns=DEADLINE_S * SECOND_NS
    )
    spec = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("web",))), update=policy)
    return StackSpec(name="shop", services=(with_release(spec, release, bad),))
