"""A routed service is promoted and scaled down while it has callers.

No task may stop while a router still has it, and a stop that interrupts a connection must be
reported.
"""

from __future__ import annotations

import asyncio

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.netproxy_errors import NetproxyError
from skep.domain.rows.objects import Service
from skep.domain.spec.canary import CanaryPolicy, UpdateStrategy
from skep.domain.spec.service import HttpRoute, Port, RunSpec, ServiceSpec, TaskSpec, UpdatePolicy
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.router.adapters.server import BEHIND
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.operator_services import with_release
from tests.sim.cluster.routers import ROUTER
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

# Longer than the worker's deadline and the longest request together, but within the drain timeout.
LATE_S, DRAIN_S, WITHIN_S = 18.0, 20, 40.0
WEB = ServiceSpec(
    name="web",
    replicas=3,
    routes=(HttpRoute(host="example.org", port=80),),
    ports=(Port(target=80, published=8080),),
    task=TaskSpec(run=RunSpec(command=("web",), drain_timeout_ns=DRAIN_S * SECOND_NS)),
    update=UpdatePolicy(monitor_ns=SECOND_NS),
    canary=CanaryPolicy(strategy=UpdateStrategy.BLUE_GREEN, keep_old_ns=2 * SECOND_NS),
)


async def callers(world: World) -> None:
    """Promote a release while one router is late, and then stop a task that stays busy."""
    cluster = SimCluster(world)
    client = await start_cluster(cluster)
    for spec in (ROUTER, with_release(replace(WEB, routes=()), "r1")):
        await client.services.create(spec)
    await wait_for_services(cluster)
    old = _list_running(cluster)
    # The tasks are older than their route.
    await client.services.change("web", lambda spec: replace(spec, routes=WEB.routes))
    await wait_for_services(cluster)
    await client.services.change("web", lambda spec: with_release(spec, "r2"))
    await world.eventually(
        "the release is ready",
        lambda: _get_service(cluster).is_awaiting_promotion,
        within_s=WITHIN_S,
    )

    async def report_late_router(_: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        return (BEHIND,)

    late = world.rng("callers").choice(cluster.workers).network
    assert late is not None
    late.network.on_applied = report_late_router
    await client.services.promote("web")
    await asyncio.sleep(2.0 + LATE_S)
    if not old <= _list_running(cluster):
        raise Violation("a task stopped while a router still had it")
    late.network.on_applied = None
    await wait_for_services(cluster)

    before = _get_service(cluster).busy_stops
    for worker in cluster.workers:
        worker.kernel.is_busy = lambda _: True
    await client.services.scale("web", 2)
    await asyncio.sleep(DRAIN_S)
    await wait_for_services(cluster)
    stops = _get_service(cluster).busy_stops
    if stops is None or stops.since(before).tasks != 1:
        raise Violation(f"a stop with a busy connection was not reported: {stops}")


def _get_service(cluster: SimCluster) -> Service:
    leader = cluster.leader()
    service = leader.store.tables.named(Service, WEB.name) if leader else None
    assert service is not None
    return service


def _list_running(cluster: SimCluster) -> set[TaskId]:
    leader = cluster.leader()
    assert leader is not None
    tasks = leader.store.tables.tasks_of_service(_get_service(cluster).id)
    return {task.id for task in tasks if task.status.is_up}
