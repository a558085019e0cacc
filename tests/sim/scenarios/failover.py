"""The failover estimate of a random cluster is compared with the loss of a node, and of another.

A service is up while a machine that was not lost runs it with its whole group, its dependencies are
up, and most storage nodes are left if it has a shared volume. This does not use the managers' view.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from random import Random

from skep.client import Cluster
from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.groups import owner_of
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.failover import OutageCause, OutageRecovery, PredictedOutage
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Availability, NodeRole
from skep.domain.rows.objects import Service
from skep.domain.rows.pool import (
    POOL_ID,
    REPORT_ATTRIBUTE,
    Brick,
    StoragePool,
    StorageReport,
    format_report,
)
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import (
    AffinityNode,
    AffinityRule,
    Resources,
    RestartCondition,
    ServiceMode,
    ServiceSpec,
    StackSpec,
)
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.manager.workloads.resources.core.status import service_view
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.groups import build_member
from tests.sim.cluster.lifecycle import cut_power, read_tables, write
from tests.sim.cluster.machine import GIB, Worker
from tests.sim.cluster.volumes import DATA
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster

NOT_SAFE = "was called safe, but went down"
NOT_RECOVERED = "was predicted to recover, but was down"
NOT_DOWN = "was predicted to be down, but was up"

STACKS = 7
SETTLE_S = 12.0
# Longer than any automatic recovery here.
OBSERVED_S = 40.0
SAMPLE_S = 0.25
# A task takes this long to start and pass its health check, and its dependent as long again.
START_S = 4.0
# The last heartbeat can precede the loss, and an election can be quick.
EARLY_S = 6.0


async def failover(world: World) -> None:
    """Take the estimate, lose a node, and compare. Repeat that if there still is a quorum."""
    with errors_are_problems(world):
        site = _Site(world)
        client = await site.start()
        await site.deploy(client)
        for _ in range(2):
            estimate = (await client.status()).failover
            assert estimate is not None
            assert not estimate.unknown_nodes
            victim = site.rng.choice([w for w in site.cluster.workers if w not in site.lost])
            rows = [row for row in estimate.outages if row.node == victim.name]
            assert bool(rows) is (victim.name not in estimate.safe_nodes)
            await site.compare(victim, {service: row for row in rows for service in row.services})
            if site.cluster.leader() is None:
                return


class _Site:
    def __init__(self, world: World) -> None:
        self.rng = rng = world.rng("failover")
        managers = rng.choice((1, 3, 3))
        self.cluster = SimCluster(
            world, managers=managers, workers=rng.randint(3, 4), has_storage=True
        )
        self.lost: list[Worker] = []
        self._world = world
        self._managers = self.cluster.workers[:managers]
        self._bricks = rng.sample(self.cluster.workers, rng.choice((1, 3)))
        self._dependencies: dict[str, str] = {}
        self._specs: dict[str, ServiceSpec] = {}

    async def start(self) -> Cluster:
        cluster, rng = self.cluster, self.rng
        cluster.keeps_storage = True
        for number, worker in enumerate(self._managers, start=1):
            worker.node_id, worker.role = NodeId(f"m{number}"), NodeRole.MANAGER
            identity = self._world.network.identity(worker.name)
            identity.identity = replace(identity.identity, name=worker.node_id)
            # The checkers take a worker's name for its node ID.
            worker.name = worker.node_id
        for worker in cluster.workers:
            worker.volumes.connect_storage()
            worker.attributes = ((REPORT_ATTRIBUTE, format_report(StorageReport(applied=1))),)
        client = await start_cluster(cluster)
        bricks = tuple(Brick(node_id=w.node_id, address=w.address) for w in self._bricks)
        await write(
            cluster, lambda tx: tx.create(StoragePool(id=POOL_ID, bricks=bricks, applied=1))
        )
        for worker in cluster.workers:
            if rng.random() < 0.25:
                await client.nodes.update(worker.node_id, node_timeout_s=25)
        return client

    async def deploy(self, client: Cluster) -> None:
        """Deploy random stacks, and keep those that fit."""
        hosts = [worker.name for worker in self.cluster.workers]
        reserves, is_crowded = self.rng.random() < 0.5, self.rng.random() < 0.25
        stacks = [
            _draw_filler(self.rng, f"s{n}")
            if is_crowded
            else _draw_stack(self.rng, f"s{n}", hosts, reserves)
            for n in range(STACKS)
        ]
        for stack in stacks:
            await client.stacks.deploy(stack, resolve_image=ResolveImage.NEVER)
        await asyncio.sleep(SETTLE_S)
        tables = read_tables(self.cluster)
        for stack in stacks:
            rows = [tables.named(Service, spec.name) for spec in stack.services]
            if all(row and service_view(tables, row).is_converged for row in rows):
                self._specs |= {spec.name: spec for spec in stack.services}
                self._dependencies |= {row.service: row.on for row in stack.dependencies}
            else:
                await client.stacks.remove(stack.name)
        if self.rng.random() < 0.25:
            paused = self.rng.choice(self.cluster.workers)
            await client.nodes.update(paused.node_id, availability=Availability.PAUSE)
        await asyncio.sleep(SETTLE_S / 2)

    def _list_up(self) -> set[str]:
        running = {
            assignment.spec.name
            for worker in self.cluster.workers
            if worker not in self.lost
            for assignment in worker.host.assignments()
        }
        if 2 * sum(brick not in self.lost for brick in self._bricks) <= len(self._bricks):
            running -= {name for name, spec in self._specs.items() if _has_shared_volume(spec)}
        for name, spec in self._specs.items():
            if (owner := owner_of(spec)) and not {name, owner} <= running:
                running -= {name, owner}
        return {n for n in self._specs.keys() & running if self._dependencies.get(n, n) in running}

    def _lose(self, victim: Worker) -> None:
        self.lost.append(victim)
        is_power_lost = self.rng.random() < 0.5
        self._world.trace.fault("power" if is_power_lost else "cut", victim.name)
        self.cluster.isolate(victim.agent.machine)
        if is_power_lost:
            cut_power(victim)
        if victim in self._managers:
            self.cluster.isolate(victim.node_id)
            self._world.nodes[victim.node_id].crash(is_power_lost=True)

    async def compare(self, victim: Worker, predicted: dict[str, PredictedOutage]) -> None:
        """Lose a node, and raise Violation if a service does not behave as predicted."""
        names, started_at = sorted(self._list_up()), self._world.now()
        elsewhere = {
            row.task.service_name
            for row in self.cluster.list_running()
            if row.machine != victim.name
        }
        self._lose(victim)
        down_until_s: dict[str, float] = {}
        while (elapsed_s := self._world.now() - started_at) < OBSERVED_S:
            down_until_s |= dict.fromkeys(set(names) - self._list_up(), elapsed_s)
            await asyncio.sleep(SAMPLE_S)
        for name in names:
            outage, until_s = predicted.get(name), down_until_s.get(name)
            self._world.trace.note("failover", f"{name} was down until {until_s}: {outage}")
            if problem := _judge(outage, until_s, is_alone=name not in elsewhere):
                raise Violation(f"{name} {problem} (until {until_s} s) without {victim.name}")


def _judge(outage: PredictedOutage | None, down_until_s: float | None, *, is_alone: bool) -> str:
    if outage is None:
        return "" if down_until_s is None else NOT_SAFE
    until_s, predicted_s = down_until_s or 0.0, outage.downtime_ns / SECOND_NS
    if outage.recovery is OutageRecovery.MANUAL and until_s < OBSERVED_S - 2 * SAMPLE_S:
        return NOT_DOWN
    if outage.recovery is not OutageRecovery.AUTOMATIC:
        return ""
    if until_s > predicted_s + START_S:
        return NOT_RECOVERED
    # A replica on another node is not counted on if it may be fenced during an election.
    is_exact = is_alone and outage.cause in (OutageCause.FENCING, OutageCause.NO_OTHER_REPLICA)
    return NOT_DOWN if is_exact and until_s < predicted_s - EARLY_S else ""


def _has_shared_volume(spec: ServiceSpec) -> bool:
    return any(mount.driver == SHARED for mount in spec.task.run.mounts)


def _draw_filler(rng: Random, stack: str) -> StackSpec:
    """Return a service that differs from the others only in its reservation."""
    reservations = Resources(cpu_nano=rng.choice((1, 1, 2)) * 10**9)
    spec = with_value(build_member(f"{stack}_a"), "task.reservations", reservations)
    return StackSpec(name=stack, services=(spec,))


def _draw_stack(rng: Random, stack: str, hosts: list[str], reserves: bool) -> StackSpec:
    """Return one service, or two that are related."""
    first, second = f"{stack}_a", f"{stack}_b"
    relation = rng.choice(("", "", "", "group", "depends", "same", "different"))
    members = [build_member(first)]
    if relation:
        members.append(build_member(second, network=first if relation == "group" else ""))
    specs = []
    for spec in members:
        for path, value in _draw_settings(rng, spec.name, hosts, relation == "group", reserves):
            spec = with_value(spec, path, value)
        specs.append(spec)
    if relation in ("group", "same"):
        # Contradictory constraints are rejected.
        specs[0] = with_value(specs[0], "task.placement.constraints", ())
    if relation in ("same", "different"):
        rule = AffinityRule(service=first, node=AffinityNode(relation))
        specs[1] = with_value(specs[1], "task.placement.affinity", (rule,))
    elif not relation and not specs[0].task.run.mounts and rng.random() < 0.3:
        specs[0] = replace(specs[0], mode=ServiceMode.GLOBAL, replicas=1)
    dependencies = (Dependency(service=second, on=first),) if relation == "depends" else ()
    return StackSpec(name=stack, services=tuple(specs), dependencies=dependencies)


def _draw_settings(
    rng: Random, name: str, hosts: list[str], is_member: bool, reserves: bool
) -> Iterator[tuple[str, object]]:
    storage = rng.choice(("", "", "", "", "local", "bind", SHARED, SHARED))
    if storage:
        kind, source = (MountKind.BIND, f"/srv/{name}") if storage == "bind" else (None, name)
        driver = SHARED if storage == SHARED else ""
        mount = Mount(kind=kind or MountKind.VOLUME, source=source, target=DATA, driver=driver)
        yield "task.run.mounts", (mount,)
    elif not is_member:
        yield "replicas", rng.choice((1, 1, 2, 3))
    if storage == SHARED or rng.random() < 0.25:
        yield "task.stop_after_disconnect_ns", rng.choice((5, 15, 20)) * SECOND_NS
    if rng.random() < 0.25:
        operator = rng.choice(("==", "!=", "!="))
        yield "task.placement.constraints", (f"node.hostname {operator} {rng.choice(hosts)}",)
    if rng.random() < 0.2 and not is_member:
        yield "task.restart.condition", RestartCondition.NONE
    if reserves:
        cpu_nano, memory_bytes = int(rng.choice((0.3, 1, 2)) * 1e9), rng.choice((0, 0, 1, 3)) * GIB
        yield "task.reservations", Resources(cpu_nano=cpu_nano, memory_bytes=memory_bytes or None)
