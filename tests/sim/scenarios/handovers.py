"""A published port, an alias and a volume move between the services of a stack.

A client follows every machine's rules to the processes throughout, and must always find one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

from skep.client import Cluster
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    DOCKER,
    HealthCheck,
    NetworkSpec,
    NetworkUse,
    Port,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster

PORT, ALIAS = 8080, "api"
INTERVAL_S = 0.05
DEPLOYED_S = 120.0
DATA = Mount(kind=MountKind.VOLUME, source="data", target="/data")
POLICY = UpdatePolicy(monitor_ns=0, healthy_deadline_ns=10 * SECOND_NS)


def _spec(name: str, bad: Bad | None = None, *, is_public: bool = True, **run: Any) -> ServiceSpec:
    health = HealthCheck(test=("CMD", "true"), interval_ns=2 * SECOND_NS)
    task = TaskSpec(
        run=RunSpec(image=name, health=health, stop_grace_ns=SECOND_NS, **run),
        engine=DOCKER,
        networks=(NetworkUse(network="net", aliases=(ALIAS,) if is_public else ()),),
    )
    ports = (Port(target=80, published=PORT),) if is_public else ()
    return with_release(ServiceSpec(name=name, task=task, ports=ports, update=POLICY), name, bad)


def _stop_first(spec: ServiceSpec) -> ServiceSpec:
    return replace(spec, update=replace(POLICY, order=UpdateOrder.STOP_FIRST))


class _Shop:
    """Deploys the stack, and watches what its clients would experience."""

    def __init__(self, cluster: SimCluster, client: Cluster) -> None:
        self.cluster, self.client = cluster, client
        self.cached: set[str] = set()
        """The addresses of the alias that a client has resolved earlier, and keeps using."""
        self.needs_writer = False
        self.may_pause = False
        """Whether requests may fail, because the services must not overlap."""

    async def submit(self, *services: ServiceSpec, order: tuple[Dependency, ...] = ()) -> int:
        spec = StackSpec(
            name="shop",
            services=(*services, _spec("client", is_public=False)),
            networks=(NetworkSpec(name="net"),),
            dependencies=order,
        )
        response = await self.client.stacks.deploy(spec, prune=True, accept_new_storage=True)
        return response.stack.revision

    async def watch(self, state: UpdateState = UpdateState.COMPLETED) -> None:
        """Send requests until the update has ended in this state, and the old tasks are gone."""
        world = self.cluster.world
        deadline, ended_at = world.now() + DEPLOYED_S, None
        while ended_at is None or world.now() < ended_at + 3.0:
            for problem in self._list_problems():
                world.problem(f"violation: {problem}")
            leader = self.cluster.leader()
            stack = leader and leader.store.tables.named(Stack, "shop")
            if not (stack and stack.update and stack.update.state is state):
                ended_at = None
            elif ended_at is None:
                ended_at = world.now()
            if world.now() > deadline:
                world.problem(f"violation: the update did not end as {state.value}")
                return
            await asyncio.sleep(INTERVAL_S)

    def resolve(self) -> set[str]:
        """Return the addresses of the alias, as the client's machine resolves it."""
        zones = self._find_client().kernel.zones.values()
        return {a for z in zones if ALIAS in z.records for a in z.records[ALIAS].addresses}

    def _find_client(self) -> Worker:
        return next(
            worker
            for worker in self.cluster.workers
            if any(item.spec.name == "client" for item in worker.host.assignments())
        )

    def _list_problems(self) -> Iterator[str]:
        running = [item for worker in self.cluster.workers for item in worker.host.assignments()]
        if self.needs_writer and not any(item.spec.task.run.mounts for item in running):
            yield "the volume was given up before its next writer could run"
        if self.may_pause:
            if len({item.spec.name for item in running if item.spec.ports}) > 1:
                yield "a stop-first successor overlaps its predecessor"
            return
        live = {attachment.address for item in running for attachment in item.task.attachments}
        for worker in self.cluster.workers:
            backends = {b for p in worker.kernel.plan.ports for b in p.backends}
            if not backends or not backends <= live:
                yield f"a request to port {PORT} on {worker.name} is lost"
        vips = {
            address: ends for (_, address), ends in self._find_client().kernel.plan.vips.items()
        }
        for address in sorted(self.cached | self.resolve()) or ("",):
            if not vips.get(address) or not set(vips[address]) <= live:
                yield f"a request to {ALIAS} ({address}) is lost"


async def handovers(world: World) -> None:
    """Hand over in the ways that each need one of the safeguards."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        for worker in cluster.workers:
            worker.engines = (DOCKER,)
        shop = _Shop(cluster, await start_cluster(cluster))
        await shop.submit(_spec("web", mounts=(DATA,)))
        await shop.client.stacks.wait("shop", timeout_s=DEPLOYED_S)
        await asyncio.sleep(2.0)
        await _keep_the_volume(shop)
        await _rename(shop)
        await _add_proxy(shop)
        shop.may_pause = True
        await shop.submit(_stop_first(_spec("last")))
        await shop.watch()


async def _keep_the_volume(shop: _Shop) -> None:
    """Move the volume to a service that cannot be prepared, and then drop it."""
    shop.needs_writer = True
    await shop.submit(_spec("web"), _spec("db", Bad.IMAGE, is_public=False, mounts=(DATA,)))
    await shop.watch(UpdateState.ROLLBACK_COMPLETED)
    shop.needs_writer = False
    await shop.submit(_spec("web"))
    await shop.client.stacks.wait("shop", timeout_s=DEPLOYED_S)
    await asyncio.sleep(2.0)


async def _rename(shop: _Shop) -> None:
    shop.cached = shop.resolve()
    await shop.submit(_stop_first(_spec("typo", Bad.IMAGE)))
    await shop.watch(UpdateState.ROLLBACK_COMPLETED)
    await shop.submit(_spec("site"))
    leader = next(name for name, node in shop.cluster.managers.items() if node.leader.is_leader)
    shop.cluster.world.nodes[leader].crash()
    shop.cluster.boot()
    await shop.watch()
    shop.cached = set()


async def _add_proxy(shop: _Shop) -> None:
    order = (Dependency(service="proxy", on="site", condition=Condition.HEALTHY),)
    await shop.submit(_spec("site", is_public=False), _spec("proxy"), order=order)
    await shop.watch()
    await shop.submit(_spec("proxy"))
    await shop.watch()
