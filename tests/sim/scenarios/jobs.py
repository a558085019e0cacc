"""Scheduled jobs under leader changes and clock skew."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from random import Random

from skep.client import Cluster
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import GapReason, JobStatus, Overlap, RunState, Schedule
from skep.domain.spec.service import RestartPolicy, RunSpec, ServiceMode, ServiceSpec, TaskSpec
from skep.manager.database.raft.core.model import Settings
from tests.sim.cluster.cluster import MANAGERS, SETTINGS, WORKERS, SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.network import EPOCH_NS
from tests.sim.environment.world import SimNode, World
from tests.sim.scenarios.updates import start_cluster

MINUTE_NS = 60 * SECOND_NS
JOBS = 90
TROUBLE_S = 9 * 60.0
FEW_TROUBLE_S = 3 * 60.0
FEW_AHEAD_S = 90.0
# Time for the last runs, after virtual time has caught up with every clock that was ahead.
QUIET_S = 60.0
OFFSETS_S = (0.0, 0.0, 0.3, -0.3, 5.0, -5.0, 90.0, -90.0, 180.0)
MIN_RUNS = 1000
# In virtual time, which starts at 1,000 on a full minute. By then, failing jobs have had three
# scheduled times, the last one 10 s earlier.
REPAIRED_AT_S = 1190.0
# Ends before the next scheduled time. A task takes up to 20 s.
REPAIRED_WITHIN_S = 40.0
# Raft heartbeats would otherwise take half the run time of a mostly idle scenario.
SLOW_RAFT = dataclasses.replace(
    SETTINGS, heartbeat_s=0.5, election_min_s=2.5, election_max_s=5.0, leader_fallback_s=5.0
)


async def jobs_on_time(world: World) -> None:
    """Check that each job runs once per scheduled minute.

    If runs must not overlap, a minute may instead be recorded as skipped because an earlier run was
    active.
    """
    count = await _jobs_on_time(world, JOBS)
    if count < MIN_RUNS:
        world.problem(f"only {count} runs")


async def few_jobs_on_time(world: World) -> None:
    """Run a shorter `jobs_on_time` with fewer jobs."""
    offsets_s = tuple(offset_s for offset_s in OFFSETS_S if offset_s <= FEW_AHEAD_S)
    await _jobs_on_time(world, len(Overlap), FEW_TROUBLE_S, SLOW_RAFT, offsets_s)


async def clocks_set_back(world: World) -> None:
    """Move the managers' clocks forward past two scheduled times, then back to before them.

    The job skips those two times and runs at the next one.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        begin_ns = EPOCH_NS + int(world.now() * SECOND_NS)
        spec = build_job(tuple(Overlap).index(Overlap.FORBID))
        await client.services.create(spec)
        first_at_ns = (begin_ns // MINUTE_NS + 1) * MINUTE_NS
        for number, minutes in enumerate((0.01, 3.01, 4.01, 2.99, 4.01)):
            at_s = (first_at_ns - EPOCH_NS) / SECOND_NS + minutes * 60.0
            for process in cluster.processes[:MANAGERS]:
                process.wall_offset_s = at_s - world.now()
            # Changing the job makes the managers reconcile it.
            spec = replace(spec, labels=pairs({"step": str(number)}))
            await client.services.update(spec.name, spec)
            await _wait_until_idle(world, cluster)
        await _check(world, client, begin_ns)


async def repaired_jobs(world: World) -> None:
    """Make scheduled jobs fail in different ways, and repair them.

    Jobs with unlimited retries must run as soon as they are repaired. Jobs with the default policy
    must run at every scheduled time regardless.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True)
        client = await start_cluster(cluster)
        forbid = tuple(Overlap).index(Overlap.FORBID)
        specs = []
        for number, bad in enumerate((Bad.CRASH, Bad.START, Bad.PLACE)):
            spec = replace(build_job(forbid), name=f"job{number}")
            await client.services.create(with_release(spec, "first", bad))
            unlimited = replace(spec.task, restart=RestartPolicy(max_attempts=0))
            specs.append(replace(spec, name=f"unlimited{number}", task=unlimited))
            await client.services.create(with_release(specs[-1], "first", bad))
        await asyncio.sleep(REPAIRED_AT_S - world.now())
        for spec in specs:
            await client.services.update(spec.name, with_release(spec, "second"))

        def are_repaired() -> bool:
            leader = cluster.leader()
            jobs = leader.store.tables.all(Service) if leader is not None else ()
            return all(
                any(run.state is RunState.COMPLETE for run in (job.job or JobStatus()).runs)
                for job in jobs
                if job.name.startswith("unlimited")
            )

        await world.eventually("repaired jobs run", are_repaired, within_s=REPAIRED_WITHIN_S)
        for view in await client.jobs.list():
            job = view.service.job or JobStatus()
            if job.gaps and not view.service.name.startswith("unlimited"):
                world.problem(f"violation: {view.service.name} was blocked by a failed run")


async def drained_jobs(world: World) -> None:
    """Drain all nodes but one while a job is running.

    Its tasks must finish in place, and each slot must run once.
    """
    rng = world.rng("drained jobs")
    run = RunSpec(command=("work",), stop_grace_ns=SECOND_NS)
    spec = ServiceSpec(
        name="sums", mode=ServiceMode.REPLICATED_JOB, replicas=2 * WORKERS, task=TaskSpec(run=run)
    )
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True)
        client = await start_cluster(cluster)
        await client.services.create(spec)

        def tasks() -> list[Task]:
            leader = cluster.leader()
            return [] if leader is None else list(leader.store.tables.all(Task))

        def is_running() -> bool:
            return any(task.status.state is TaskState.RUNNING for task in tasks())

        await world.eventually("the job is running", is_running, within_s=REPAIRED_WITHIN_S)
        for worker in cluster.workers[1:]:
            await asyncio.sleep(rng.uniform(0.0, 0.5))
            # Tasks that have not started yet move to another node.
            running = {task.id for task in tasks() if task.status.state is TaskState.RUNNING}
            await client.nodes.update(worker.name, availability=Availability.DRAIN)
            await asyncio.sleep(1.0)
            for task in tasks():
                if task.id in running and not task.is_wanted:
                    world.problem(f"violation: the drain of {worker.name} has stopped {task.name}")

        await _wait_until_idle(world, cluster)


async def _wait_until_idle(world: World, cluster: SimCluster) -> None:
    """Wait until no run is active."""
    await asyncio.sleep(1.0)

    def is_idle() -> bool:
        leader = cluster.leader()
        services = leader.store.tables.all(Service) if leader is not None else ()
        return any(service.job is not None and not service.job.active for service in services)

    await world.eventually("no run is active", is_idle, within_s=60.0)


async def _jobs_on_time(
    world: World,
    jobs: int,
    trouble_s: float = TROUBLE_S,
    settings: Settings = SETTINGS,
    offsets_s: tuple[float, ...] = OFFSETS_S,
) -> int:
    rng = world.rng("jobs on time")
    with errors_are_problems(world):
        cluster = SimCluster(world, settings)
        client = await start_cluster(cluster)
        begin_ns = EPOCH_NS + int(world.now() * SECOND_NS)
        for number in range(jobs):
            await client.services.create(build_job(number))
        deadline = world.now() + trouble_s
        while world.now() < deadline:
            _inject_fault(world, cluster, rng, offsets_s)
            await asyncio.sleep(rng.expovariate(1.0 / 20.0))
        for process in cluster.processes[:MANAGERS]:
            process.wall_offset_s = 0.0
        await asyncio.sleep(max(offsets_s) + QUIET_S)
        return await _check(world, client, begin_ns)


def build_job(number: int) -> ServiceSpec:
    """Return a job that runs every minute. The number selects its overlap policy."""
    schedule = Schedule(
        cron="* * * * *",
        overlap=tuple(Overlap)[number % len(Overlap)],
        deadline_ns=10 * MINUTE_NS,
        history=100,
    )
    return ServiceSpec(
        name=f"job{number}",
        mode=ServiceMode.REPLICATED_JOB,
        task=TaskSpec(run=RunSpec(command=("work",), stop_grace_ns=SECOND_NS)),
        schedule=schedule,
    )


def _inject_fault(
    world: World, cluster: SimCluster, rng: Random, offsets_s: tuple[float, ...]
) -> None:
    """Inject a fault into a manager, usually the leader."""
    leader = cluster.leader()
    managers = cluster.processes[:MANAGERS]
    victim = rng.choice(managers)
    if leader is not None and rng.random() < 0.7:
        victim = world.nodes[leader.config.node_id]
    match rng.choice(("clock", "clock", "death", "pause")):
        case "clock":
            victim.wall_offset_s = rng.choice(offsets_s)
            world.trace.fault("wall_jump", f"{victim.name} {victim.wall_offset_s:+g}")
        case "death":
            world.trace.fault("kill", victim.name)
            victim.crash()
            world.after(rng.uniform(0.5, 5.0), lambda: _boot(victim))
        case "pause":
            world.trace.fault("pause", victim.name)
            victim.pause()
            world.after(rng.uniform(0.5, 8.0), victim.resume)


def _boot(process: SimNode) -> None:
    process.boot()


async def _check(world: World, client: Cluster, begin_ns: int) -> int:
    """Check all jobs, and return the number of runs."""
    end_ns = EPOCH_NS + int(world.now() * SECOND_NS)
    count = 0
    for view in await client.jobs.list():
        job = view.service.job or JobStatus()
        count += len(job.runs)
        _check_times(world, view.service, job, (begin_ns, end_ns))
        check_runs(world, view.service, job)
    return count


def _check_times(world: World, service: Service, job: JobStatus, span: tuple[int, int]) -> None:
    begin_ns, end_ns = span
    planned = [run.planned_at_ns for run in job.runs if run.planned_at_ns is not None]
    skipped = {
        time_ns
        for gap in job.gaps
        if gap.reason is GapReason.SKIPPED
        for time_ns in range(gap.first_at_ns, gap.last_at_ns + 1, MINUTE_NS)
    }
    # The first minute may have passed before the job was created, and the last is incomplete.
    first_at_ns = (begin_ns // MINUTE_NS + 2) * MINUTE_NS
    due = set(range(first_at_ns, end_ns - MINUTE_NS, MINUTE_NS))
    if missing := due - set(planned) - skipped:
        late_s = [(time_ns - EPOCH_NS) / SECOND_NS for time_ns in sorted(missing)]
        world.problem(f"violation: {service.name} has missed its runs at {late_s}")


def check_runs(world: World, service: Service, job: JobStatus) -> None:
    """Check that no scheduled time has two runs, and that runs overlap only if they may."""
    # A run with a new spec inherits the scheduled time of the run that it replaces.
    last = [run.planned_at_ns for run in job.runs if run.state is not RunState.REPLACED]
    if len(set(last)) < len(last):
        world.problem(f"violation: {service.name} had two runs for one scheduled time")
    if service.spec.schedule is None or service.spec.schedule.overlap is Overlap.ALLOW:
        return
    for before, after in itertools.pairwise(run for run in job.runs if not run.is_waiting):
        if before.finished_at_ns is None or before.finished_at_ns > after.started_at_ns:
            world.problem(f"violation: {service.name} runs {before} alongside {after}")
