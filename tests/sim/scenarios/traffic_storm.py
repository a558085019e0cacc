"""Canaries, autoscaling, scale to zero and rebalancing, all at once and with faults.

An operator releases, decides, rolls back and drains at random, while the load changes and nodes and
leaders fail. The cluster's checkers run throughout. Afterward, every service must run one revision
at the count that its load needs, wake on a connection, and be balanced.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter

from skep.client import ClientError, Cluster
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.operations import OperationKind
from skep.domain.spec.canary import CanaryPolicy
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import NetworkSpec, ServiceSpec, StackSpec
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.load import Load
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.cluster.routers import ROUTER, SimRouters
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios import canaries
from tests.sim.scenarios.autoscaling import ON_CPU, ON_QUEUE, QUEUE_URL, wait_for_counts
from tests.sim.scenarios.judged_canaries import WEB
from tests.sim.scenarios.rebalance import run_rebalance
from tests.sim.scenarios.sleep import SleepClients, sleeper
from tests.sim.scenarios.stacks import inject_random_outage
from tests.sim.scenarios.updates import start_cluster

ACTIONS = 36
SETTLED_S = 400.0
LONGEST_OUTAGE_S = 25.0
POLICIES = (*canaries.POLICIES, WEB.canary, CanaryPolicy())
UPDATE = replace(WEB.update, healthy_deadline_ns=40 * SECOND_NS)
SPECS = (
    replace(WEB, name="s_web", autoscale=ON_CPU, update=UPDATE),
    replace(canaries.SPEC, name="s_api", update=UPDATE),
    replace(sleeper("s_docs", 81, idle_s=6), update=UPDATE),
    ServiceSpec(name="s_mail", task=WEB.task, autoscale=ON_QUEUE, update=UPDATE),
)
STACK = StackSpec(
    name="s",
    services=SPECS,
    dependencies=(Dependency(service="s_web", on="s_api", condition=Condition.STARTED),),
)


async def traffic_storm(world: World) -> None:
    """Run random actions, then end the faults and verify the result."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        load = add_traffic(cluster)
        client = await start_cluster(cluster)
        operator, healed_at = TrafficOperator(cluster, client, load), 0.0
        await operator.deploy()
        for _ in range(ACTIONS):
            if world.now() > healed_at:
                healed_at = world.now() + LONGEST_OUTAGE_S
                inject_random_outage(world, cluster, operator.rng)
            await operator.act()
        operator.reset_load()
        await asyncio.sleep(max(healed_at - world.now(), 0.0))
        await operator.settle()
        for _ in range(2):
            moved = await run_rebalance(client)
        nodes = Counter(process.machine for process in cluster.list_running())
        if moved or max(nodes.values()) - min(nodes.values()) > 1:
            raise Violation(f"the nodes are not balanced: {nodes}, {moved} moved")
        await operator.verify()


def add_traffic(cluster: SimCluster) -> Load:
    """Add load and routers to a cluster that has not booted. Every third revision has errors."""
    load, routers = Load(cluster), SimRouters(cluster)
    load.cpus["s_web"], load.queues[QUEUE_URL] = 0.7, 0
    routers.error_ratio = lambda _, revision, __: 0.01 if revision % 3 else 1 / 3
    return load


class TrafficOperator:
    """Runs a stack with canaries, autoscaling and a service that scales to zero."""

    def __init__(self, cluster: SimCluster, client: Cluster, load: Load) -> None:
        self._cluster, self._client, self._load = cluster, client, load
        self.rng = cluster.world.rng("traffic storm")
        self._docs = SleepClients(cluster, "s_docs")

    async def deploy(self) -> None:
        """Deploy the router and the stack, and schedule rebalancing."""
        client = self._client
        await client.networks.create(NetworkSpec(name="front"))
        await client.services.create(ROUTER)
        await client.stacks.deploy(STACK)
        await client.stacks.wait(STACK.name, timeout_s=SETTLED_S)
        await client.operations.schedule(OperationKind.REBALANCE, interval_s=10)

    async def act(self) -> None:
        """Take one random action, and pause."""
        actions = (self._release, self._decide, self._change_load, self._drain, self._visit)
        with contextlib.suppress(ClientError):
            await self.rng.choice(actions)()
        await asyncio.sleep(self.rng.uniform(0.0, 6.0))

    def reset_load(self) -> None:
        """Return to the load that `settle` expects."""
        self._load.cpus["s_web"], self._load.queues[QUEUE_URL] = 0.7, 0

    async def settle(self) -> None:
        """Deploy a good release, promote it, and wait for the counts that the load needs."""
        client = self._client
        for worker in self._cluster.workers:
            await client.nodes.update(worker.name, availability=Availability.ACTIVE)
        specs = (replace(with_release(s, "last"), canary=POLICIES[1]) for s in SPECS)
        await client.stacks.deploy(replace(STACK, services=tuple(specs)))
        for _ in range(len(SPECS) + 1):
            await client.stacks.wait(STACK.name, timeout_s=SETTLED_S)
            for name in (await client.stacks.status(STACK.name)).awaiting_promotion:
                await client.services.promote(name)
        await wait_for_counts(self._cluster, s_web=2, s_api=3, s_docs=0, s_mail=0)

    async def verify(self) -> None:
        """Wake the sleeping service, and check that only the last release runs."""
        cluster = self._cluster
        await self._docs.visit(cluster.workers[0], 1.0)
        expected = {spec.name: with_release(spec, "last").task.run for spec in SPECS}
        for spec in (process.assignment.spec for process in cluster.list_running()):
            if expected.get(spec.name, spec.task.run) != spec.task.run:
                raise Violation(f"{spec.name} still runs an earlier release")

    def _with_new_release(self, spec: ServiceSpec) -> ServiceSpec:
        bad = Bad.CRASH if self.rng.random() < 0.15 else None
        spec = with_release(spec, f"r{self.rng.randrange(10**6)}", bad)
        return replace(spec, canary=self.rng.choice(POLICIES))

    async def _release(self) -> None:
        if self.rng.random() < 0.3:
            specs = tuple(map(self._with_new_release, SPECS))
            await self._client.stacks.deploy(replace(STACK, services=specs))
        else:
            await self._client.services.change(self.rng.choice(SPECS).name, self._with_new_release)

    async def _decide(self) -> None:
        if self.rng.random() < 0.2:
            await self._client.services.rollback(self.rng.choice(SPECS).name)
            return
        for spec in SPECS:
            await canaries.decide(self._client, spec.name, self.rng)

    async def _change_load(self) -> None:
        self._load.cpus["s_web"] = self.rng.choice((0.2, 0.7, 1.8))
        self._load.queues[QUEUE_URL] = self.rng.choice((0, 0, 25))
        await self._client.services.scale("s_api", self.rng.randint(1, 5))

    async def _drain(self) -> None:
        node = self.rng.choice(self._cluster.workers).name
        await self._client.nodes.update(node, availability=Availability.DRAIN)
        await asyncio.sleep(self.rng.uniform(0.0, 5.0))
        await self._client.nodes.update(node, availability=Availability.ACTIVE)
        await self._client.operations.start(OperationKind.REBALANCE)

    async def _visit(self) -> None:
        # A connection may fail here, because its task's node or release may be the faulty one.
        with contextlib.suppress(OSError):
            await self._docs.visit(self.rng.choice(self._cluster.workers))
