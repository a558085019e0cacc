"""An admin and a deployer change a group that has a privileged owner."""

from __future__ import annotations

from collections.abc import Awaitable

from skep.client import Cluster, FailedPrecondition, PermissionDenied, connect
from skep.domain.base import SECOND_NS, replace
from skep.domain.identity import Role
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    DOCKER,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.services.revisions import spec_of
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.groups import converge
from tests.sim.cluster.operator_services import with_release
from tests.sim.environment.world import World
from tests.sim.hostile.deployer import USER
from tests.sim.scenarios.hostile import write_user
from tests.sim.scenarios.stacks import check_stack_consistent, wait_for_update
from tests.sim.scenarios.updates import READY_WITHIN_S, start_cluster

MIXED = "runs with another release of its owner"
ACCEPTED = "is accepted"
UNPAIRED = "has a different count than its owner"
KEPT = "keeps its ports while its successor starts"

_VPN = ContainerSpec(cap_add=("NET_ADMIN",))
_JOINS = ContainerSpec(network_mode="service:shop_vpn")


async def group_changes(world: World) -> None:
    """Update both members, rename the dependent, scale the group, and try to take it apart."""
    with errors_are_problems(world):
        cluster = SimCluster(world, managers=1, workers=2, is_calm=True, has_storage=True)
        client = await start_cluster(cluster)
        for release in ("r1", "r2"):
            await client.stacks.deploy(_build_stack(release, "shop_app"))
            await wait_for_update(world, cluster)
            check_stack_consistent(world, cluster)
        _check_releases(world, _get_tables(cluster))
        await client.stacks.deploy(_build_stack("r2", "shop_web"), prune=True)
        await world.eventually("web runs", lambda: _is_up(cluster, "shop_web"), within_s=60)
        if (old := _get_tables(cluster).named(Service, "shop_app")) and not old.is_removing:
            world.problem(f"violation: shop_app {KEPT}")
        await wait_for_update(world, cluster)
        stack = _build_stack("r3", "shop_web")
        services = (*stack.services[:-1], _build_service("shop_web", ContainerSpec()))
        leave = client.stacks.deploy(replace(stack, services=services))
        await _expect_error(world, "leaving an owner that changes", leave)
        await client.services.scale("shop_vpn", 2)
        web = (await client.services.get("shop_web")).service
        if web.spec.replicas != 2:
            world.problem(f"violation: shop_web {UNPAIRED}")
        await _expect_error(world, "the owner's removal", client.services.remove("shop_vpn"))
        deployer = await _connect_deployer(cluster)
        edit = deployer.services.change("shop_web", lambda spec: with_release(spec, "r3"))
        await _expect_error(world, "a deployer's edit", edit)
        await _expect_error(world, "a deployer's removal", deployer.services.remove("shop_web"))
        await _join_global_owner(cluster, client)


async def _join_global_owner(cluster: SimCluster, client: Cluster) -> None:
    """Let a service join an owner that has reached the nodes in another order."""
    containers = ContainerSpec(), ContainerSpec(), ContainerSpec(network_mode="service:mesh")
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST, monitor_ns=SECOND_NS)
    owner, alone, joined = (
        replace(_build_service(name, container), mode=ServiceMode.GLOBAL, update=policy)
        for name, container in zip(("mesh", "agent", "agent"), containers, strict=True)
    )
    apart = tuple(
        with_value(spec, "task.placement.constraints", (f"node.hostname == {worker.name}",))
        for spec, worker in zip((owner, alone), cluster.workers, strict=True)
    )
    for services in (apart, (owner, alone), (owner, joined)):
        await client.stacks.deploy(StackSpec(name="nodes", services=services))
        await converge(cluster, READY_WITHIN_S)


def _build_service(name: str, container: ContainerSpec) -> ServiceSpec:
    task = TaskSpec(engine=DOCKER, run=RunSpec(image="app", container=container))
    return ServiceSpec(name=name, task=task, update=UpdatePolicy(monitor_ns=SECOND_NS))


def _build_stack(release: str, dependent: str) -> StackSpec:
    containers = {"shop_db": ContainerSpec(), "shop_vpn": _VPN, dependent: _JOINS}
    return StackSpec(
        name="shop",
        services=tuple(with_release(_build_service(*item), release) for item in containers.items()),
        dependencies=tuple(
            Dependency(service=dependent, on=on, condition=Condition.HEALTHY)
            for on in ("shop_db", "shop_vpn")
        ),
    )


def _get_tables(cluster: SimCluster) -> Tables:
    leader = cluster.leader()
    assert leader is not None
    return leader.store.tables


def _is_up(cluster: SimCluster, name: str) -> bool:
    return any(t.service_name == name and t.status.is_up for t in _get_tables(cluster).all(Task))


def _check_releases(world: World, tables: Tables) -> None:
    for task in (task for task in tables.all(Task) if task.healthy_at_ns):
        for owner in filter(None, (tables.get(Task, id_) for id_ in task.owner_task_ids)):
            specs = (spec_of(tables, row.service_id, row.revision) for row in (task, owner))
            if len({spec.task.run.env for spec in specs if spec}) > 1:
                world.problem(f"violation: {task.name} {MIXED}")


async def _connect_deployer(cluster: SimCluster) -> Cluster:
    await write_user(cluster)
    identity = cluster.world.network.identity(USER.id)
    identity.identity = replace(identity.identity, role=Role.DEPLOYER, name=USER.id)
    env = cluster.world.node(USER.id).boot()
    return connect(cluster.control_addresses, env=env, deadline_s=READY_WITHIN_S)


async def _expect_error(world: World, change: str, call: Awaitable[object]) -> None:
    try:
        await call
    except (FailedPrecondition, PermissionDenied):
        return
    world.problem(f"violation: {change} {ACCEPTED}")
