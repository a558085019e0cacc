"""Updates under conditions that are rare in storms."""

from __future__ import annotations

import asyncio

from skep.client import Cluster, connect
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    FailureAction,
    HealthCheck,
    Placement,
    Port,
    PortMode,
    Resources,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.system_memory import SYSTEM_MEMORY_LABEL
from tests.sim.checkers.updates import is_serving
from tests.sim.cluster.cluster import WORKERS, SimCluster, errors_are_problems
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import all_converged

READY_WITHIN_S = 20.0
UPDATED_WITHIN_S = 30.0
# Time until an unresponsive node is marked down and its tasks would be rescheduled.
LOST_AFTER_S = 10.0
# Three consecutive failures are a restart loop.
LOOP_BEGINS_AT = 3
LOOPS_WITHIN_S = 40.0


async def full_house(world: World) -> None:
    """Update a service with one replica per machine while one machine is unschedulable or lost.

    The release must reach all other machines, and then that machine once it returns.
    """
    rng = world.rng("full house")
    spec = ServiceSpec(
        name="web",
        replicas=WORKERS,
        task=TaskSpec(run=RunSpec(command=("web",), stop_grace_ns=SECOND_NS)),
        update=UpdatePolicy(monitor_ns=SECOND_NS, order=rng.choice(tuple(UpdateOrder))),
    )
    match rng.choice(("limit", "host port", "cpu")):
        case "limit":
            placement = Placement(max_replicas_per_node=1)
            spec = replace(spec, task=replace(spec.task, placement=placement))
        case "host port":
            port = Port(target=80, published=8080, mode=PortMode.HOST)
            spec = replace(spec, ports=(port,))
        case "cpu":
            cpu = Resources(cpu_nano=3 * SECOND_NS)
            spec = replace(spec, task=replace(spec.task, reservations=cpu))
            spec = replace(spec, update=replace(spec.update, order=UpdateOrder.STOP_FIRST))
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True)
        client = await start_cluster(cluster)
        await client.services.create(spec)
        await _wait_for_replicas(cluster, WORKERS, READY_WITHIN_S)
        worker, trouble = rng.choice(cluster.workers), rng.choice(("drain", "pause", "loss"))
        if trouble == "loss":
            worker.agent.pause()
            await _wait_for_replicas(cluster, WORKERS - 1, LOST_AFTER_S, is_exact=True)
        else:
            await client.nodes.update(worker.name, availability=Availability(trouble))
        await client.services.update("web", with_release(spec, "second"))
        await _wait_for_release(cluster, WORKERS - 1)
        if trouble == "loss":
            worker.agent.resume()
        else:
            await client.nodes.update(worker.name, availability=Availability.ACTIVE)
        await _wait_for_release(cluster, WORKERS)


async def system_memory(world: World) -> None:
    """Reserve all memory for the system, then drain or lose a machine, and update a service.

    Every task must be replaced, because its reservation has not grown.
    """
    rng = world.rng("system memory")
    run = RunSpec(command=("web",), stop_grace_ns=SECOND_NS)
    spec = ServiceSpec(
        name="web",
        replicas=WORKERS,
        task=TaskSpec(run=run, reservations=Resources(memory_bytes=1 << 30)),
        update=UpdatePolicy(monitor_ns=SECOND_NS, order=rng.choice(tuple(UpdateOrder))),
    )
    is_lost = rng.random() < 0.5
    with errors_are_problems(world):
        # The tasks of a lost machine keep running next to their replacements.
        cluster = SimCluster(world, is_calm=not is_lost)
        client = await start_cluster(cluster)
        await client.services.create(spec)
        await _wait_for_replicas(cluster, WORKERS, READY_WITHIN_S)
        for worker in cluster.workers:
            await client.nodes.update(worker.name, labels_set={SYSTEM_MEMORY_LABEL: "8G"})
        worker = rng.choice(cluster.workers)
        if is_lost:
            worker.agent.pause()
            await asyncio.sleep(LOST_AFTER_S)
        else:
            await client.nodes.update(worker.name, availability=Availability.DRAIN)
        release = replace(with_release(spec, "second").task, reservations=spec.task.reservations)
        await client.services.update("web", replace(spec, task=release))
        await _wait_for_release(cluster, WORKERS)


async def one_is_full(world: World) -> None:
    """Update a global service with a release that does not fit on one machine.

    All other machines must get it immediately, and that machine once it has capacity.
    """
    rng = world.rng("one is full")
    run = RunSpec(command=("web",), stop_grace_ns=SECOND_NS)
    small, large, rest = (Resources(cpu_nano=int(n * SECOND_NS)) for n in (1, 2, 2.5))
    spec = ServiceSpec(
        name="web",
        mode=ServiceMode.GLOBAL,
        task=TaskSpec(run=run, reservations=small),
        update=UpdatePolicy(
            monitor_ns=SECOND_NS,
            order=rng.choice(tuple(UpdateOrder)),
            failure_action=FailureAction.ROLLBACK,
            healthy_deadline_ns=10 * SECOND_NS,
        ),
    )
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True)
        client = await start_cluster(cluster)
        placement = Placement(constraints=(f"node.hostname == {rng.choice(cluster.workers).name}",))
        filler = TaskSpec(run=run, reservations=rest, placement=placement)
        await client.services.create(ServiceSpec(name="db", task=filler))
        await client.services.create(spec)
        await _wait_for_replicas(cluster, WORKERS, READY_WITHIN_S)
        release = replace(spec, task=replace(spec.task, reservations=large))
        await client.services.update("web", release)
        await _wait_for_release(cluster, WORKERS - 1)
        await client.services.remove("db")
        await _wait_for_release(cluster, WORKERS)


async def one_refuses(world: World) -> None:
    """Update a global service with a release that one machine cannot prepare.

    All other machines must get it immediately, and that machine once it recovers.
    """
    rng = world.rng("one refuses")
    policy = UpdatePolicy(monitor_ns=SECOND_NS, parallelism=rng.choice((1, 2)))
    spec = ServiceSpec(
        name="web",
        mode=ServiceMode.GLOBAL,
        task=TaskSpec(run=RunSpec(command=("web",), stop_grace_ns=SECOND_NS)),
        update=replace(policy, order=rng.choice(tuple(UpdateOrder))),
    )
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True)
        client = await start_cluster(cluster)
        await client.services.create(spec)
        await _wait_for_replicas(cluster, WORKERS, READY_WITHIN_S)
        host = rng.choice(cluster.workers).host
        host.behavior = TaskBehavior(prepare_error=1.0, is_final=1.0)
        await client.services.update("web", with_release(spec, "second"))
        await _wait_for_release(cluster, WORKERS - 1)
        host.behavior = TaskBehavior()
        await _wait_for_release(cluster, WORKERS)


async def misspelt(world: World) -> None:
    """Deploy a nonexistent image. All replicas must keep running, and a fixed release must roll
    out.
    """
    rng = world.rng("misspelt")
    parallelism = rng.choice((0, 1, 2))
    spec = ServiceSpec(
        name="web",
        replicas=WORKERS,
        task=TaskSpec(run=RunSpec(command=("web",), stop_grace_ns=SECOND_NS)),
        update=UpdatePolicy(
            parallelism=parallelism,
            monitor_ns=SECOND_NS,
            failure_action=rng.choice((FailureAction.PAUSE, FailureAction.ROLLBACK)),
        ),
    )
    if rng.random() < 0.5:
        # With a host port, no node can run both the old and the new task.
        spec = replace(spec, ports=(Port(target=80, published=8080, mode=PortMode.HOST),))
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True)
        client = await start_cluster(cluster)
        await client.services.create(spec)
        await wait_for_services(cluster)
        before = dict(cluster.starts)
        await client.services.update("web", with_release(spec, "second", Bad.IMAGE))

        def is_abandoned() -> bool:
            service = _service(cluster)
            update = service.update if service is not None else None
            return update is not None and update.state in (
                UpdateState.PAUSED,
                UpdateState.ROLLBACK_COMPLETED,
            )

        await world.eventually("the update is abandoned", is_abandoned, within_s=UPDATED_WITHIN_S)
        assert len(_serving(cluster, is_right=False)) == WORKERS
        assert cluster.starts == before
        await client.services.update("web", with_release(spec, "third"))
        await _wait_for_release(cluster, WORKERS)


async def rare_tests(world: World) -> None:
    """Check that a ten-minute health check interval delays neither startup nor updates."""
    rng = world.rng("rare tests")
    health = HealthCheck(test=("CMD", "true"), interval_ns=600 * SECOND_NS, timeout_ns=SECOND_NS)
    spec = ServiceSpec(
        name="web",
        replicas=3,
        task=TaskSpec(run=RunSpec(command=("web",), health=health, stop_grace_ns=SECOND_NS)),
        update=UpdatePolicy(
            parallelism=rng.choice((0, 1)),
            monitor_ns=SECOND_NS,
            order=rng.choice(tuple(UpdateOrder)),
        ),
    )
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True)
        client = await start_cluster(cluster)
        await client.services.create(spec)
        await _wait_for_replicas(cluster, 3, READY_WITHIN_S)
        await client.services.update("web", with_release(spec, "second"))
        await _wait_for_release(cluster, 3)


async def hanging(world: World) -> None:
    """Deploy tasks that neither start nor fail. The update must be abandoned at its deadline."""
    spec = ServiceSpec(
        name="web",
        task=TaskSpec(run=RunSpec(command=("web",), stop_grace_ns=SECOND_NS)),
        update=UpdatePolicy(
            order=UpdateOrder.START_FIRST,
            failure_action=FailureAction.PAUSE,
            healthy_deadline_ns=2 * SECOND_NS,  # Two hung calls always take longer.
        ),
    )
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True)
        client = await start_cluster(cluster)
        await client.services.create(spec)
        await wait_for_services(cluster)
        for worker in cluster.workers:
            worker.host.behavior = TaskBehavior(hang=1.0)
        await client.services.update("web", with_release(spec, "second"))

        def is_abandoned() -> bool:
            service = _service(cluster)
            update = service.update if service is not None else None
            return update is not None and update.state is UpdateState.PAUSED

        await world.eventually("the update is abandoned", is_abandoned, within_s=LOST_AFTER_S)


async def open_order(world: World) -> None:
    """Update a service that has a health check and no explicit update order.

    Its only task must be replaced without downtime, or restored if the release is bad. If no
    machine has capacity for two tasks, a good release must still roll out.
    """
    rng = world.rng("open order")
    is_full, bad = rng.random() < 0.5, rng.choice((None, Bad.CRASH, Bad.START))
    cpu = Resources(cpu_nano=3 * SECOND_NS if is_full else None)
    run = RunSpec(
        command=("web", "{{.Task.Address}}"),
        health=HealthCheck(test=("CMD", "true"), interval_ns=SECOND_NS),
        stop_grace_ns=SECOND_NS,
    )
    count = WORKERS if is_full else 1
    spec = ServiceSpec(name="web", replicas=count, task=TaskSpec(run=run, reservations=cpu))
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True)
        client = await start_cluster(cluster)
        await client.services.create(spec)
        await _wait_for_replicas(cluster, count, READY_WITHIN_S)
        await client.services.update("web", with_release(spec, "second", bad))

        def is_over() -> bool:
            if not is_full and not _serving(cluster, is_right=False):
                raise Violation("the service was interrupted")
            service = _service(cluster)
            update = service.update if service is not None else None
            expected = UpdateState.ROLLBACK_COMPLETED if bad else UpdateState.COMPLETED
            return update is not None and update.state is expected

        what = "the update or rollback finishes"
        await world.eventually(what, is_over, within_s=UPDATED_WITHIN_S)
        await _wait_for_replicas(cluster, count, READY_WITHIN_S)


async def restart_loop(world: World) -> None:
    """Run a service with a single task that always exits a few seconds after starting.

    The service must never be reported as converged until it is repaired.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True)
        spec = ServiceSpec(
            name="web",
            mode=world.rng("restart loop").choice((ServiceMode.REPLICATED, ServiceMode.GLOBAL)),
            task=TaskSpec(
                run=RunSpec(command=("web",), stop_grace_ns=SECOND_NS),
                placement=Placement(constraints=(f"node.hostname == {cluster.workers[0].name}",)),
            ),
        )
        client = await start_cluster(cluster)
        await client.services.create(with_release(spec, "first", Bad.LATE))

        def has_restarted() -> bool:
            return min(cluster.starts.values(), default=0) > LOOP_BEGINS_AT

        await world.eventually(
            "the task is in a restart loop", has_restarted, within_s=LOOPS_WITHIN_S
        )
        deadline = world.now() + LOOPS_WITHIN_S
        while world.now() < deadline:
            view = await client.services.get("web")
            if view.is_converged:
                raise Violation("converged between two failures")
            await asyncio.sleep(0.5)
        await client.services.update("web", with_release(spec, "second"))
        await cluster.world.eventually(
            "the service converges", lambda: all_converged(cluster), within_s=UPDATED_WITHIN_S
        )


async def start_cluster(cluster: SimCluster) -> Cluster:
    """Boot the cluster, wait for all workers to register, and return a client."""
    cluster.boot()

    def are_registered() -> bool:
        leader = cluster.leader()
        sessions = leader.leader.dispatcher if leader is not None else None
        return sessions is not None and sessions.session_count == len(cluster.workers)

    await cluster.world.eventually(
        "all workers are registered", are_registered, within_s=READY_WITHIN_S
    )
    env = cluster.world.node("operator").boot()
    return connect(cluster.control_addresses, env=env, deadline_s=READY_WITHIN_S)


async def wait_for_services(cluster: SimCluster) -> None:
    """Wait until all services have converged."""
    await cluster.world.eventually(
        "all services converge", lambda: all_converged(cluster), within_s=READY_WITHIN_S
    )


async def replace_only_task(cluster: SimCluster, client: Cluster, service: str) -> None:
    """Remove a service's only task, and wait for its replacement."""
    before = cluster.starts[f"{service}.1"]
    (task,) = await client.tasks.list(service=service)
    await client.tasks.remove(task.id)
    await cluster.world.eventually(
        "a replacement starts",
        lambda: cluster.starts[f"{service}.1"] > before,
        within_s=READY_WITHIN_S,
    )
    await wait_for_services(cluster)


async def _wait_for_replicas(
    cluster: SimCluster, count: int, within_s: float, *, is_exact: bool = False
) -> None:
    def has_replicas() -> bool:
        serving = len(_serving(cluster, is_right=False))
        return serving == count if is_exact else serving >= count

    await cluster.world.eventually(f"{count} replicas", has_replicas, within_s=within_s)


async def _wait_for_release(cluster: SimCluster, count: int) -> None:
    """Wait until the update has completed and this many replicas run the new release."""

    def is_released() -> bool:
        service = _service(cluster)
        update = service.update if service is not None else None
        is_over = update is not None and update.state is UpdateState.COMPLETED
        return is_over and len(_serving(cluster, is_right=True)) >= count

    what = f"{count} replicas of the new release"
    await cluster.world.eventually(what, is_released, within_s=UPDATED_WITHIN_S)


def _service(cluster: SimCluster) -> Service | None:
    leader = cluster.leader()
    return leader.store.tables.named(Service, "web") if leader is not None else None


def _serving(cluster: SimCluster, *, is_right: bool) -> set[int]:
    """Return the serving slots, optionally only those on the current revision."""
    leader, service = cluster.leader(), _service(cluster)
    if leader is None or service is None:
        return set()
    return {
        task.slot
        for task in leader.store.tables.tasks_of_service(service.id)
        if is_serving(task) and (not is_right or task.revision == service.task_revision)
    }
