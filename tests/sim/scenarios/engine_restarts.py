"""The only engine of a cluster takes long to restart, while users and operations keep working."""

from __future__ import annotations

import asyncio
from functools import partial

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.states import FAILURES
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.canary import CanaryPolicy, UpdateStrategy
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import ServiceMode, ServiceSpec, UpdateOrder, UpdatePolicy
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.find import find
from skep.worker.volumes.tracker import POLL_PERIOD_S
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.engine_outages import TASK
from tests.sim.scenarios.processes import DEAD_BUT_SERVING, RUN
from tests.sim.scenarios.updates import start_cluster, wait_for_services

DISTURBED = "an engine's restart has stopped a task"
UNFINISHED = "a request during an engine's restart was not carried out"
STRANDED = "an operation may stop a task that cannot start again"
NOT_ONE_SHOT = "a task that cannot be done is replaced without its exit code"
# Longer than a check's result lasts, and than the healthy deadline.
RESTART_S = 45.0
POLICY = UpdatePolicy(monitor_ns=SECOND_NS, healthy_deadline_ns=20 * SECOND_NS)
BASE = with_release(ServiceSpec(name="", task=TASK, update=POLICY), "first")
_DATA = Mount(kind=MountKind.VOLUME, source="data", target="/data")
DATABASE = replace(BASE, name="db", task=replace(TASK, run=replace(BASE.task.run, mounts=(_DATA,))))
UPDATED = (
    replace(BASE, name="start", replicas=2, update=replace(POLICY, order=UpdateOrder.START_FIRST)),
    replace(BASE, name="stop", update=replace(POLICY, order=UpdateOrder.STOP_FIRST)),
    replace(BASE, name="default"),
    replace(BASE, name="global", mode=ServiceMode.GLOBAL),
    DATABASE,
    replace(
        BASE,
        name="blue-green",
        canary=CanaryPolicy(strategy=UpdateStrategy.BLUE_GREEN, keep_old_ns=SECOND_NS),
    ),
)
RESTARTED = replace(BASE, name="restarted")
JOB = ServiceSpec(name="job", task=RUN, mode=ServiceMode.REPLICATED_JOB)
HOOKED = replace(
    RUN, run=replace(RUN.run, pre_start=(Hook(command=("migrate",), is_per_replica=True),))
)


async def slow_engine_restart(world: World) -> None:
    """Start a hook, and request updates, a restart, a job and a hold while the engine is away."""
    with errors_are_problems(world):
        cluster = SimCluster(world, managers=1, workers=1, has_storage=True)
        client, host = await start_cluster(cluster), cluster.workers[0].host
        for spec in (*UPDATED, RESTARTED):
            await client.services.create(spec)
        await wait_for_services(cluster)
        await client.services.create(ServiceSpec(name="hooked", task=HOOKED))
        await world.eventually(
            "the hook runs",
            lambda: any(task and task.hooks for task in map(host.find, host.all_held())),
            within_s=5.0,
        )
        before, prepared = host.running(), host.all_held()

        world.rng("fault").choice((host.daemon.stop, host.daemon.hang))()
        await client.tasks.restart("restarted.1")
        await asyncio.sleep(8.0)
        _check_hold(cluster)
        for spec in UPDATED:
            await client.services.change(spec.name, partial(with_release, name="second"))
        await client.services.create(JOB)
        await asyncio.sleep(RESTART_S - 8.0)
        tasks = lifecycle.read_tables(cluster).all(Task)
        if not prepared <= {task.id for task in tasks if task.is_wanted}:
            world.problem(f"violation: {DISTURBED}")

        host.daemon.resume()
        await asyncio.sleep(10.0)
        await client.services.promote("blue-green")
        await asyncio.sleep(10.0)
        _check_outcome(cluster, before)


def _check_hold(cluster: SimCluster) -> None:
    view = lifecycle.read_tables(cluster)
    (volume,) = view.all(Volume)
    if holds.find_hold_blocker(view, volume, 0) is None:
        cluster.world.problem(f"violation: {STRANDED}")


def _check_outcome(cluster: SimCluster, before: set[TaskId]) -> None:
    view = lifecycle.read_tables(cluster)
    states = {row.name: row.update.state for row in view.all(Service) if row.update}
    is_updated = all(states[spec.name] is UpdateState.COMPLETED for spec in UPDATED)
    has_failed = any(task.status.state in FAILURES for task in view.all(Task))
    is_replaced = before.isdisjoint(cluster.workers[0].host.running())
    if has_failed or not (is_updated and is_replaced) or cluster.starts["job.0"] != 1:
        cluster.world.problem(f"violation: {UNFINISHED}: {states}")


async def exits_without_engine(world: World) -> None:
    """A server with a volume dies under a hung engine, and so does a plain worker."""
    with errors_are_problems(world):
        cluster = SimCluster(world, managers=1, workers=2, has_storage=True)
        client, home = await start_cluster(cluster), cluster.workers[0]
        spare = cluster.workers[1].name
        await client.nodes.update(spare, availability=Availability.PAUSE)
        plain = replace(RUN, restart=replace(TASK.restart, may_complete=True))
        for spec in (DATABASE, ServiceSpec(name="worker", task=plain)):
            await client.services.create(spec)
        await wait_for_services(cluster)
        await client.nodes.update(spare, availability=Availability.ACTIVE)
        await asyncio.sleep(10.0)
        ids = {row.spec.name: row.task.id for row in home.host.assignments()}

        home.host.daemon.hang()
        # The agent is now waiting for the engine to list its volumes.
        await asyncio.sleep(POLL_PERIOD_S + 0.5)
        home.host.crash(ids["db"])
        await asyncio.sleep(1.0)
        if is_serving(find(lifecycle.read_tables(cluster), Task, ids["db"])):
            world.problem(f"violation: {DEAD_BUT_SERVING}")
        home.host.crash(ids["worker"])
        await world.eventually(
            NOT_ONE_SHOT, lambda: cluster.starts["worker.1"] == 2, within_s=POLL_PERIOD_S + 2.0
        )
