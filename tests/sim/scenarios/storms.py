"""The main scenarios: random operations with all fault types (storms), and without faults."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable

from skep.domain.base import NodeId
from skep.domain.groups import owner_in
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.authority import NODE_LIFETIME_S, Authority
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Revision, Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.store import Store
from skep.manager.workloads.resources.core.status import service_view
from skep.netproxy.core.holding import HOLDER_ID
from tests.sim.checkers.connectivity import is_held, list_connectivity_problems
from tests.sim.cluster import operator_networks, operator_storage
from tests.sim.cluster.cluster import (
    SimCluster,
    calm_workers,
    errors_are_problems,
    lose_most_workers,
    make_nemesis,
    run_operator,
)
from tests.sim.cluster.operator import Operator
from tests.sim.cluster.operator_services import has_host_port, is_as_acknowledged
from tests.sim.cluster.overlay import Overlay
from tests.sim.cluster.plane import targets
from tests.sim.environment.identities import new_authority
from tests.sim.environment.nemesis import FAMILY_SHARE, Nemesis
from tests.sim.environment.world import Violation, World

STORM_S = 30.0
CALM_S = 40.0
# Measured from healing. Elections and registrations take a few seconds, a node that was marked down
# has a grace period of 6 s, and a slot with a task that never reported its exit waits for 30 s.
CONVERGED_WITHIN_S = 100.0
POLL_INTERVAL_S = 0.5
# Fraction of worlds that end by removing everything, which is slow and varies little.
TEARDOWN_PROBABILITY = 0.1
DAEMON_FAULTS = 6


async def storm(world: World) -> None:
    """Create, change and remove services under all fault types, then heal and check convergence."""
    await _storm(world, None)


async def storm_with_datagrams(world: World) -> None:
    """Run a storm with heartbeats sent as datagrams, many of which are lost."""
    world.send_datagrams()
    await _storm(world, new_authority(NODE_LIFETIME_S))


async def storm_with_hooks(world: World) -> None:
    """Run a storm with lifecycle hooks. Each hook must run once per task, and in order."""
    await _storm(world, None, has_hooks=True)


async def storm_with_mass_loss(world: World) -> None:
    """Run a storm in which most workers are also lost at once."""
    await _storm(world, None, has_mass_loss=True)


async def storm_with_lossy_paths(world: World) -> None:
    """Run a storm in which netproxies probe their paths, some of which are lossy or slow."""
    await _storm(world, None, has_lossy_paths=True)


async def _storm(
    world: World,
    authority: Authority | None,
    *,
    has_hooks: bool = False,
    has_mass_loss: bool = False,
    has_lossy_paths: bool = False,
) -> None:
    with errors_are_problems(world):
        has_storage = operator_storage.is_drawn(world)
        cluster = SimCluster(world, has_storage=has_storage, authority=authority)
        nemesis, overlay = make_nemesis(cluster), Overlay()
        if has_lossy_paths:
            _impair_paths(cluster, overlay)
        cluster.boot()
        operator = await run_operator(cluster, world.now() + STORM_S)
        operator.has_hooks = has_hooks
        if has_mass_loss:
            nemesis.later(STORM_S / 3, lambda: lose_most_workers(cluster, nemesis))
        schedule_daemon_faults(cluster, nemesis)
        await nemesis.run(STORM_S)
        nemesis.heal()
        overlay.loss.clear()
        overlay.delays_s.clear()
        calm_workers(cluster)
        await converge(cluster, operator)
        await empty(cluster, operator)


def schedule_daemon_faults(cluster: SimCluster, nemesis: Nemesis) -> None:
    """Stop or suspend Docker daemons, or make them forget their containers, during a storm."""
    rng = cluster.world.rng("daemons")
    if not cluster.has_storage or rng.random() >= FAMILY_SHARE:
        return
    for _ in range(rng.randint(1, DAEMON_FAULTS)):
        daemon, start_s = rng.choice(cluster.workers).host.daemon, rng.uniform(0.0, STORM_S)
        nemesis.later(start_s, rng.choice((daemon.stop, daemon.hang, daemon.forget)))
        nemesis.later(start_s + rng.uniform(1.0, STORM_S), daemon.resume)


def _impair_paths(cluster: SimCluster, overlay: Overlay) -> None:
    """Make all paths of one worker lossy, and a few other directions lossy or slow."""
    rng, names = cluster.world.rng("lossy paths"), [worker.name for worker in cluster.workers]
    for worker in cluster.workers:
        worker.overlay = overlay
    links, victim = list(itertools.permutations(names, 2)), rng.choice(names)
    overlay.loss = {link: rng.uniform(0.02, 0.6) for link in rng.sample(links, 3)}
    overlay.loss |= {link: 0.25 for link in links if victim in link}
    overlay.delays_s = {link: rng.uniform(0.05, 0.7) for link in rng.sample(links, 3)}
    cluster.world.trace.fault("lossy_paths", victim)


async def calm(world: World) -> None:
    """Run without faults. No task may be signaled while a netproxy still routes to it."""
    await _run_without_faults(world, is_restless=False)


async def drains(world: World) -> None:
    """Run without faults while nodes are frequently drained and reactivated."""
    await _run_without_faults(world, is_restless=True)


async def _run_without_faults(world: World, *, is_restless: bool) -> None:
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=operator_storage.is_drawn(world))
        cluster.boot()
        operator = await run_operator(cluster, world.now() + CALM_S)
        operator.is_restless = is_restless
        await asyncio.sleep(CALM_S)
        await converge(cluster, operator)
        await empty(cluster, operator)
        if cluster.checker.nodes_down:
            raise Violation(f"{cluster.checker.nodes_down} nodes were marked down")


async def converge(cluster: SimCluster, operator: Operator) -> float:
    """Wait until the cluster matches the acknowledged state, and return the elapsed seconds."""
    world = cluster.world
    started_at = world.now()
    while problems := list_convergence_problems(cluster, operator):
        if world.now() - started_at > CONVERGED_WITHIN_S:
            raise Violation(
                f"not converged after {CONVERGED_WITHIN_S} s: {'; '.join(problems[:8])}"
            )
        await asyncio.sleep(POLL_INTERVAL_S)
        world.check()
    for node in cluster.managers.values():
        node.store.tables.check_invariants()
    elapsed_s = world.now() - started_at
    outcomes = sorted((state.value, count) for state, count in cluster.checker.updates.ends.items())
    world.trace.note("end", f"converged after {elapsed_s:.1f} s, update outcomes: {dict(outcomes)}")
    return elapsed_s


async def wait_for_nodes(cluster: SimCluster) -> None:
    """Wait until every worker has a session with the leader."""

    def are_ready() -> bool:
        leader = cluster.leader()
        sessions = leader.leader.dispatcher if leader else None
        return sessions is not None and sessions.session_count == len(cluster.workers)

    await cluster.world.eventually("all nodes return", are_ready, within_s=CONVERGED_WITHIN_S)


async def empty(cluster: SimCluster, operator: Operator) -> None:
    """Occasionally remove everything, and check that all resources are released."""
    if cluster.world.rng("end").random() >= TEARDOWN_PROBABILITY:
        return
    await operator.empty(cluster.world.node("cleaner").boot())
    await converge(cluster, operator)
    leader = cluster.leader()
    assert leader is not None
    tables = leader.store.tables
    if leftovers := operator_networks.leftovers(tables) + operator_storage.leftovers(tables):
        raise Violation(f"left behind: {', '.join(leftovers)}")


def list_convergence_problems(cluster: SimCluster, operator: Operator) -> list[str]:
    """Describe why the cluster has not converged. An empty list means that it has."""
    problems, leader = list_operator_problems(cluster, operator), cluster.leader()
    if leader is None or operator.waits_for or operator.has_stack_work():
        return problems
    return (
        problems
        + list_machine_problems(cluster, leader.store.tables)
        + list_replication_problems(cluster)
    )


def list_operator_problems(cluster: SimCluster, operator: Operator) -> list[str]:
    """Describe what the operator waits for, and what differs from its acknowledged writes."""
    if operator.waits_for:
        problems = _slots(cluster, operator)
        return [f"the operator waits for {operator.waits_for}", *problems]
    if operator.has_stack_work():
        return ["the operator has not handled the stack's failed update yet"]
    leader = cluster.leader()
    if leader is None or len(cluster.up_managers()) < len(cluster.managers):
        return ["no leader, or not all managers are up"]
    tables = leader.store.tables
    return [
        *_services(operator, tables),
        *operator_networks.list_network_problems(operator.networks, tables, operator.is_foreign),
        *operator_storage.list_storage_problems(operator.storage, tables),
    ]


def list_replication_problems(cluster: SimCluster) -> list[str]:
    """Describe the managers and netproxies that differ from the leader, which must exist."""
    leader = cluster.leader()
    assert leader is not None
    problems = [
        f"{name} is at {node.store.version}, the leader at {leader.store.version}"
        for name, node in cluster.managers.items()
        if node.store.version != leader.store.version
    ]
    problems += list_netproxy_problems(cluster, leader.store)
    if not problems:
        states = {b"".join(node.store.snapshot()) for node in cluster.up_managers()}
        problems += ["the managers' states differ"] if len(states) > 1 else []
    return problems


def _services(operator: Operator, tables: Tables) -> list[str]:
    """Describe the services that differ from their acknowledged spec or are missing tasks."""
    services = {row.name: row for row in tables.all(Service) if not operator.is_foreign(row.name)}
    problems = []
    if services.keys() != operator.wanted.keys():
        problems.append(f"services are {sorted(services)}, expected {sorted(operator.wanted)}")
    for name, spec in operator.wanted.items():
        service = services.get(name)
        if service is None:
            continue
        rows = tuple(row for row in tables.all(Revision) if row.service_id == service.id)
        if not is_as_acknowledged(service, spec, rows):
            raise Violation(f"{name} has lost an acknowledged spec")
        if not service_view(tables, service).is_converged:
            problems.append(_describe_service(service, tables))
        tasks = list(tables.tasks_of_service(service.id))
        current = [task for task in tasks if is_serving(task)]
        current = [task for task in current if task.revision == service.task_revision]
        outdated = [task for task in tasks if not task.is_terminal and task not in current]
        if len(current) != service.spec.replicas or outdated:
            text = ", ".join(_describe_task(task) for task in outdated)
            problems.append(
                f"{name} has {len(current)} up-to-date tasks, and {text or 'no other tasks'}"
            )
    return problems


def _slots(cluster: SimCluster, operator: Operator) -> list[str]:
    """Describe the services that the operator is waiting for."""
    leader = cluster.leader()
    if leader is None:
        return []
    tables = leader.store.tables
    waiting = operator.waits_for.split(", ")
    return [
        _describe_service(service, tables)
        for service in tables.all(Service)
        if service.name in waiting
    ]


def describe_services(
    tables: Tables, is_selected: Callable[[str], bool] = lambda _: True
) -> list[str]:
    """Describe the services that have not converged, among those with a selected name."""
    rows = (row for row in tables.all(Service) if is_selected(row.name))
    services = (row for row in rows if not service_view(tables, row).is_converged)
    return [_describe_service(service, tables) for service in services]


def _describe_service(service: Service, tables: Tables) -> str:
    status = service.update
    tasks = [task for task in tables.tasks_of_service(service.id) if task.is_wanted]
    text = "never updated"
    if status is not None:
        text = f"{status.state.value} ({status.message}; {status.policy})"
    return (
        f"{service.name} is at {service.revision} (tasks {service.task_revision}) of "
        f"{service.spec.replicas} replicas, {text}, with "
        f"{'; '.join(_describe_task(task) for task in tasks)}"
    )


def _describe_task(task: Task) -> str:
    return (
        f"{task.name}/{task.id[:5]} {task.status.state.value}/{task.desired_state.value} on "
        f"{task.node_id} r{task.revision} {task.status.error}"
    )


def list_machine_problems(cluster: SimCluster, tables: Tables) -> list[str]:
    """Describe the machines with unexpected, missing or leftover tasks, or the wrong
    dependencies.
    """
    problems: list[str] = []
    tasks = list(tables.all(Task))
    task_ids = {task.id for task in tasks}
    for worker in cluster.workers:
        desired = {
            task.id
            for task in tasks
            if task.node_id == worker.name
            and task.desired_state is DesiredState.RUNNING
            and task.status.state is TaskState.RUNNING
        }
        running = worker.host.running()
        if running != desired:
            problems.append(f"{worker.name} runs unexpected tasks {sorted(running - desired)}")
            problems.append(f"{worker.name} is missing tasks {sorted(desired - running)}")
        if leftovers := worker.host.all_held() - task_ids:
            problems.append(f"{worker.name} has leftovers of {sorted(leftovers)}")
        node_id = NodeId(worker.name)
        problems += cluster.checker.storage.missing_dependencies(
            node_id, worker.dependencies, tables
        )
    return problems


def _is_attached(spec: ServiceSpec) -> bool:
    """Return whether a service's tasks have their own network namespace."""
    mode = spec.task.run.container.network_mode
    return mode != "host" and not owner_in(mode)


def list_netproxy_problems(cluster: SimCluster, store: Store) -> list[str]:
    """Describe the netproxies that are behind the store or route to the wrong tasks."""
    serving: list[tuple[Task, bool]] = []
    for task in store.tables.all(Task):
        service = store.tables.get(Service, task.service_id)
        if service is not None and service.ports and is_serving(task):
            serving.append((task, has_host_port(service.spec)))
    problems = []
    for worker in cluster.workers:
        version = worker.progress.applied_version
        # A host-mode port routes only to tasks on its node.
        expected = {
            task.id for task, is_local in serving if not is_local or task.node_id == worker.name
        }
        if any(row.ports and is_held(row) for row in store.tables.all(Service)):
            expected.add(HOLDER_ID)
        if version != store.version or targets(worker.plane.listeners) != expected:
            problems.append(
                f"netproxy of {worker.name} is at version {version}, the store at {store.version}"
            )
        node = store.tables.get(Node, worker.name)
        if node is not None:
            running = {row.task.id for row in worker.host.assignments() if _is_attached(row.spec)}
            problems += list_connectivity_problems(store.tables, node, worker.kernel, running)
    return problems
