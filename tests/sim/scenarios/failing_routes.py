"""A dependency's release makes a route fail, and the leader changes before the route recovers.

The route must be reported once with that release, stay reported while its failures hover below the
threshold, and recover once. A worker without a router reports failures for another route in vain.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

import pytest

from skep.domain.base import replace
from skep.domain.messages.history import MEASURES, Sample, Subject
from skep.domain.rows.nodes import NodeDescription
from skep.domain.rows.objects import Service
from skep.domain.rows.routes import FailingRoute
from skep.domain.spec.service import HttpRoute, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.manager.controllers.notifications.adapters import sender
from skep.runtime.env import Env
from skep.worker.adapters.recorder import Recorder
from skep.worker.agent.agent import Agent
from skep.worker.images.managers import ManagerClient
from tests.sim.cluster.cluster import MANAGERS, SimCluster, errors_are_problems
from tests.sim.cluster.routers import ROUTER
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.history import MemoryDisk
from tests.sim.scenarios.notifications import PINNED, restart_leader
from tests.sim.scenarios.updates import start_cluster
from tests.support.inbox import URL, Inbox

PER_S = 20.0
EXPECTED = ["of requests to web.test are failing", "Requests to service web are no longer failing"]


def _build_stack(version: str) -> StackSpec:
    def spec(name: str, *command: str) -> ServiceSpec:
        routes = () if name == "api" else (HttpRoute(host=f"{name}.test"),)
        return ServiceSpec(name=name, task=TaskSpec(run=RunSpec(command=command)), routes=routes)

    services = (spec("api", version), spec("web", "serve", "api"), spec("blog", "serve"))
    return StackSpec(name="shop", services=services)


def _record(
    managers: Sequence[str],
    name: str,
    get_ratio: Callable[[], float],
    env: Env,
    _: Agent,
    __: NodeDescription,
) -> None:
    async def read() -> tuple[Sample, ...]:
        sample = partial(Sample, service=name, name=f"{name}.test")
        rest = (0.0,) * (len(MEASURES[Subject.HOST]) - 1)
        failures = sample(subject=Subject.FAILURE, values=(PER_S * get_ratio(), 0.0))
        return sample(subject=Subject.HOST, values=(PER_S, *rest)), *[failures] * bool(get_ratio())

    env.spawn("history", Recorder(env, ManagerClient(env, lambda: (*managers,)), read).run())


async def failing_routes(world: World) -> None:
    """Break a route with a release, crash the leader, and let the route recover."""
    inbox, ratios = Inbox(), [0.0]
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sender, "send", inbox.send)
        cluster = SimCluster(world)
        disks = {process.name: MemoryDisk() for process in cluster.processes[:MANAGERS]}
        cluster.history_disks, addresses = disks, cluster.control_addresses
        cluster.workers[0].equip = partial(_record, addresses, "web", lambda: ratios[-1])
        cluster.workers[1].equip = partial(_record, addresses, "blog", lambda: 1.0)
        try:
            await _play(cluster, inbox, ratios.append)
        finally:
            for disk in disks.values():
                disk.database.close()


async def _play(cluster: SimCluster, inbox: Inbox, set_ratio: Callable[[float], None]) -> None:
    world, client = cluster.world, await start_cluster(cluster)

    def list_routes(name: str) -> tuple[FailingRoute, ...]:
        leader = cluster.leader()
        service = None if leader is None else leader.store.tables.named(Service, name)
        return () if service is None else service.failing_routes

    await client.notifications.add(URL, name="webhook")
    await client.services.create(replace(ROUTER, task=replace(ROUTER.task, placement=PINNED)))
    for version in ("v1", "v2"):
        await client.stacks.deploy(_build_stack(version))
        await client.stacks.wait("shop", timeout_s=60)
    set_ratio(0.9)
    await world.eventually("the route fails", lambda: bool(list_routes("web")), within_s=40)
    if list_routes("blog"):
        raise Violation("a node without a router has raised an alarm")
    (route,) = list_routes("web")
    if route.release is None or route.release.services != ("api",):
        raise Violation(f"the release of the dependency is not named: {route}")
    set_ratio(0.03)
    await restart_leader(cluster, world.rng("routes").uniform(0.0, 10.0))
    await asyncio.sleep(70.0)
    if [item.release for item in list_routes("web")] != [route.release]:
        raise Violation("the route has recovered although requests still fail")
    set_ratio(0.0)
    await world.eventually("it recovers", lambda: len(inbox.titles()) > 1, within_s=90)
    titles = list({message.id: message.title for message in inbox.messages["webhook"]}.values())
    if len(titles) != 2 or not all(map(str.endswith, titles, EXPECTED)):
        raise Violation(f"unexpected notifications: {titles}")
