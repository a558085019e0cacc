"""Most workers are lost at once, and either return or stay away."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from skep.client import Cluster
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import Port, RunSpec, ServiceSpec, TaskSpec, UpdatePolicy
from skep.explain.mass_loss import PACED
from skep.manager.workloads.resources.core.status import service_view
from tests.sim.checkers.updates import is_serving
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.lifecycle import cut_power, read_tables
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.operator_services import with_release
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import all_converged
from tests.sim.scenarios.updates import start_cluster

WORKERS, REPLICAS, SINGLES = 4, 8, 4
CUT_S = 30.0
CONVERGED_WITHIN_S = 20.0
# The node timeout, the documented three minutes, and the time to start a task.
REPAIRED_WITHIN_S = 6.0 + 180.0 + 4.0
FIRST_TASKS_WITHIN_S = 6.0 + 90.0 + 4.0


async def mass_partition(world: World) -> None:
    """Cut three of four workers off from the managers for 30 s, and sometimes kill the leader.

    Only services without a task may get a replacement, and not all of them at once.
    """
    rng = world.rng("mass loss")
    with errors_are_problems(world):
        cluster = SimCluster(world, workers=WORKERS)
        await _deploy(cluster)
        before = cluster.starts.copy()
        lost = rng.sample(cluster.workers, WORKERS - 1)
        for worker in lost:
            cluster.cut_off_from_managers(worker)
            await asyncio.sleep(rng.uniform(0.0, 0.4))
        await asyncio.sleep(CUT_S / 2)
        if not any(problem.text == PACED for problem in _view(cluster, "web").problems):
            raise Violation("the status of web does not report the pacing")
        (survivor,) = (worker for worker in cluster.workers if worker not in lost)
        if sum(bool(port.backends) for port in survivor.kernel.plan.ports) != SINGLES + 1:
            raise Violation("a service that is still running has no backends")
        if rng.random() < 0.5:
            _restart_leader(cluster)
        await asyncio.sleep(CUT_S / 2)
        world.network.heal_all()
        await _converge(cluster)
        moved = sorted(cluster.starts - before)
        if len(moved) >= SINGLES - 1 or any(name.startswith("web") for name in moved):
            raise Violation(f"a short partition moved {moved}")
        await world.eventually("pacing ends", lambda: not _is_pacing(cluster), within_s=35.0)


async def mass_failure(world: World) -> None:
    """Power off three of four workers for good, and replace the leader during the repair."""
    rng = world.rng("mass loss")
    with errors_are_problems(world):
        cluster = SimCluster(world, workers=WORKERS)
        await _deploy(cluster, replicas=3 * REPLICAS)
        lost, deadline = rng.sample(cluster.workers, WORKERS - 1), world.now() + REPAIRED_WITHIN_S
        _power_off(cluster, lost)
        await world.eventually(
            "every service has a task again",
            _have_tasks_outside(cluster, lost),
            within_s=FIRST_TASKS_WITHIN_S,
        )
        if _view(cluster, "web").running > 3 * REPLICAS // 2:
            raise Violation("web was repaired before the services without a task")
        _restart_leader(cluster)
        await world.eventually(
            "the loss is repaired", lambda: all_converged(cluster), within_s=deadline - world.now()
        )
        await world.eventually("pacing ends", lambda: not _is_pacing(cluster), within_s=20.0)


async def mass_loss_in_rollout(world: World) -> None:
    """Cut three of four workers off during an update, for longer than its healthy deadline.

    The update must neither fail nor move the service to the fourth worker.
    """
    keeps_updated_task = world.seed % 2 == 1
    with errors_are_problems(world):
        cluster = SimCluster(world, workers=WORKERS)
        client = await _deploy(cluster, singles=0)
        policy = UpdatePolicy(
            monitor_ns=0, delay_ns=3 * SECOND_NS, healthy_deadline_ns=10 * SECOND_NS
        )
        release = replace(with_release(_spec("web", REPLICAS), "second"), update=policy)
        await client.services.update("web", release)
        await world.eventually("a slot is updated", lambda: bool(_updated(cluster)), within_s=20.0)
        # The update waits for a lost task of the new revision, which must not count as failed.
        node_id = _updated(cluster)[0].node_id
        survivor = next(w for w in cluster.workers if (w.name == node_id) == keeps_updated_task)
        for worker in cluster.workers:
            if worker is not survivor:
                cluster.cut_off_from_managers(worker)
        await asyncio.sleep(CUT_S / 2)
        before = cluster.starts.copy()
        await asyncio.sleep(CUT_S / 2)
        if cluster.starts != before:
            raise Violation(f"the update went on to start {sorted(cluster.starts - before)}")
        world.network.heal_all()
        await world.eventually("the update ends", lambda: _has_update_ended(cluster), within_s=90.0)
        update = _view(cluster, "web").service.update
        if update is None or update.state is not UpdateState.COMPLETED or update.failed_slots:
            raise Violation(f"the partition failed the update: {update and update.message}")


def _spec(name: str, replicas: int) -> ServiceSpec:
    task = TaskSpec(run=RunSpec(command=(name,), stop_grace_ns=SECOND_NS))
    return ServiceSpec(name=name, replicas=replicas, task=task, ports=(Port(target=80),))


async def _deploy(cluster: SimCluster, replicas: int = REPLICAS, singles: int = SINGLES) -> Cluster:
    """Run a replicated service, and a service with one replica on each worker."""
    client = await start_cluster(cluster)
    for spec in (_spec("web", replicas), *(_spec(f"single{n}", 1) for n in range(singles))):
        await client.services.create(spec)
        await _converge(cluster)
    return client


async def _converge(cluster: SimCluster) -> None:
    await cluster.world.eventually(
        "all services converge", lambda: all_converged(cluster), within_s=CONVERGED_WITHIN_S
    )


def _view(cluster: SimCluster, name: str) -> ServiceView:
    tables = read_tables(cluster)
    service = tables.named(Service, name)
    assert service is not None, name
    return service_view(tables, service)


def _updated(cluster: SimCluster) -> list[Task]:
    return [t for t in read_tables(cluster).all(Task) if t.revision > 1 and is_serving(t)]


def _has_update_ended(cluster: SimCluster) -> bool:
    update = _view(cluster, "web").service.update
    return update is not None and not update.state.is_active


def _is_pacing(cluster: SimCluster) -> bool:
    return any(node.is_mass_lost for node in read_tables(cluster).all(Node))


def _have_tasks_outside(cluster: SimCluster, lost: list[Worker]) -> Callable[[], bool]:
    (survivor,) = (worker for worker in cluster.workers if worker not in lost)
    return lambda: len({a.task.service_id for a in survivor.host.assignments()}) == SINGLES + 1


def _power_off(cluster: SimCluster, workers: list[Worker]) -> None:
    for worker in workers:
        cluster.isolate(worker.name)
        cut_power(worker)


def _restart_leader(cluster: SimCluster) -> None:
    leader = cluster.leader()
    assert leader is not None
    process = cluster.world.nodes[leader.config.node_id]
    process.crash()
    process.boot()
