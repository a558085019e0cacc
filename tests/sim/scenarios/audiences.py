"""Tasks are stopped while one node applies no endpoints.

That node may delay a stop only if it is in the audience, and only until the worker's deadline. The
cluster's checkers verify that no drain ends before that, and that every node's view is right.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from skep.client import Cluster, connect
from skep.domain.base import SECOND_NS, replace
from skep.domain.spec.service import (
    HttpRoute,
    NetworkSpec,
    NetworkUse,
    Placement,
    Port,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.manager.orchestration.dispatcher.core.netproxies import LATE_S
from skep.worker.core.stopping import DRAIN_DEADLINE_S
from tests.sim.checkers.views import CHECK_INTERVAL_S
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.operator_services import with_release
from tests.sim.cluster.routers import ROUTER
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

DRAIN_S, STOP_AFTER_S = 8, 15
# For a stop that awaits no slow node. It is less than `DRAIN_DEADLINE_S`.
PROMPT_S = 4.0


def _spec(name: str, node: str, network: str) -> ServiceSpec:
    task = TaskSpec(
        run=RunSpec(command=(name,), drain_timeout_ns=DRAIN_S * SECOND_NS),
        networks=(NetworkUse(network=network),),
        placement=Placement(constraints=(f"node.hostname=={node}",)),
    )
    return ServiceSpec(name=name, task=task, update=UpdatePolicy(monitor_ns=0))


API = replace(_spec("api", "w1", "back"), replicas=4)
CALLER = _spec("caller", "w2", "back")
SITE = replace(_spec("site", "w1", "front"), routes=(HttpRoute(host="example.org", port=80),))
PUBLIC = replace(_spec("public", "w1", "front"), ports=(Port(target=80, published=8080),))
_FENCED = _spec("fenced", "w1", "back")
FENCED = replace(
    _FENCED, task=replace(_FENCED.task, stop_after_disconnect_ns=STOP_AFTER_S * SECOND_NS)
)


async def audiences(world: World) -> None:
    """Freeze a node outside the network, a member, a former member and a router in turn."""
    cluster = SimCluster(world)
    client = await start_cluster(cluster)
    home, member, outsider, router = cluster.workers[:4]
    for name in ("back", "front"):
        await client.networks.create(NetworkSpec(name=name))
    placed = replace(ROUTER.task, placement=_spec("", router.name, "").task.placement)
    for spec in (replace(ROUTER, task=placed), API, CALLER, SITE, PUBLIC, FENCED):
        await client.services.create(spec)
    await wait_for_services(cluster)
    # Without requests, only the drain delays a stop.
    for worker in cluster.workers:
        worker.kernel.is_busy = lambda _: False
        setattr(worker.requests, "are_cut", lambda *_: False)  # noqa: B010

    async with _frozen(cluster, outsider):
        # The outsider is then behind, but not on anything that the other services need.
        await client.services.scale(PUBLIC.name, 2)
        await _stop_one(cluster, client, API, "a node outside the audience", PROMPT_S)
        await _stop_one(cluster, client, SITE, "a node without a router", PROMPT_S)
        await client.services.scale(SITE.name, 1)
    async with _frozen(cluster, outsider):
        await _stop_one(cluster, client, PUBLIC, "a slow node", DRAIN_DEADLINE_S + PROMPT_S)
    await _freeze_follower(cluster)
    async with _frozen(cluster, router):
        await _stop_one(cluster, client, SITE, "a slow router", DRAIN_DEADLINE_S + 2 * DRAIN_S)
    async with _frozen(cluster, member):
        await client.services.change(FENCED.name, lambda spec: with_release(spec, "r2"))
        await client.wait_converged([FENCED.name], timeout_s=2 * LATE_S + PROMPT_S)
        if member.name not in " ".join((await client.services.get(FENCED.name)).path_problems):
            raise Violation("a service converged without a warning about its late node")
    async with _frozen(cluster, member):
        await client.services.remove(CALLER.name)
        await world.eventually(
            "the caller is gone", lambda: not member.host.assignments(), within_s=2 * DRAIN_S
        )
        await asyncio.sleep(PROMPT_S)
        await _stop_one(cluster, client, API, "a former member", DRAIN_DEADLINE_S + PROMPT_S)
    async with _frozen(cluster, outsider):
        cluster.cut_off_from_managers(home)
        await world.eventually(
            "fencing does not wait for any node",
            lambda: not _count(cluster, FENCED),
            within_s=STOP_AFTER_S + 1,
        )
        world.network.heal_all()
    await asyncio.sleep(4 * CHECK_INTERVAL_S)


@contextlib.asynccontextmanager
async def _frozen(cluster: SimCluster, worker: Worker) -> AsyncIterator[None]:
    """Keep a node connected, but let it apply nothing."""
    await asyncio.sleep(DRAIN_DEADLINE_S)
    network, behavior = worker.network, worker.plane_behavior
    assert network is not None
    network.resumed.clear()
    # This tells the checkers that the node may lag.
    mean_apply_s, behavior.mean_apply_s = behavior.mean_apply_s, 1.0
    yield
    behavior.mean_apply_s = mean_apply_s
    network.resumed.set()
    await wait_for_services(cluster)


async def _freeze_follower(cluster: SimCluster) -> None:
    """Stop a task just after a manager has hung. Its netproxies need time to find another one."""
    leader, world = cluster.leader(), cluster.world
    assert leader is not None
    followers = (node for node in cluster.up_managers() if node is not leader)
    follower = max(followers, key=lambda node: len(node.endpoints.list_netproxies()))
    client = connect([leader.address], env=world.node("deployer").boot())
    await client.services.scale(PUBLIC.name, 2)
    await wait_for_services(cluster)
    world.nodes[follower.config.node_id].pause()
    cluster.is_calm, was_calm = True, cluster.is_calm
    await _stop_one(cluster, client, PUBLIC, "a hung manager", DRAIN_DEADLINE_S + PROMPT_S)
    cluster.is_calm = was_calm
    world.nodes[follower.config.node_id].resume()


async def _stop_one(
    cluster: SimCluster, client: Cluster, spec: ServiceSpec, despite: str, within_s: float
) -> None:
    count = _count(cluster, spec)
    await client.services.scale(spec.name, count - 1)
    await cluster.world.eventually(
        f"a task stops despite {despite}", lambda: _count(cluster, spec) < count, within_s=within_s
    )


def _count(cluster: SimCluster, spec: ServiceSpec) -> int:
    return sum(process.assignment.spec.name == spec.name for process in cluster.list_running())
