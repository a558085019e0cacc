"""Stacks with dependencies, while releases fail and leaders and machines are lost.

Good and bad releases alternate, and some start before the previous release has finished. Each
service must wait for its dependencies, and a failed release must restore the previous version of
every service.
"""

from __future__ import annotations

import asyncio
from random import Random

from skep.client.errors import ClientError
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    FailureAction,
    HealthCheck,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.manager.orchestration.orchestrator.core.restart import RESTART_LOOP_NS
from tests.sim.cluster.cluster import MANAGERS, SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import SimNode, Violation, World
from tests.sim.scenarios.returning_nodes import inject_fault
from tests.sim.scenarios.updates import start_cluster

RELEASES = 6
OVER_WITHIN_S = 240.0
# A task that ends a restart loop must stay up for twice as long as its predecessors did. Releases
# and disruption budgets wait for that.
STEADY_WITHIN_S = 2 * RESTART_LOOP_NS / SECOND_NS
STOP_AFTER_NS = 8 * SECOND_NS
DEPENDENCIES = (
    Dependency(service="migrate", on="db", condition=Condition.HEALTHY),
    Dependency(service="web", on="migrate", condition=Condition.COMPLETED),
    Dependency(service="worker", on="web", condition=Condition.HEALTHY, is_restarted=True),
)


async def releases(world: World) -> None:
    """Deploy random releases under faults, and check the stack after each update."""
    rng = world.rng("stacks")
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        for number in range(RELEASES):
            # The first release is good, so that there is something to roll back to.
            spec = draw_release(rng, number, can_fail=number > 0)
            try:
                await client.stacks.deploy(spec)
            except ClientError as error:
                world.trace.note("stack", f"release {number} rejected: {error}")
            if number == 0 or rng.random() < 0.6:
                await wait_for_update(world, cluster)
                check_stack_consistent(world, cluster)
            else:
                await asyncio.sleep(rng.uniform(0.5, 20.0))
            inject_random_outage(world, cluster, rng)
        await wait_for_update(world, cluster)
        await client.stacks.deploy(draw_release(rng, RELEASES, can_fail=False))
        await wait_for_update(world, cluster)
        check_stack_consistent(world, cluster)


def draw_release(rng: Random, number: int, *, can_fail: bool, prefix: str = "") -> StackSpec:
    """Return a release in which some services change and at most one is bad.

    A `prefix` such as "blog_" names the stack and its services.
    """
    policy = UpdatePolicy(
        monitor_ns=SECOND_NS,
        healthy_deadline_ns=20 * SECOND_NS,
        failure_action=rng.choice((None, FailureAction.ROLLBACK)),
    )
    rollback = UpdatePolicy(monitor_ns=SECOND_NS, healthy_deadline_ns=20 * SECOND_NS)
    health = HealthCheck(test=("CMD", "true"), interval_ns=SECOND_NS, timeout_ns=SECOND_NS)
    services = []
    names = ("db", "migrate", "web", "worker")
    bad = rng.choice(names) if can_fail and rng.random() < 0.5 else ""
    for name in names:
        is_job = name == "migrate"
        run = RunSpec(
            command=(name,), health=None if is_job else health, stop_grace_ns=2 * SECOND_NS
        )
        restart = RestartPolicy(condition=RestartCondition.NONE) if is_job else RestartPolicy()
        spec = ServiceSpec(
            name=prefix + name,
            mode=ServiceMode.REPLICATED_JOB if is_job else ServiceMode.REPLICATED,
            replicas=1 if is_job else rng.randint(1, 2),
            task=TaskSpec(
                run=run,
                restart=restart,
                stop_after_disconnect_ns=STOP_AFTER_NS if is_job else None,
            ),
            update=UpdatePolicy() if is_job else policy,
            rollback=UpdatePolicy() if is_job else rollback,
        )
        release = f"r{number if rng.random() < 0.7 or name == bad else 0}"
        services.append(with_release(spec, release, Bad.CRASH if name == bad else None))
    needs = (replace(d, service=prefix + d.service, on=prefix + d.on) for d in DEPENDENCIES)
    name = prefix.removesuffix("_") or "shop"
    return StackSpec(name=name, services=tuple(services), dependencies=tuple(needs))


def _stack(cluster: SimCluster, name: str) -> Stack | None:
    leader = cluster.leader()
    stacks = () if leader is None else leader.store.tables.all(Stack)
    return next((stack for stack in stacks if name in ("", stack.name)), None)


async def wait_for_update(world: World, cluster: SimCluster, name: str = "") -> None:
    """Wait until the update of the named stack, or of the only stack, has finished."""

    def is_over() -> bool:
        stack = _stack(cluster, name)
        return stack is not None and stack.update is not None and not stack.update.state.is_active

    await world.eventually("the update finishes", is_over, within_s=OVER_WITHIN_S)


async def wait_for_watches(world: World, cluster: SimCluster, name: str) -> None:
    """Wait until a stack's watches have judged the crashes so far, and any rollback has ended."""

    def is_judged() -> bool:
        stack, leader = _stack(cluster, name), cluster.leader()
        if stack is None or leader is None:
            return False
        releases = leader.store.tables.releases_of(stack.id)
        return not any(row.watch and row.watch.suspect for row in releases)

    await world.eventually("no watch has a suspect", is_judged, within_s=OVER_WITHIN_S)
    await wait_for_update(world, cluster, name)


async def wait_for_success(world: World, cluster: SimCluster, name: str) -> None:
    """Wait for a good release on a healthy cluster. Raises Violation unless it completes."""
    await wait_for_update(world, cluster, name)
    stack = _stack(cluster, name)
    if stack and stack.update and stack.update.state is not UpdateState.COMPLETED:
        raise Violation(f"a good release of {name} has failed: {stack.update.message}")
    check_stack_consistent(world, cluster, name)


def check_stack_consistent(world: World, cluster: SimCluster, name: str = "") -> None:
    """Check that after a completed update or rollback, all services match the stack's spec."""
    stack, leader = _stack(cluster, name), cluster.leader()
    if stack is None or stack.update is None or leader is None:
        return
    if stack.update.state not in (UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED):
        return
    for spec in stack.spec.services:
        service = leader.store.tables.named(Service, spec.name)
        if service is None or service.spec.task.run.env != spec.task.run.env:
            world.problem(f"violation: {spec.name} does not match its stack's spec")


def _restart(victim: SimNode) -> None:
    victim.boot()


def inject_random_outage(world: World, cluster: SimCluster, rng: Random) -> None:
    """Randomly take a worker or the leader away for a few seconds."""
    match rng.choice(("nothing", "machine", "leader")):
        case "machine":
            worker = rng.choice(cluster.workers)
            heal = inject_fault(world, worker.agent, rng.choice(("pause", "kill", "cut")))
            world.after(rng.uniform(2.0, 25.0), heal)
        case "leader":
            leader = cluster.leader()
            if leader is not None:
                victim = world.nodes[leader.config.node_id]
                assert victim in cluster.processes[:MANAGERS]
                victim.crash()
                world.after(rng.uniform(0.5, 5.0), lambda: _restart(victim))
