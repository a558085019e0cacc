"""Automatic canaries whose requests prove less than they seem to, while the leader dies.

Each service is one case. All are released at once, and each must end in its expected state.
"""

from __future__ import annotations

import asyncio
from functools import partial

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.livemetrics import BucketCounts
from skep.domain.rows.objects import Service
from skep.domain.spec.canary import CanaryStep
from skep.domain.spec.service import HttpRoute, NetworkSpec, NetworkUse, ServiceSpec
from skep.worker.core.task import TaskMachine
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import with_release
from tests.sim.cluster.routers import ROUTER, SimRouters
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.judged_canaries import WEB, WITHIN_S, lose_leader
from tests.sim.scenarios.updates import start_cluster, wait_for_services

NEW = 2
POLICY = replace(
    WEB.canary,
    steps=(CanaryStep(share=25, duration_ns=10 * SECOND_NS),),
    min_requests=20,
    timeout_ns=20 * SECOND_NS,
)
PROMOTED, WITHDRAWN, PAUSED = "promoted", "withdrawn", "paused with its share"
EXPECTED = {
    "denying": WITHDRAWN,
    "attacked": WITHDRAWN,
    "failing": WITHDRAWN,
    "working": PROMOTED,
    "uncalled": PAUSED,
    "unrouted": PAUSED,
}
ROUTED = ("denying", "attacked")
FRONT_ENDS = {"shop": ("failing",), "blog": ("working", "uncalled")}


async def canary_evidence(world: World) -> None:
    """Release a new revision of each service in `EXPECTED`."""
    rng = world.rng("canary evidence")
    with errors_are_problems(world):
        cluster = SimCluster(world)
        routers, client = SimRouters(cluster), await start_cluster(cluster)
        routers.adjust = partial(_adjust, cluster)
        for worker in cluster.workers:
            worker.read_cpu_ns = partial(_read_cpu_ns, world)
        await client.networks.create(NetworkSpec(name="back"))
        for spec in (ROUTER, *map(_define, (*EXPECTED, *FRONT_ENDS))):
            await client.services.create(spec)
        await wait_for_services(cluster)

        for name in EXPECTED:
            await client.services.change(name, lambda spec: with_release(spec, "r2"))
        await asyncio.sleep(rng.uniform(0.0, 10.0))
        lose_leader(cluster, "kill")
        states: dict[str, str] = {}

        def is_decided() -> bool:
            states.update({name: _describe(cluster, name) for name in EXPECTED})
            return all(states.values()) or any(states[n] not in ("", EXPECTED[n]) for n in states)

        await world.eventually("the canaries are decided", is_decided, within_s=WITHIN_S)
        for name, state in states.items():
            if state not in ("", EXPECTED[name]):
                raise Violation(f"the canary of {name} was {state}, not {EXPECTED[name]}")
        await world.eventually(
            "withdrawn canaries lose their traffic",
            lambda: not any(_has_traffic(cluster, n) for n in states if states[n] == WITHDRAWN),
            within_s=10.0,
        )


def _define(name: str) -> ServiceSpec:
    run = replace(WEB.task.run, args=FRONT_ENDS.get(name, ()))
    is_routed = name in ROUTED or name in FRONT_ENDS
    return replace(
        WEB,
        name=name,
        replicas=1,
        routes=(HttpRoute(host=f"{name}.org", port=80),) if is_routed else (),
        task=replace(WEB.task, run=run, networks=(NetworkUse(network="back"),)),
        canary=POLICY,
    )


def _adjust(cluster: SimCluster, name: str, counts: BucketCounts) -> BucketCounts:
    total = counts.requests
    if name == "shop" and counts.bucket % 2 and _has_traffic(cluster, "failing"):
        return replace(counts, errors=total)
    if name == "denying" and counts.revision == NEW:
        return replace(counts, rejected=total)
    if name == "attacked" and counts.revision == NEW:
        return replace(counts, requests=2 * total, errors=total, chosen_errors=total)
    return counts


def _read_cpu_ns(world: World, machine: TaskMachine) -> int:
    task = machine.assignment.task
    is_idle = (task.service_name, task.revision) == ("uncalled", NEW)
    return int(world.now() * SECOND_NS * (0.001 if is_idle else 0.1))


def _has_traffic(cluster: SimCluster, name: str) -> bool:
    """Return whether any node leads a service's callers to its canary."""
    return any(
        task.task_id in service.split.task_ids
        for worker in cluster.workers
        if worker.network is not None
        for service in worker.network.snapshot.services.values()
        if service.name == name and service.split is not None
        for task in service.endpoints
    )


def _describe(cluster: SimCluster, name: str) -> str:
    """Return the state of a release, or "" while it is being judged."""
    leader = cluster.leader()
    service = leader.store.tables.named(Service, name) if leader else None
    if service is None or service.update is None or (status := service.update.canary) is None:
        return ""
    if status.is_held:
        return WITHDRAWN if status.is_withdrawn else PAUSED
    return "" if status.phase.is_undecided else status.phase.value
