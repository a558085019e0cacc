"""Machines that are temporarily isolated, and return with their tasks still running.

Each service tests one rule. `kept` can run on only one machine and never changes, so its task must
start once, no matter how often the machine is considered lost. `changed` is updated constantly,
even while its machine is away, and its tasks are slow to stop. `once` must never run twice
concurrently.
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
from skep.manager.workloads.resources.core.status import service_view
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import SimNode, Violation, World
from tests.sim.scenarios.storms import list_machine_problems

DURATION_S = 90.0
CALL_DEADLINE_S = 8.0
CONVERGED_WITHIN_S = 60.0
STOP_AFTER_S = 8
# A paused agent cannot stop a task, so a longer pause would exceed the managers' fencing delay.
SILENT_S = (6.5, 10.0)
CUT_S = (6.5, 30.0)
OUTAGES = 2
OUTAGE_TASKS = 5
OUTAGE_OVER_S = 15.0


async def returns(world: World) -> None:
    """Repeatedly take machines away while services are updated, and check that tasks are kept."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        cluster.boot()
        admin = world.node("people").boot()
        caller = Caller(cluster.control_addresses, admin, CALL_DEADLINE_S)
        specs = [_kept("w1"), _kept("w2"), _changed("w3", 0), _once()]
        for spec in specs:
            await call_until_definite(
                caller, "CreateService", CreateServiceRequest(request_id=spec.name, spec=spec)
            )
        await world.eventually(
            "all services converge", lambda: all_converged(cluster), within_s=CONVERGED_WITHIN_S
        )
        rng = world.rng("silence")
        deadline = world.now() + DURATION_S
        releasing = admin.spawn("releases", _release(world, caller, deadline))
        while world.now() < deadline:
            # Give the worker time to reconnect to a leader.
            await asyncio.sleep(rng.uniform(4.0, 12.0))
            await disconnect_random_worker(world, cluster, rng)
        await releasing
        await world.eventually(
            "all services converge", lambda: all_converged(cluster), within_s=CONVERGED_WITHIN_S
        )
        _check_kept(cluster, specs[:2])
        await caller.close()


async def cut_off(world: World) -> None:
    """Isolate a machine until its exclusive task runs elsewhere.

    By then, the machine must have stopped that task itself. Another task that fits only that
    machine must be kept.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world)
        cluster.boot()
        admin = world.node("people").boot()
        caller = Caller(cluster.control_addresses, admin, CALL_DEADLINE_S)

        async def create(spec: ServiceSpec) -> None:
            request = CreateServiceRequest(request_id=spec.name, spec=spec)
            await call_until_definite(caller, "CreateService", request)
            await world.eventually(
                "all services converge", lambda: all_converged(cluster), within_s=CONVERGED_WITHIN_S
            )

        await create(_once())
        worker = next(candidate for candidate in cluster.workers if candidate.host.assignments())
        pinned = _kept(worker.name)
        await create(pinned)
        heal = inject_fault(world, worker.agent, "cut")
        await world.eventually(
            "a replacement starts",
            lambda: cluster.starts["once.1"] == 2,
            within_s=CONVERGED_WITHIN_S,
        )
        heal()
        await world.eventually(
            "all services converge", lambda: all_converged(cluster), within_s=CONVERGED_WITHIN_S
        )
        _check_kept(cluster, [pinned])
        await caller.close()


async def outages(world: World) -> None:
    """Repeatedly cut the power of all workers, which must remember what they had reported."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        cluster.boot()
        admin = world.node("people").boot()
        caller = Caller(cluster.control_addresses, admin, CALL_DEADLINE_S)
        # With a health check, tasks are running before they are healthy, so an outage can fall
        # between the two reports.
        health = HealthCheck(test=("CMD", "true"), interval_ns=SECOND_NS, timeout_ns=SECOND_NS)
        spec = replace(_spec("web", Placement()), replicas=OUTAGE_TASKS)
        run = replace(spec.task.run, health=health)
        spec = replace(spec, task=replace(spec.task, run=run))
        await call_until_definite(
            caller, "CreateService", CreateServiceRequest(request_id="web", spec=spec)
        )

        def is_recovered() -> bool:
            leader = cluster.leader()
            if leader is None or list_machine_problems(cluster, leader.store.tables):
                return False
            # Do not wait for convergence, so that the next outage can follow immediately.
            (service,) = leader.store.tables.all(Service)
            return service_view(leader.store.tables, service).running == OUTAGE_TASKS

        await world.eventually("all tasks run", is_recovered, within_s=OUTAGE_OVER_S)
        for _ in range(OUTAGES):
            for worker in cluster.workers:
                worker.agent.crash(is_power_lost=True)
                worker.proxy.crash(is_power_lost=True)
            for worker in cluster.workers:
                worker.agent.boot()
                worker.proxy.boot()
            await world.eventually("all tasks run again", is_recovered, within_s=OUTAGE_OVER_S)
        await caller.close()


def _check_kept(cluster: SimCluster, specs: list[ServiceSpec]) -> None:
    for spec in specs:
        if cluster.starts[f"{spec.name}.1"] != 1:
            raise Violation(f"{spec.name} was restarted: {cluster.starts}")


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
    return with_release(_spec("changed", _only(machine)), str(number), Bad.STOP)


def _once() -> ServiceSpec:
    return _spec("once", Placement(), STOP_AFTER_S)


async def _release(world: World, caller: Caller, until: float) -> None:
    """Deploy releases repeatedly, with pauses long enough for each to start."""
    rng, number = world.rng("releases"), 0
    while world.now() < until:
        await asyncio.sleep(rng.uniform(4.0, 15.0))
        number += 1
        request = UpdateServiceRequest(
            request_id=f"release-{number}", ref="changed", spec=_changed("w3", number)
        )
        await call_until_definite(caller, "UpdateService", request)


async def call_until_definite(
    caller: Caller, method: str, request: Struct, response_type: type[Struct] = Service
) -> None:
    """Retry a request until its outcome is definite."""
    while True:
        try:
            await caller.call(method, request, response_type)
            return
        except (Unavailable, OutcomeUnknown):
            continue


async def disconnect_random_worker(world: World, cluster: SimCluster, rng: Random) -> None:
    """Temporarily pause, kill or isolate a random agent, and sometimes kill the leader too."""
    worker = rng.choice(cluster.workers)
    kind = rng.choice(("pause", "kill", "cut"))
    silent_s = rng.uniform(*(CUT_S if kind == "cut" else SILENT_S))
    world.trace.fault(kind, f"{worker.name} {silent_s:.1f} s")
    undo = inject_fault(world, worker.agent, kind)
    if rng.random() < 0.2 and (leader := cluster.leader()) is not None:
        process = world.nodes[leader.config.node_id]
        world.trace.fault("kill", process.name)
        process.crash()
        world.after(rng.uniform(0.5, 5.0), lambda: _boot(process))
    await asyncio.sleep(silent_s)
    undo()


def inject_fault(world: World, agent: SimNode, kind: str) -> Callable[[], None]:
    """Pause or kill a process, or isolate its machine. Return a function that undoes the fault."""
    if kind == "pause":
        agent.pause()
        return agent.resume
    if kind == "kill":
        agent.crash()
        return lambda: _boot(agent)
    machines = [node.machine for node in world.nodes.values() if node.machine != agent.machine]
    pairs = [
        pair
        for machine in machines
        for pair in ((agent.machine, machine), (machine, agent.machine))
    ]
    for a, b in pairs:
        world.network.cut(a, b)

    def heal() -> None:
        for a, b in pairs:
            world.network.heal(a, b)

    return heal


def _boot(process: SimNode) -> None:
    process.boot()


def all_converged(cluster: SimCluster) -> bool:
    """Return whether all services have converged."""
    leader = cluster.leader()
    if leader is None:
        return False
    tables = leader.store.tables
    services = tuple(tables.all(Service))
    return bool(services) and all(
        service_view(tables, service).is_converged for service in services
    )
