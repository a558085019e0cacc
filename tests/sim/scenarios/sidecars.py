"""Two slow servers without checks share the network and the published ports of a third service.

Connections may reach an instance only while both servers listen, and no member may be signaled
while a connection can reach it or a request is in flight.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from skep.client import Cluster
from skep.domain.base import SECOND_NS, TaskId
from skep.domain.messages.session import Assignment
from skep.domain.rows.objects import Task
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    DOCKER,
    NetworkSpec,
    NetworkUse,
    Port,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.plane import targets
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster

OWNER = "s_vpn"
PORTS = {"s_app": 80, "s_api": 90}
LISTEN_S = {"s_app": 3.0, "s_api": 1.0, "s_web": 0.5, "s_log": 0.0}
REQUEST_S, POLL_S = 1.0, 0.2
# Shorter than the wait for a port that nothing listens on.
DEPLOY_S = 28.0


def _build_spec(name: str, release: int, replicas: int) -> ServiceSpec:
    is_dependent = name not in (OWNER, "s_web")
    container = ContainerSpec(network_mode=f"service:{OWNER}" if is_dependent else "")
    ports = tuple(Port(target=port, published=port) for port in PORTS.values())
    return ServiceSpec(
        name=name,
        replicas=replicas,
        ports=ports if name == OWNER else (),
        task=TaskSpec(
            engine=DOCKER,
            run=RunSpec(image=f"{name}:{release}", container=container),
            networks=() if is_dependent else (NetworkUse(network="net"),),
        ),
        update=UpdatePolicy(monitor_ns=SECOND_NS),
    )


class _Site:
    """The scripted servers and requests, and the checks of what clients can reach."""

    def __init__(self, cluster: SimCluster, client: Cluster) -> None:
        self.cluster, self.client, self.world = cluster, client, cluster.world
        self.releases = dict.fromkeys((OWNER, "s_web", *PORTS), 1)
        self.replicas = 2
        self.is_guarded = False
        self.expects_service = False
        self._routed_at: dict[TaskId, float] = {}
        for worker in cluster.workers:
            worker.host.listen_delay_s = lambda item: LISTEN_S.get(item.spec.name, math.inf)
            worker.host.serves_port = lambda item, port: PORTS.get(item.spec.name) == port
            worker.host.on_signal = self._guard(worker.host.on_signal)
            worker.kernel.is_busy = self._has_request

    def _list_routed(self) -> set[TaskId]:
        planes = [worker.plane for worker in self.cluster.workers]
        routed = targets(item for plane in planes for item in (*plane.listeners, *plane.before))
        self._routed_at |= dict.fromkeys(routed, self.world.now())
        return routed

    def _has_request(self, task_id: TaskId) -> bool:
        """The only request to an instance arrives at the last possible moment."""
        is_withdrawn = task_id not in self._list_routed()
        return is_withdrawn and self.world.now() < self._routed_at.get(task_id, 0.0) + REQUEST_S

    def _guard(self, on_signal: Callable[[Assignment], None]) -> Callable[[Assignment], None]:
        def check(assignment: Assignment) -> None:
            task = assignment.task
            for owner_id in task.owner_task_ids if self.is_guarded else ():
                if owner_id in self._list_routed():
                    self.world.problem(f"violation: {task.name} is signaled while its owner serves")
                elif self._has_request(owner_id):
                    self.world.problem(f"violation: {task.name} is signaled during a request")
            on_signal(assignment)

        return check

    def _check_routes(self) -> None:
        routed = self._list_routed()
        if self.expects_service and not routed:
            self.world.problem("violation: the published ports lead to no instance")
        for worker in self.cluster.workers:
            callers = (item for item in worker.host.assignments() if item.spec.name == "s_web")
            if any(worker.host.responds(item.task.id) for item in callers):
                self._check_name(worker)
        for host in (worker.host for worker in self.cluster.workers if self.is_guarded):
            for task_id in routed & host.running():
                if len(host.list_open_ports(task_id, PORTS.values())) < len(PORTS):
                    self.world.problem("violation: traffic reaches an instance before its servers")

    def _check_name(self, worker: Worker) -> None:
        """Verify that `s_web` could call the owner, although the dependents wait for `s_web`."""
        leader = self.cluster.leader()
        tasks = () if leader is None else leader.store.tables.all(Task)
        owners = {a.address for t in tasks if t.service_name == OWNER for a in t.attachments}
        if not any(owners.intersection(backends) for backends in worker.kernel.plan.vips.values()):
            self.world.problem("violation: the owner is unreachable before its dependents run")

    async def deploy(self, *changed: str) -> None:
        for name in changed:
            self.releases[name] = self.releases.get(name, 0) + 1
        specs = (_build_spec(*item, self.replicas) for item in self.releases.items())
        order = (
            Dependency(service=service, on=on, condition=Condition.HEALTHY)
            for service, on in (("s_web", OWNER), ("s_app", "s_web"), ("s_api", "s_web"))
        )
        await self.client.stacks.deploy(
            StackSpec(name="s", services=tuple(specs), dependencies=tuple(order))
        )
        deadline = self.world.now() + DEPLOY_S
        waiting = asyncio.ensure_future(self.client.stacks.wait("s", timeout_s=2 * DEPLOY_S))
        while not waiting.done():
            self._check_routes()
            if self.world.now() > deadline:
                self.world.problem("violation: the members of a group wait for each other")
            await asyncio.sleep(POLL_S)
        waiting.result()
        if any(view.not_listening for view in await self.client.services.list()):
            self.world.problem("violation: a warning about ports that a dependent listens on")


async def sidecars(world: World) -> None:
    """Deploy a group, update each kind of member, and then add and update a sidecar."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        for worker in cluster.workers:
            worker.engines = (DOCKER,)
        site = _Site(cluster, await start_cluster(cluster))
        await site.client.networks.create(NetworkSpec(name="net"))
        await site.deploy()
        # The first tasks find out which ports are used.
        await asyncio.sleep(max(LISTEN_S.values()))
        cluster.workers[0].plane_behavior.mean_apply_s = 0.3
        site.is_guarded = site.expects_service = True
        await site.deploy("s_app")
        await site.deploy(OWNER, "s_api")
        cluster.workers[0].plane_behavior.mean_apply_s = 0.005
        await site.deploy("s_log")
        site.is_guarded, site.replicas = False, 1
        await site.deploy()
        await site.deploy("s_log")
