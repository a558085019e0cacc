"""Machines that are cut off for a while, and return with the tasks that still run there.

Each service tests one rule. The task of `kept` can run on one machine only, and is never changed:
it is started once, however often its machine is considered lost. `changed` gets new releases all
the time, also while its machine is away, and its tasks take long to stop. `once` must never run
twice anywhere.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random

from skep.client.calls import Caller
from skep.client.errors import OutcomeUnknown, Unavailable
from skep.domain.base import SECOND_NS, Struct, replace
from skep.domain.messages.control import CreateServiceRequest, UpdateServiceRequest
from skep.domain.rows.objects import Service
from skep.domain.spec.service import (
    HealthCheck,
    Placement,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.manager.resources.core.status import service_view
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, released
from tests.sim.environment.world import SimNode, Violation, World
from tests.sim.scenarios.storms import wrong_machines

LASTS_S = 90.0
CALL_DEADLINE_S = 8.0
CONVERGED_WITHIN_S = 60.0
STOP_AFTER_S = 8
# A paused agent can't stop a task, which then goes on beyond the time that managers allow for.
SILENT_S = (6.5, 10.0)
CUT_S = (6.5, 30.0)
OUTAGES = 2
OUTAGE_TASKS = 5
OUTAGE_OVER_S = 15.0


async def returns(world: World) -> None:
    """See the module."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        cluster.boot()
        people = world.node("people").boot()
        caller = Caller(cluster.control_addresses, people, CALL_DEADLINE_S)
        specs = [_kept("w1"), _kept("w2"), _changed("w3", 0), _once()]
        for spec in specs:
            await insist(
                caller, "CreateService", CreateServiceRequest(request_id=spec.name, spec=spec)
            )
        await world.eventually("all run", lambda: are_well(cluster), within_s=CONVERGED_WITHIN_S)
        rng = world.rng("silence")
        ends = world.now() + LASTS_S
        releasing = people.spawn("releases", _release(world, caller, ends))
        while world.now() < ends:
            # Time for its worker to reach a leader again.
            await asyncio.sleep(rng.uniform(4.0, 12.0))
            await silence(world, cluster, rng)
        await releasing
        await world.eventually("all run", lambda: are_well(cluster), within_s=CONVERGED_WITHIN_S)
        _check_kept(cluster, specs[:2])
        await caller.close()


async def cut_off(world: World) -> None:
    """A machine is cut off until its exclusive task runs elsewhere. By then, it has stopped that
    one itself; another one that fits no other machine is kept."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        cluster.boot()
        people = world.node("people").boot()
        caller = Caller(cluster.control_addresses, people, CALL_DEADLINE_S)

        async def create(spec: ServiceSpec) -> None:
            request = CreateServiceRequest(request_id=spec.name, spec=spec)
            await insist(caller, "CreateService", request)
            await world.eventually(
                "all run", lambda: are_well(cluster), within_s=CONVERGED_WITHIN_S
            )

        await create(_once())
        worker = next(each for each in cluster.workers if each.host.assignments())
        kept = _kept(worker.name)
        await create(kept)
        heal = strike(world, worker.agent, "cut")
        await world.eventually(
            "another one", lambda: cluster.starts["once.1"] == 2, within_s=CONVERGED_WITHIN_S
        )
        heal()
        await world.eventually("all run", lambda: are_well(cluster), within_s=CONVERGED_WITHIN_S)
        _check_kept(cluster, [kept])
        await caller.close()


async def outages(world: World) -> None:
    """Everything but the managers loses power, again and again, and must then know what it had
    reported."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        cluster.boot()
        people = world.node("people").boot()
        caller = Caller(cluster.control_addresses, people, CALL_DEADLINE_S)
        # First they run, and then they are healthy: what is known after an outage may lie between.
        health = HealthCheck(test=("CMD", "true"), interval_ns=SECOND_NS, timeout_ns=SECOND_NS)
        spec = replace(_spec("web", Placement()), replicas=OUTAGE_TASKS)
        run = replace(spec.task.run, health=health)
        spec = replace(spec, task=replace(spec.task, run=run))
        await insist(caller, "CreateService", CreateServiceRequest(request_id="web", spec=spec))

        def is_right() -> bool:
            leader = cluster.leader()
            if leader is None or wrong_machines(cluster, leader.store.tables):
                return False
            # They haven't converged: the next outage may follow as soon.
            (service,) = leader.store.tables.all(Service)
            return service_view(leader.store.tables, service).running == OUTAGE_TASKS

        await world.eventually("all run", is_right, within_s=OUTAGE_OVER_S)
        for _ in range(OUTAGES):
            for worker in cluster.workers:
                worker.agent.crash(is_power_lost=True)
                worker.proxy.crash(is_power_lost=True)
            for worker in cluster.workers:
                worker.agent.boot()
                worker.proxy.boot()
            await world.eventually("all run again", is_right, within_s=OUTAGE_OVER_S)
        await caller.close()


def _check_kept(cluster: SimCluster, specs: list[ServiceSpec]) -> None:
    for spec in specs:
        if cluster.starts[f"{spec.name}.1"] != 1:
            raise Violation(f"{spec.name} was not kept: {cluster.starts}")


def _spec(name: str, placement: Placement, stop_after_s: int | None = None) -> ServiceSpec:
    task = TaskSpec(
        run=RunSpec(command=(name,), stop_grace_ns=2 * SECOND_NS),
        placement=placement,
        restart=RestartPolicy(delay_ns=0),
        stop_after_disconnect_ns=None if stop_after_s is None else stop_after_s * SECOND_NS,
    )
    return ServiceSpec(name=name, task=task, update=UpdatePolicy(monitor_ns=0))


def _only(machine: str) -> Placement:
    return Placement(constraints=(f"node.hostname == {machine}",))


def _kept(machine: str) -> ServiceSpec:
    return _spec(f"kept-{machine}", _only(machine))


def _changed(machine: str, number: int) -> ServiceSpec:
    return released(_spec("changed", _only(machine)), str(number), Bad.STOP)


def _once() -> ServiceSpec:
    return _spec("once", Placement(), STOP_AFTER_S)


async def _release(world: World, caller: Caller, until: float) -> None:
    """Deploy one release after the other, with pauses in which each may start."""
    rng, number = world.rng("releases"), 0
    while world.now() < until:
        await asyncio.sleep(rng.uniform(4.0, 15.0))
        number += 1
        request = UpdateServiceRequest(
            request_id=f"release-{number}", ref="changed", spec=_changed("w3", number)
        )
        await insist(caller, "UpdateService", request)


async def insist(
    caller: Caller, method: str, request: Struct, answer: type[Struct] = Service
) -> None:
    """Repeat a request until the cluster has answered it."""
    while True:
        try:
            await caller.call(method, request, answer)
            return
        except (Unavailable, OutcomeUnknown):
            continue


async def silence(world: World, cluster: SimCluster, rng: Random) -> None:
    """Cut a machine off for a while; at times the leader fails meanwhile."""
    worker = rng.choice(cluster.workers)
    kind = rng.choice(("pause", "kill", "cut"))
    silent_s = rng.uniform(*(CUT_S if kind == "cut" else SILENT_S))
    world.trace.fault(kind, f"{worker.name} {silent_s:.1f} s")
    undo = strike(world, worker.agent, kind)
    if rng.random() < 0.2 and (leader := cluster.leader()) is not None:
        process = world.nodes[leader.config.node_id]
        world.trace.fault("kill", process.name)
        process.crash()
        world.after(rng.uniform(0.5, 5.0), lambda: _boot(process))
    await asyncio.sleep(silent_s)
    undo()


def strike(world: World, agent: SimNode, kind: str) -> Callable[[], None]:
    """Cut off or pause an agent's machine; returns a function that ends that."""
    if kind == "pause":
        agent.pause()
        return agent.resume
    if kind == "kill":
        agent.crash()
        return lambda: _boot(agent)
    others = [node.machine for node in world.nodes.values() if node.machine != agent.machine]
    pairs = [pair for other in others for pair in ((agent.machine, other), (other, agent.machine))]
    for a, b in pairs:
        world.network.cut(a, b)

    def heal() -> None:
        for a, b in pairs:
            world.network.heal(a, b)

    return heal


def _boot(process: SimNode) -> None:
    process.boot()


def are_well(cluster: SimCluster) -> bool:
    """Whether every service is as it should be."""
    leader = cluster.leader()
    if leader is None:
        return False
    tables = leader.store.tables
    services = tuple(tables.all(Service))
    return bool(services) and all(service_view(tables, each).is_converged for each in services)
