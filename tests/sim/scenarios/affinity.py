"""Services with affinity rules are deployed, moved and changed, first by script and then at random.

`AffinityChecker` checks every placement. After each step of the script, and after the storm, all
services must converge, and report exactly the rules that no longer hold.
"""

from __future__ import annotations

import asyncio
import contextlib
from random import Random

from skep.client import ClientError, Cluster
from skep.domain.base import SECOND_NS, replace
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    AffinityRule,
    Placement,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.status import service_view
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.stacks import inject_random_outage
from tests.sim.scenarios.updates import start_cluster
from tests.support.affinity import different, list_rules, list_violations, same

UNSATISFIED = "the services with affinity rules converge"
DISTURBED = "a follower was replaced because of its target"
MISREPORTED = "the status misreports the affinity rules"
ACTIONS = 14
STEP_S = 30.0
SETTLED_S = 200.0
LONGEST_OUTAGE_S = 25.0
UPDATE = UpdatePolicy(
    order=UpdateOrder.START_FIRST, parallelism=0, monitor_ns=0, healthy_deadline_ns=60 * SECOND_NS
)


def _service(name: str, *rules: AffinityRule, replicas: int = 1, at: str = "") -> ServiceSpec:
    placement = Placement(affinity=rules, constraints=(f"node.hostname{at}",) if at else ())
    task = TaskSpec(run=RunSpec(command=(name,), stop_grace_ns=SECOND_NS), placement=placement)
    return ServiceSpec(name=name, task=task, replicas=replicas, update=UPDATE)


def _with_data(spec: ServiceSpec) -> ServiceSpec:
    mount = Mount(kind=MountKind.VOLUME, source=f"a_{spec.name}", target="/data")
    return replace(with_value(spec, "task.run.mounts", (mount,)), update=UpdatePolicy())


def _stack(*specs: ServiceSpec, order: tuple[str, ...] = ()) -> StackSpec:
    needs = (
        (Dependency(service=order[1], on=order[0], condition=Condition.STARTED),) if order else ()
    )
    return StackSpec(name="a", services=specs, dependencies=needs, watch_ns=0)


async def affinity(world: World) -> None:
    """Take each of the steps that depend on a safeguard, without faults."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        for worker in cluster.workers:
            # Tasks take their whole grace period to stop.
            worker.host.behavior = TaskBehavior(ignores_signal=1.0)
        shop = Shop(cluster, await start_cluster(cluster))
        await _follow(shop, [worker.name for worker in cluster.workers])
        await _separate(shop, [worker.name for worker in cluster.workers])


async def _follow(shop: Shop, nodes: list[str]) -> None:
    web = _service("web", same("db"), replicas=2)
    await shop.deploy(_stack(web, _service("db", at=f"=={nodes[4]}"), order=("db", "web")))
    starts = shop.cluster.starts["web.1"]
    await shop.deploy(_stack(web, _service("db", at=f"=={nodes[3]}")))
    await shop.deploy(_stack(web, _service("db", replicas=0)))
    if shop.cluster.starts["web.1"] != starts:
        raise Violation(DISTURBED)
    # The target leaves the data of this follower, which is then updated.
    log = _with_data(_service("log", same("db")))
    for release, node in (("1", nodes[4]), ("1", nodes[3]), ("2", nodes[3])):
        await shop.deploy(_stack(web, with_release(log, release), _service("db", at=f"=={node}")))


async def _separate(shop: Shop, nodes: list[str]) -> None:
    for name in nodes[2:]:
        await shop.client.nodes.update(name, availability=Availability.PAUSE)
    web = with_release(_service("web", different("db")), "2")
    await shop.deploy(_stack(web, with_release(_service("db"), "2")))
    # The old rule of the waiting service contradicts the new one.
    web, db = _service("web"), _service("db", same("web"))
    await shop.deploy(_stack(web, db, order=("db", "web")))
    for release in ("3", "4"):
        web = with_release(_service("web", different("web"), replicas=2), release)
        await shop.deploy(_stack(web, _service("db", replicas=0)))
    # One pass sees three tasks that exclude each other, and only two nodes.
    await shop.client.stacks.deploy(_stack(web, _service("db", different("db"), replicas=3)))
    await asyncio.sleep(2.0)
    # The second service can run only where the first one is stopping.
    at = f"=={nodes[0]}"
    for count in (1, 0):
        web = _service("web", different("db"), replicas=count, at=at)
        await shop.deploy(_stack(web, _service("db", replicas=1 - count, at=at)))


class Shop:
    """Deploys a stack with affinity rules."""

    def __init__(self, cluster: SimCluster, client: Cluster) -> None:
        self.cluster, self.client = cluster, client

    async def deploy(self, stack: StackSpec, within_s: float = STEP_S) -> None:
        """Deploy a stack, and wait until its services converge, and check their reports."""
        await self.client.stacks.deploy(stack, prune=True)
        await self.cluster.world.eventually(
            UNSATISFIED, lambda: self._is_converged(stack), within_s=within_s
        )
        for spec in stack.services:
            reported = (await self.client.services.get(spec.name)).affinity_problems
            broken = _list_broken(read_tables(self.cluster), spec.name)
            if bool(reported) != bool(broken):
                raise Violation(f"{MISREPORTED} of {spec.name}: {reported}, but {broken}")

    def _is_converged(self, stack: StackSpec) -> bool:
        if (leader := self.cluster.leader()) is None:
            return False
        view = leader.store.tables
        stored = view.named(Stack, stack.name)
        if stored is None or (stored.update and stored.update.state.is_active):
            return False
        services = [row for row in view.all(Service) if row.stack_id == stored.id]
        if {row.spec.task for row in services} != {spec.task for spec in stack.services}:
            return False
        tasks = [t for row in services for t in view.tasks_of_service(row.id) if not t.is_terminal]
        is_done = all(task.is_wanted for task in tasks)
        return is_done and all(service_view(view, row).is_converged for row in services)


def _list_broken(view: View, name: str) -> list[str]:
    rules = {entry for entry in list_rules(view) if entry[0] == name}
    tasks = (task for task in view.all(Task) if task.service_name == name and not task.is_terminal)
    return [violation for task in tasks for violation in list_violations(view, task, rules)]


SPECS = (
    _service("db"),
    _service("web", same("db"), replicas=2),
    _service("batch", different("db"), replicas=2),
    _service("ha", different("ha"), replicas=3),
    _service("left", same("right")),
    _service("right", same("left")),
    _with_data(_service("log", same("agent"))),
    _service("agent"),
)


async def affinity_storm(world: World) -> None:
    """Change a stack and its nodes at random, while machines and leaders fail."""
    with errors_are_problems(world):
        cluster, rng = SimCluster(world), world.rng("affinity storm")
        shop = Shop(cluster, await start_cluster(cluster))
        await deploy_first(shop, rng)
        healed_at = 0.0
        for _ in range(ACTIONS):
            if world.now() > healed_at:
                healed_at = world.now() + LONGEST_OUTAGE_S
                inject_random_outage(world, cluster, rng)
            with contextlib.suppress(ClientError):
                await act(shop)
            await asyncio.sleep(rng.uniform(0.0, 4.0))
        await asyncio.sleep(max(healed_at - world.now(), 0.0))
        for worker in cluster.workers:
            await shop.client.nodes.update(worker.name, availability=Availability.ACTIVE)
        await deploy_last(shop)


async def deploy_first(shop: Shop, rng: Random) -> None:
    """Deploy the services of the storm, listed in a random order."""
    await shop.deploy(_stack(*rng.sample(SPECS, len(SPECS)), order=("web", "db")))


async def deploy_last(shop: Shop) -> None:
    """Deploy a good release with the original rules."""
    await shop.deploy(_stack(*(with_release(spec, "last") for spec in SPECS)), SETTLED_S)


async def act(shop: Shop) -> None:
    """Take one random action. Raises ClientError if a request fails."""
    client, rng = shop.client, shop.cluster.world.rng(f"action at {shop.cluster.world.now()}")
    node, spec = rng.choice(shop.cluster.workers).name, rng.choice(SPECS)
    match rng.choice(("release", "rules", "constrain", "scale", "drain", "rollback")):
        case "release":
            name, bad = f"r{rng.randrange(10**6)}", Bad.CRASH if rng.random() < 0.2 else None
            await client.services.change(spec.name, lambda old: with_release(old, name, bad))
        case "rules":
            # Some services lose their rules, and get them back in a later deploy.
            field = "task.placement.affinity"
            specs = (with_value(s, field, ()) if rng.random() < 0.4 else s for s in SPECS)
            await client.stacks.deploy(_stack(*specs, order=tuple(rng.sample(("web", "db"), 2))))
        case "constrain":
            field, texts = "task.placement.constraints", (f"node.hostname!={node}",)
            await client.services.change(spec.name, lambda old: with_value(old, field, texts))
        case "scale":
            await client.services.scale(rng.choice(("db", "web", "agent")), rng.randint(0, 3))
        case "drain":
            await client.nodes.update(node, availability=Availability.DRAIN)
            await asyncio.sleep(rng.uniform(0.0, 5.0))
            await client.nodes.update(node, availability=Availability.ACTIVE)
        case "rollback":
            await client.services.rollback(spec.name)
