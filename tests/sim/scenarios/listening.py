"""Tasks without a check listen late, never, or only for a while.

No task may be stopped before its successor listens, and a service that does not use its port may
delay each release only once.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from skep.client import Cluster
from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.endpoints import is_serving
from skep.domain.messages.session import Assignment
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    FailureAction,
    HttpRoute,
    Port,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

LISTEN_S, DEADLINE_S = 4.0, 12
# The wait for a task that does not have to listen.
WAIT_S = DEADLINE_S / 2
SPEC = ServiceSpec(
    name="web",
    replicas=3,
    task=TaskSpec(run=RunSpec(command=("serve",))),
    ports=(Port(target=80, published=80), Port(target=443, published=443)),
    update=UpdatePolicy(
        monitor_ns=SECOND_NS,
        healthy_deadline_ns=DEADLINE_S * SECOND_NS,
        order=UpdateOrder.START_FIRST,
        failure_action=FailureAction.ROLLBACK,
    ),
)


def _serves_port(assignment: Assignment, port: int) -> bool:
    return port == 80 or assignment.spec.task.run.image != "no-tls"


class _Site:
    """The scripted listeners of the service's processes, and the managers' view of them."""

    def __init__(self, cluster: SimCluster, client: Cluster) -> None:
        self.cluster, self.client, self.world = cluster, client, cluster.world
        self.delay_s = LISTEN_S
        self.is_guarded = True
        for worker in cluster.workers:
            worker.host.listen_delay_s = lambda _: self.delay_s
            worker.host.serves_port = _serves_port
            worker.host.on_signal = self._guard(worker.host.on_signal)

    def _guard(self, on_signal: Callable[[Assignment], None]) -> Callable[[Assignment], None]:
        def check(assignment: Assignment) -> None:
            if (
                self.is_guarded
                and len(self.list_listeners() - {assignment.task.id}) < SPEC.replicas
            ):
                self.world.problem("violation: a task was stopped before its successor listened")
            on_signal(assignment)

        return check

    def list_listeners(self) -> set[TaskId]:
        hosts = (worker.host for worker in self.cluster.workers)
        processes = ((id_, host.find(id_)) for host in hosts for id_ in host.running())
        return {
            id_
            for id_, found in processes
            if found and found.is_listening and _serves_port(found.assignment, 443)
        }

    def get_service(self) -> Service | None:
        leader = self.cluster.leader()
        return None if leader is None else leader.store.tables.named(Service, SPEC.name)

    def list_serving(self) -> set[TaskId]:
        leader = self.cluster.leader()
        return {t.id for t in leader.store.tables.all(Task) if is_serving(t)} if leader else set()

    async def release(
        self, run: RunSpec, outcome: UpdateState, within_s: float = 60.0, spec: ServiceSpec = SPEC
    ) -> None:
        await self.client.services.update(SPEC.name, replace(spec, task=TaskSpec(run=run)))

        def has_ended() -> bool:
            service = self.get_service()
            return bool(service and service.update and service.update.state is outcome)

        await self.world.eventually(f"the release is {outcome.value}", has_ended, within_s=within_s)


async def listening(world: World) -> None:
    """Update and drain slow listeners and tasks that never listen, and close a listener."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        site = _Site(cluster, await start_cluster(cluster))
        await site.client.services.create(SPEC)
        await wait_for_services(cluster)
        await site.release(replace(SPEC.task.run, image="slow"), UpdateState.COMPLETED)
        await site.release(replace(SPEC.task.run, image="no-tls"), UpdateState.ROLLBACK_COMPLETED)
        site.delay_s = math.inf
        await site.release(RunSpec(command=("serve", "--local")), UpdateState.ROLLBACK_COMPLETED)
        await _drain(site)
        await _close_listener(site)
        site.is_guarded, site.delay_s = False, math.inf
        await site.release(
            RunSpec(command=("idle",)), UpdateState.COMPLETED, spec=replace(SPEC, ports=())
        )
        # A task that is still draining would delay the release that is timed.
        await wait_for_services(cluster)
        await site.release(RunSpec(command=("work",)), UpdateState.COMPLETED, 2.5 * WAIT_S)
        (view,) = await site.client.services.list()
        if view.not_listening != SPEC.replicas:
            world.problem("violation: the status hides tasks that do not listen")
        routed = replace(SPEC, routes=(HttpRoute(host="web.test"),))
        await site.release(RunSpec(command=("route",)), UpdateState.ROLLBACK_COMPLETED, spec=routed)


async def _drain(site: _Site) -> None:
    """Drain a node while new tasks never listen, and then let them."""
    before = site.list_listeners()
    worker = next(worker for worker in site.cluster.workers if worker.host.running() & before)
    await site.client.nodes.update(worker.name, availability=Availability.DRAIN)
    await asyncio.sleep(DEADLINE_S + WAIT_S)
    if site.list_serving() != before:
        site.world.problem("violation: a drain gave up a task for one that never listened")
    site.delay_s = LISTEN_S
    await site.world.eventually(
        "the node is drained", lambda: not worker.host.running(), within_s=60.0
    )


async def _close_listener(site: _Site) -> None:
    task_id = min(site.list_listeners())
    worker = next(worker for worker in site.cluster.workers if task_id in worker.host.running())
    for is_listening in (False, True):
        worker.agent.crash()
        worker.agent.boot()
        worker.host.set_listening(task_id, is_listening)
        await site.world.eventually(
            "traffic follows the listeners",
            lambda: site.list_serving() == site.list_listeners(),
            within_s=15.0,
        )
