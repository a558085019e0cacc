"""Asymmetric partitions of the data path, while every worker stays connected to the managers.

Traffic must avoid the failed paths and return to them, without any task being stopped or losing its
name. A netproxy that is paused or restarting must not look unreachable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from skep.client import Cluster
from skep.client.router_spec import Router, router_spec
from skep.domain.base import replace
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Task
from skep.domain.spec.service import (
    PROCESS,
    EndpointMode,
    NetworkSpec,
    NetworkUse,
    Port,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from skep.netproxy.network.core.names import lookup
from skep.netproxy.paths.core.tracker import NEW_PEER_GRACE_S
from skep.netproxy.readiness.core import Readiness
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.overlay import Overlay
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.attachments import wait_for_networks
from tests.sim.scenarios.updates import start_cluster, wait_for_services

WITHIN_S, LOSS_WITHIN_S = 10.0, 60.0
POLL_S = 0.05
UNREADY_WITHIN_S = 6.0
TASK = TaskSpec(run=RunSpec(command=("web",)), networks=(NetworkUse(network="net"),))
WEB = ServiceSpec(name="web", mode=ServiceMode.GLOBAL, task=TASK, ports=(Port(target=80),))


class _Run:
    """The state of one run."""

    def __init__(self, cluster: SimCluster, client: Cluster, overlay: Overlay) -> None:
        self.cluster = cluster
        self.client = client
        self.overlay = overlay
        self.world = cluster.world
        self.names = {worker.name for worker in cluster.workers}
        self.tasks = self.list_rows()[1]

    def list_rows(self) -> tuple[list[Node], list[Task]]:
        tables = self.cluster.up_managers()[0].store.tables
        return list(tables.all(Node)), list(tables.all(Task))

    def find_nodes(self, service: str, addresses: Iterable[str]) -> set[str]:
        """Return the nodes of a service's tasks that have one of the addresses."""
        used = set(addresses)
        return {
            str(task.node_id)
            for task in self.tasks
            if task.service_name == service and any(a.address in used for a in task.attachments)
        }

    def resolve(self, worker: Worker, name: str) -> tuple[str, ...]:
        match = lookup(worker.kernel.zones, worker.kernel.zones, name)
        return () if match is None else match[1].addresses

    def is_routed(self, worker: Worker, expected: set[str]) -> bool:
        """Return whether every kind of load balancing on a machine uses exactly these nodes."""
        plan = worker.kernel.plan
        routes = (
            self.find_nodes("web", (a for backends in plan.vips.values() for a in backends)),
            self.find_nodes("web", (a for port in plan.ports for a in port.backends)),
            self.find_nodes("direct", self.resolve(worker, "direct")),
        )
        return all(nodes == expected for nodes in routes)

    def is_rerouted(self) -> bool:
        failed = self.overlay.blocked | self.overlay.narrow | self.overlay.loss.keys()
        return all(
            self.is_routed(
                w, {n for n in self.names if failed.isdisjoint({(w.name, n), (n, w.name)})}
            )
            for w in self.cluster.workers
        )

    def check_identities(self) -> None:
        """Check that all tasks keep their names, and that every virtual IP has a task."""
        for worker in self.cluster.workers:
            for task in self.tasks:
                own = self.resolve(worker, task.name)
                members = self.resolve(worker, f"members.{task.service_name}")
                if not own or not set(own) <= set(members):
                    raise Violation(f"{task.name} has lost a name on {worker.name}")
            if not all(worker.kernel.plan.vips.values()):
                raise Violation(f"a virtual IP has no task on {worker.name}")

    async def hold(self, what: str, is_true: Callable[[], bool], span_s: float) -> None:
        deadline = self.world.now() + span_s
        while self.world.now() < deadline:
            if not is_true():
                raise Violation(f"no longer true: {what}")
            await asyncio.sleep(POLL_S)

    async def expect(self, text: str, within_s: float = WITHIN_S) -> None:
        """Wait for the routes and the status to match the faults. "" expects no problem."""
        deadline = self.world.now() + within_s
        await self.world.eventually(
            "traffic follows the paths", self.is_rerouted, within_s=within_s
        )
        while True:
            problems = (await self.client.services.get("web")).path_problems
            if len(problems) == bool(text) and text in "".join(problems):
                break
            if self.world.now() > deadline:
                raise Violation(f"the status has {problems}, expected {text!r}")
            await asyncio.sleep(10 * POLL_S)
        self.check_identities()

    async def heal(self) -> None:
        self.overlay.blocked.clear()
        self.overlay.narrow.clear()
        await self.expect("")


async def _start(world: World) -> _Run:
    cluster, overlay = SimCluster(world), Overlay()
    for worker in cluster.workers:
        worker.overlay = overlay
    client = await start_cluster(cluster)
    await client.networks.create(NetworkSpec(name="net"))
    await client.services.create(WEB)
    direct = replace(WEB, name="direct", ports=(), endpoint_mode=EndpointMode.DNSRR)
    await client.services.create(direct)
    await client.services.create(ServiceSpec(name="single", task=TASK))
    await wait_for_networks(cluster)
    return _Run(cluster, client, overlay)


async def lossy_paths(world: World) -> None:
    """Make a worker's paths slow, then briefly silent, and then lossy."""
    with errors_are_problems(world):
        run = await _start(world)
        victim, peer = world.rng("paths").sample(run.cluster.workers, 2)
        links = [
            link
            for name in sorted(run.names - {victim.name})
            for link in ((name, victim.name), (victim.name, name))
        ]
        run.overlay.delays_s = dict.fromkeys(links, 0.3)
        await asyncio.sleep(NEW_PEER_GRACE_S)
        run.overlay.blocked = set(links)
        await asyncio.sleep(1.2)
        run.overlay.blocked = set()
        await run.hold("slow paths get traffic", run.is_rerouted, WITHIN_S)
        run.overlay.loss = dict.fromkeys(links, 0.25)
        await run.expect(f"round trips are lost between {victim.name} and", LOSS_WITHIN_S)
        await asyncio.sleep(WITHIN_S)
        peer.proxy.crash()
        peer.proxy.boot()
        await run.hold("lossy paths stay avoided", run.is_rerouted, WITHIN_S)
        faults = [next(n.path_faults for n in run.list_rows()[0] if n.name == victim.name)]

        def is_steady() -> bool:
            node = next(node for node in run.list_rows()[0] if node.name == victim.name)
            if node.path_faults != faults[-1]:
                faults.append(node.path_faults)
            return len(faults) <= 2 and not node.is_isolated and run.is_rerouted()

        await run.hold("lossy paths stay avoided, without writes", is_steady, 3 * WITHIN_S)
        run.overlay.loss = {}
        await run.expect("", LOSS_WITHIN_S)


async def asymmetric_partitions(world: World) -> None:
    """Block the overlay traffic of a worker in each direction, and check every reaction."""
    with errors_are_problems(world):
        run = await _start(world)
        cluster, overlay, starts = run.cluster, run.overlay, run.cluster.starts.copy()
        single = next(task for task in run.tasks if task.service_name == "single")
        victim = next(worker for worker in cluster.workers if worker.name == single.node_id)
        peers = [worker for worker in cluster.workers if worker is not victim]
        await _stall_netproxy(run, victim)
        await _isolate(run, victim, world.rng("paths").choice(peers))
        overlay.blocked = {(victim.name, peer.name) for peer in peers}
        await run.expect(f"blocked for packets from {victim.name}")
        await run.heal()
        overlay.narrow = {(peer.name, victim.name) for peer in peers}
        await run.expect(f"full-size packets are lost between {victim.name} and")
        await run.heal()
        await _block_without_managers(run, *world.rng("pair").sample(sorted(run.names), 2))
        if restarted := [name for name, count in starts.items() if cluster.starts[name] != count]:
            raise Violation(f"failed paths have replaced the tasks of {restarted}")


async def node_readiness(world: World) -> None:
    """Check every node's readiness during a drain, isolations and a loss of quorum."""
    with errors_are_problems(world):
        run = await _start(world)
        cluster, victim = run.cluster, world.rng("paths").choice(run.cluster.workers)
        peers = [worker for worker in cluster.workers if worker is not victim]
        links = {link for w in peers for link in ((w.name, victim.name), (victim.name, w.name))}

        async def expect(result: Readiness, why: str, within_s: float = UNREADY_WITHIN_S) -> None:
            def is_true() -> bool:
                if any(peer.find_readiness() is not Readiness.READY for peer in peers):
                    raise Violation(f"a working node is not ready {why}")
                return victim.find_readiness() is result

            await world.eventually(f"{result.name} {why}", is_true, within_s=within_s)
            await run.hold(f"{result.name} {why}", is_true, 2 * WITHIN_S)

        async def expect_everywhere(result: Readiness) -> None:
            await world.eventually(
                f"{result.name} on all nodes",
                lambda: all(worker.find_readiness() is result for worker in cluster.workers),
                within_s=UNREADY_WITHIN_S,
            )

        await expect(Readiness.READY, "at first")
        await run.client.nodes.update(victim.name, availability=Availability.DRAIN)
        await expect(Readiness.DRAINED, "after a drain")
        await run.client.nodes.update(victim.name, availability=Availability.ACTIVE)
        # No router serves in this simulation, and the nodes that it avoids need one too.
        router = Router(PROCESS, "traefik", constraints=(f"node.id=={victim.name}",))
        await run.client.services.create(router_spec(router, shares_machine=True))
        await expect_everywhere(Readiness.NO_ROUTER)
        await run.client.services.remove("ingress")
        await expect_everywhere(Readiness.READY)
        run.overlay.blocked = links
        await expect(Readiness.READY, "while it reaches the leader")
        run.overlay.blocked = set()
        await expect(Readiness.READY, "after a repair")
        run.overlay.blocked = links
        cluster.isolate(victim.name)
        await expect(Readiness.ISOLATED, "after its isolation")
        run.overlay.blocked = set()
        world.network.heal_all()
        await expect(Readiness.READY, "after its return")
        for name in world.rng("managers").sample(sorted(cluster.managers), 2):
            world.nodes[name].crash()
        await expect(Readiness.READY, "without a quorum")
        run.overlay.blocked = links
        await expect(Readiness.ISOLATED, "with only a leaderless manager")


async def _stall_netproxy(run: _Run, worker: Worker) -> None:
    nodes = run.list_rows()[0]
    for stop, resume in (
        (worker.proxy.pause, worker.proxy.resume),
        (worker.proxy.crash, worker.proxy.boot),
    ):
        for step in (stop, resume):
            step()
            await run.hold("all tasks get traffic", run.is_rerouted, NEW_PEER_GRACE_S)
    if run.list_rows()[0] != nodes:
        raise Violation("a node's row was written although no path has failed")


async def _isolate(run: _Run, victim: Worker, peer: Worker) -> None:
    run.overlay.blocked = {(name, victim.name) for name in run.names - {victim.name}}
    await run.expect(f"blocked for packets to {victim.name}")
    await run.client.services.create(ServiceSpec(name="new", task=TASK, replicas=len(run.names)))
    await run.client.services.create(replace(WEB, name="everywhere", ports=()))
    await wait_for_services(run.cluster)
    if any(task.node_id == victim.name for task in await run.client.tasks.list(service="new")):
        raise Violation(f"a new task was placed on the isolated node {victim.name}")
    peer.proxy.crash()
    peer.proxy.boot()
    await run.hold("failed paths are avoided after a restart", run.is_rerouted, WITHIN_S)
    await run.heal()


async def _block_without_managers(run: _Run, sender: str, receiver: str) -> None:
    managers = [run.world.nodes[name] for name in run.cluster.managers]
    for manager in managers:
        manager.crash()
    run.overlay.blocked = {(sender, receiver)}
    await run.world.eventually("traffic follows the paths", run.is_rerouted, within_s=WITHIN_S)
    for manager in managers:
        manager.boot()
    await wait_for_services(run.cluster)
    await asyncio.sleep(WITHIN_S)
    await run.expect("UDP port 4789 is probably blocked for packets")
    if any(node.is_isolated for node in run.list_rows()[0]):
        raise Violation("one failed path has isolated a node")
    await run.heal()
