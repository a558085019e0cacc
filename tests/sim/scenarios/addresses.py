"""Stable addresses of numbered slots.

`pinned` has a local volume per slot, so each slot must start with the same addresses every time.
`movable` may run anywhere, and its slots may change their addresses only after losing a node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

from skep.client import Cluster
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Attachment
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import (
    DOCKER,
    NetworkSpec,
    NetworkUse,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.returning_nodes import all_converged
from tests.sim.scenarios.updates import start_cluster

REPLICAS = 2
STORM_STEPS = 12
# Long enough for the managers to mark a node down and to replace its tasks.
OUTAGE_S = 10.0
# Tasks that were killed several times in a row take a while to count as stable.
CONVERGED_S = 240.0

Addresses = tuple[str, tuple[Attachment, ...]]
OnStart = Callable[[Assignment, Mapping[str, bytes]], None]


class _Members:
    """Replaces the tasks of both services in various ways, and checks every task start."""

    def __init__(self, cluster: SimCluster, client: Cluster) -> None:
        self.cluster = cluster
        self.client = client
        self._rng = cluster.world.rng("members")
        self._releases = 0
        self._addresses: dict[str, Addresses] = {}
        self._may_move = False
        for worker in cluster.workers:
            worker.host.on_start = partial(self._started, worker, worker.host.on_start)

    def _started(
        self, worker: Worker, on_start: OnStart, assignment: Assignment, files: Mapping[str, bytes]
    ) -> None:
        on_start(assignment, files)
        task, problem = assignment.task, self.cluster.world.problem
        attached = worker.kernel.attached[task.id].attachments
        if attached != task.attachments:
            problem(f"violation: {task.name} was prepared with other addresses than {attached}")
        for process in self.cluster.list_running():
            other = process.task
            if other.address == task.address or set(other.attachments) & set(attached):
                problem(f"violation: {task.name} shares an address with running task {other.id}")
        addresses = task.address, attached
        previous = self._addresses.get(task.name, addresses)
        if previous != addresses and not (self._may_move and task.service_name == "movable"):
            problem(f"violation: {task.name} changed its addresses from {previous} to {addresses}")
        self._addresses[task.name] = addresses

    async def settle(self) -> None:
        await asyncio.sleep(1.0)
        is_converged = partial(all_converged, self.cluster)
        await self.cluster.world.eventually("all converge", is_converged, within_s=CONVERGED_S)
        self._may_move = False

    async def update(self) -> None:
        self._releases += 1
        for name in ("pinned", "movable"):
            release = partial(with_release, name=str(self._releases), bad=Bad.STOP)
            await self.client.services.change(name, release)

    async def update_with_agent_restarts(self) -> None:
        """Restart agents while their tasks wait for their addresses or are prepared again."""
        await self.update()
        for _ in range(6):
            await asyncio.sleep(self._rng.uniform(0.2, 1.0))
            agent = self._rng.choice(self.cluster.workers).agent
            agent.crash()
            agent.boot()

    async def kill_all(self) -> None:
        for worker in self.cluster.workers:
            for task_id in sorted(worker.host.running()):
                worker.host.crash(task_id)

    async def drain(self) -> None:
        name = self._pick().name
        # A service's last available task keeps serving until its successor does.
        nodes = {p.task.node_id for p in self.cluster.list_running() if "movable" in p.task.name}
        self._may_move = len(nodes) == 1 or not all_converged(self.cluster)
        await self.client.nodes.update(name, availability=Availability.DRAIN)
        await asyncio.sleep(4.0)
        await self.client.nodes.update(name, availability=Availability.ACTIVE)

    async def reboot(self) -> None:
        self._may_move, worker = True, self._pick()
        lifecycle.cut_power(worker)
        await asyncio.sleep(OUTAGE_S)
        worker.agent.boot()
        worker.proxy.boot()

    async def isolate(self) -> None:
        """Cut off a machine, whose tasks keep running."""
        self._may_move = True
        self.cluster.isolate(self._pick().name)
        await asyncio.sleep(OUTAGE_S)
        self.cluster.world.network.heal_all()

    async def update_while_isolated(self) -> None:
        """Let a machine return with tasks that were told to stop, and receive their successors.

        It loses contact again before the old tasks have exited.
        """
        self._may_move, worker = True, self._pick()
        self.cluster.isolate(worker.name)
        await asyncio.sleep(OUTAGE_S)
        await self.update()
        await asyncio.sleep(1.0)
        self.cluster.world.network.heal_all()
        for _ in range(100):
            await asyncio.sleep(0.1)
            if worker.kernel.attached.keys() - worker.host.running():
                break
        self.cluster.isolate(worker.name)
        await asyncio.sleep(2.0)
        self.cluster.world.network.heal_all()

    def _pick(self) -> Worker:
        """Return a machine that runs tasks of both services, if there is one."""
        workers = self._rng.sample(self.cluster.workers, len(self.cluster.workers))
        return max(workers, key=lambda w: len({a.spec.name for a in w.host.assignments()}))


def _spec(name: str, *, is_pinned: bool) -> ServiceSpec:
    volume = Mount(kind=MountKind.VOLUME, source="data-{{.Task.Slot}}", target="/data")
    run = RunSpec(
        image=name,
        container=ContainerSpec(hostname=name + "-{{.Task.Slot}}"),
        mounts=(volume,) if is_pinned else (),
        stop_grace_ns=SECOND_NS,
        drain_timeout_ns=0,
    )
    networks = (NetworkUse(network="net"),)
    task = TaskSpec(run=run, engine=DOCKER, networks=networks, restart=RestartPolicy(delay_ns=0))
    spec = ServiceSpec(name=name, task=task, update=UpdatePolicy(monitor_ns=0))
    return replace(spec, replicas=REPLICAS)


async def _start(world: World) -> _Members:
    cluster = SimCluster(world)
    for worker in cluster.workers:
        worker.engines = (DOCKER,)
    members = _Members(cluster, await start_cluster(cluster))
    await members.client.networks.create(NetworkSpec(name="net", subnet="10.9.0.0/27"))
    await members.client.services.create(_spec("pinned", is_pinned=True))
    await members.client.services.create(_spec("movable", is_pinned=False))
    await members.settle()
    return members


_STEPS = (
    _Members.update,
    _Members.update_while_isolated,
    _Members.kill_all,
    _Members.drain,
)
_STORM_ONLY_STEPS = (_Members.reboot, _Members.isolate, _Members.update_with_agent_restarts)


async def stable_addresses(world: World) -> None:
    """Replace the tasks in the ways that each need one of the safeguards."""
    with errors_are_problems(world):
        members = await _start(world)
        for step in _STEPS:
            await step(members)
            await members.settle()


async def address_storm(world: World) -> None:
    """Replace the tasks in random ways, often before the previous replacement has finished."""
    with errors_are_problems(world):
        members, rng = await _start(world), world.rng("steps")
        for _ in range(STORM_STEPS):
            await rng.choice((*_STEPS, *_STORM_ONLY_STEPS))(members)
            await (members.settle() if rng.random() < 0.5 else asyncio.sleep(rng.random()))
        await members.settle()
