"""Jobs that must never overlap, while users change them and machines are lost.

No two runs of a job, and no two tasks of a slot, may ever execute concurrently on any machines.
Managers must not stop a running task unless a user requests it. Tasks exit on their own, or are
stopped by their worker when it loses the leader.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random

from skep.client.calls import Caller
from skep.client.errors import FailedPrecondition, NotFound
from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.control import (
    CreateServiceRequest,
    RestartTaskRequest,
    RollbackServiceRequest,
    RunJobRequest,
    RunJobResponse,
    UpdateNodeRequest,
    UpdateServiceRequest,
)
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RestartPolicy, RunSpec, ServiceMode, ServiceSpec, TaskSpec
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.returning_nodes import call_until_definite, disconnect_random_worker

DURATION_S = 60.0
CALL_DEADLINE_S = 8.0
# A task takes up to 20 s, and some slots run sequentially.
DONE_WITHIN_S = 200.0
STOP_AFTER_S = 8
# Mean interval between job changes and manual runs.
PAUSE_S = 2.0
POLL_INTERVAL_S = 0.02
UPDATE_PROBABILITY = 0.2
# Per poll. A task that runs for 10 s is stopped in one of five cases.
STOP_PROBABILITY = 0.0005


async def taking_turns(world: World) -> None:
    """Change, run and interrupt exclusive jobs under faults, and wait for them to complete."""
    rng = world.rng("turns")
    with errors_are_problems(world):
        cluster = SimCluster(world)
        stopped_by_users = cluster.stopped_by_users = set()
        for worker in cluster.workers:
            worker.host.behavior = TaskBehavior(ignores_signal=0.5)
        cluster.boot()
        caller = await create_jobs(cluster)
        deadline = world.now() + DURATION_S
        changing = caller.tasks.spawn("changes", change_jobs(world, caller, deadline))
        stopping = caller.tasks.spawn(
            "stops", interfere(cluster, caller, stopped_by_users, deadline)
        )
        while world.now() < deadline:
            await asyncio.sleep(rng.uniform(2.0, 10.0))
            await disconnect_random_worker(world, cluster, rng)
        await changing
        await stopping
        await finish_jobs(cluster, caller)


async def create_jobs(cluster: SimCluster) -> Caller:
    """Create the jobs, and return the caller of their users."""
    env = cluster.world.node("people").boot()
    caller = Caller(cluster.control_addresses, env, CALL_DEADLINE_S)
    for spec in SPECS:
        request = CreateServiceRequest(request_id=spec.name, spec=with_release(spec, "0"))
        await call_until_definite(caller, "CreateService", request)
    return caller


async def finish_jobs(cluster: SimCluster, caller: Caller) -> None:
    """Give each job a good release, and wait until it has completed."""
    for number, spec in enumerate(SPECS):
        last = UpdateServiceRequest(
            request_id=f"last-{number}", ref=spec.name, spec=with_release(spec, "last")
        )
        await call_until_definite(caller, "UpdateService", last)
    await cluster.world.eventually(
        "all jobs done", lambda: _are_done(cluster), within_s=DONE_WITHIN_S
    )
    await caller.close()


async def change_jobs(world: World, caller: Caller, until: float) -> None:
    """Change and run jobs, and temporarily drain machines."""
    rng, number = world.rng("changes"), 0
    while world.now() < until:
        await asyncio.sleep(rng.expovariate(1.0 / PAUSE_S))
        number += 1
        # There may be no revision to roll back to.
        with suppress(FailedPrecondition):
            await _change_one(rng, caller, rng.choice(SPECS), number)
    for node in ("w1", "w2"):
        await _set_availability(caller, f"end-{node}", node, drain=False)


async def interfere(
    cluster: SimCluster, caller: Caller, by_hand: set[TaskId], until: float
) -> None:
    """Update jobs just as a task is about to start, and stop running tasks."""
    world = cluster.world
    rng, number = world.rng("interference"), 0
    while world.now() < until:
        await asyncio.sleep(POLL_INTERVAL_S)
        leader = cluster.leader()
        tasks = () if leader is None else leader.store.tables.all(Task)
        for task in [task for task in tasks if task.service_name in NAMES]:
            number += 1
            request_id = f"interference-{number}"
            is_starting = (
                task.desired_state is DesiredState.RUNNING and task.status.state is TaskState.READY
            )
            if is_starting and rng.random() < UPDATE_PROBABILITY:
                spec = with_release(
                    next(job for job in SPECS if job.name == task.service_name), f"late-{number}"
                )
                update = UpdateServiceRequest(request_id=request_id, ref=spec.name, spec=spec)
                await call_until_definite(caller, "UpdateService", update)
                break
            if task.is_active_job_task and rng.random() < STOP_PROBABILITY:
                by_hand.add(task.id)
                stop = RestartTaskRequest(request_id=request_id, ref=task.id)
                with suppress(FailedPrecondition, NotFound):
                    await call_until_definite(caller, "RestartTask", stop, Task)
                break


async def _change_one(rng: Random, caller: Caller, spec: ServiceSpec, number: int) -> None:
    request_id = f"change-{number}"
    match rng.choice(("spec", "spec", "spec", "run", "back", "node")):
        case "spec":
            bad = Bad.CRASH if rng.random() < 0.3 else None
            new = with_release(spec, str(rng.randrange(number + 1)), bad)
            update = UpdateServiceRequest(request_id=request_id, ref=spec.name, spec=new)
            await call_until_definite(caller, "UpdateService", update)
        case "run":
            run = RunJobRequest(request_id=request_id, ref=spec.name)
            await call_until_definite(caller, "RunJob", run, RunJobResponse)
        case "back":
            rollback = RollbackServiceRequest(request_id=request_id, ref=spec.name)
            await call_until_definite(caller, "RollbackService", rollback)
        case "node":
            node = rng.choice(("w1", "w2"))
            await _set_availability(caller, request_id, node, drain=rng.random() < 0.5)


async def _set_availability(caller: Caller, request_id: str, node: str, *, drain: bool) -> None:
    availability = Availability.DRAIN if drain else Availability.ACTIVE
    request = UpdateNodeRequest(request_id=request_id, ref=node, availability=availability)
    with suppress(NotFound):  # The node has not registered yet, or has been removed.
        await call_until_definite(caller, "UpdateNode", request, Node)


def _are_done(cluster: SimCluster) -> bool:
    """Return whether each job's latest run has completed and no run is active."""
    leader = cluster.leader()
    rows = () if leader is None else leader.store.tables.all(Service)
    services = [row for row in rows if row.name in NAMES]
    return bool(services) and all(
        service.job is not None
        and not service.job.active
        and service.latest_run is not None
        and service.latest_run.completed == service.latest_run.desired
        for service in services
    )


def _job(name: str, **changes: object) -> ServiceSpec:
    task = TaskSpec(
        run=RunSpec(command=(name,), stop_grace_ns=2 * SECOND_NS),
        restart=RestartPolicy(delay_ns=SECOND_NS),
        stop_after_disconnect_ns=STOP_AFTER_S * SECOND_NS,
    )
    spec = ServiceSpec(name=name, mode=ServiceMode.REPLICATED_JOB, task=task)
    return replace(spec, **changes)


SPECS = (
    _job("one"),
    _job("many", replicas=3, max_concurrent=2),
    _job("everywhere", mode=ServiceMode.GLOBAL_JOB),
)
NAMES = frozenset(spec.name for spec in SPECS)
