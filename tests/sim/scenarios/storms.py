"""The main scenarios: a storm with all faults, and calm days without any."""

from __future__ import annotations

import asyncio

from skep.domain.base import NodeId
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.authority import NODE_LIFE_S, Authority
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Revision, Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.manager.resources.core.status import service_view
from skep.manager.store.core.tables import Tables
from skep.manager.store.store import Store
from tests.sim.checkers.connectivity import why_not_connected
from tests.sim.cluster import operator_networks, operator_storage
from tests.sim.cluster.cluster import (
    SimCluster,
    calm_plane,
    errors_are_problems,
    make_nemesis,
    run_operator,
)
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.operator import Operator
from tests.sim.cluster.operator_services import has_host_port, is_as_acknowledged
from tests.sim.cluster.plane import targets
from tests.sim.environment.identities import new_authority
from tests.sim.environment.world import Violation, World

STORM_S = 30.0
CALM_S = 40.0
# After healing: elections and registrations take a few seconds, a node that was considered down has
# a grace period of 6 s, and a slot whose task never reported its end waits for half a minute.
CONVERGED_WITHIN_S = 100.0
LOOK_S = 0.5
# The share of worlds that end by removing everything, which takes long and is always much the same.
EMPTIED = 0.1


async def storm(world: World) -> None:
    """All faults while services are created, changed and removed; then all must be well after
    healing."""
    await _storm(world, None)


async def storm_with_datagrams(world: World) -> None:
    """The same, with heartbeats by datagram, many of which get lost."""
    world.send_datagrams()
    await _storm(world, new_authority(NODE_LIFE_S))


async def storm_with_hooks(world: World) -> None:
    """The same, with services that have hooks: each runs once in a task, and in its order."""
    await _storm(world, None, has_hooks=True)


async def _storm(world: World, authority: Authority | None, *, has_hooks: bool = False) -> None:
    with errors_are_problems(world):
        has_storage = operator_storage.is_drawn(world)
        cluster = SimCluster(world, has_storage=has_storage, authority=authority)
        nemesis = make_nemesis(cluster)
        cluster.boot()
        operator = await run_operator(cluster, world.now() + STORM_S)
        operator.has_hooks = has_hooks
        await nemesis.run(STORM_S)
        nemesis.heal()
        for worker in cluster.workers:
            worker.host.behavior = TaskBehavior()
            calm_plane(worker.plane_behavior)
        await converge(cluster, operator)
        await empty(cluster, operator)


async def calm(world: World) -> None:
    """No faults: then no task gets its stop signal while a netproxy may still send to it."""
    await _calm_days(world, is_restless=False)


async def drains(world: World) -> None:
    """The same, while nodes are drained and returned all the time."""
    await _calm_days(world, is_restless=True)


async def _calm_days(world: World, *, is_restless: bool) -> None:
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=operator_storage.is_drawn(world))
        cluster.boot()
        operator = await run_operator(cluster, world.now() + CALM_S)
        operator.is_restless = is_restless
        await asyncio.sleep(CALM_S)
        await converge(cluster, operator)
        await empty(cluster, operator)
        if cluster.checker.nodes_down:
            raise Violation(f"{cluster.checker.nodes_down} nodes are considered down")


async def converge(cluster: SimCluster, operator: Operator) -> float:
    """Wait until everything is as it was last acknowledged; returns the seconds."""
    world = cluster.world
    begin = world.now()
    while why := why_not_converged(cluster, operator):
        if world.now() - begin > CONVERGED_WITHIN_S:
            raise Violation(f"not converged after {CONVERGED_WITHIN_S} s: {'; '.join(why[:8])}")
        await asyncio.sleep(LOOK_S)
        world.check()
    for node in cluster.managers.values():
        node.store.tables.check_invariants()
    took_s = world.now() - begin
    ends = sorted((state.value, count) for state, count in cluster.checker.updates.ends.items())
    world.trace.note("end", f"converged after {took_s:.1f} s, of changes {dict(ends)}")
    return took_s


async def empty(cluster: SimCluster, operator: Operator) -> None:
    """At times, remove everything; then all resources must have been released."""
    if cluster.world.rng("end").random() >= EMPTIED:
        return
    await operator.empty(cluster.world.node("cleaner").boot())
    await converge(cluster, operator)
    leader = cluster.leader()
    assert leader is not None
    tables = leader.store.tables
    if left := operator_networks.leftovers(tables) + operator_storage.leftovers(tables):
        raise Violation(f"left behind: {', '.join(left)}")


def why_not_converged(cluster: SimCluster, operator: Operator) -> list[str]:
    """Remaining problems, for a person."""
    if operator.waits_for:
        why = _slots(cluster, operator)
        return [f"the operator waits for {operator.waits_for}", *why]
    if operator.has_stack_work():
        return ["the operator has not handled the stack's failed update yet"]
    leader = cluster.leader()
    if leader is None or len(cluster.up_managers()) < len(cluster.managers):
        return ["no leader, or not all managers are up"]
    why = [
        f"{name} is at {node.store.version}, the leader at {leader.store.version}"
        for name, node in cluster.managers.items()
        if node.store.version != leader.store.version
    ]
    why += _services(operator, leader.store.tables)
    why += operator_networks.why_not_right(operator.networks, leader.store.tables)
    why += operator_storage.why_not_kept(operator.storage, leader.store.tables)
    why += wrong_machines(cluster, leader.store.tables)
    why += wrong_proxies(cluster, leader.store)
    if not why:
        states = {b"".join(node.store.snapshot()) for node in cluster.up_managers()}
        why += ["the managers' states differ"] if len(states) > 1 else []
    return why


def _services(operator: Operator, tables: Tables) -> list[str]:
    """Every service is as it was last acknowledged, and all its tasks run."""
    services = {service.name: service for service in tables.all(Service)}
    why = []
    if services.keys() != operator.wanted.keys():
        why.append(f"services are {sorted(services)}, wanted {sorted(operator.wanted)}")
    for name, spec in operator.wanted.items():
        service = services.get(name)
        if service is None:
            continue
        rows = tuple(row for row in tables.all(Revision) if row.service_id == service.id)
        if not is_as_acknowledged(service, spec, rows):
            raise Violation(f"{name} has lost an acknowledged spec")
        if not service_view(tables, service).is_converged:
            why.append(_story(service, tables))
        tasks = list(tables.tasks_of_service(service.id))
        right = [task for task in tasks if is_serving(task)]
        right = [task for task in right if task.revision == service.task_revision]
        others = [task for task in tasks if not task.is_terminal and task not in right]
        if len(right) != service.spec.replicas or others:
            text = ", ".join(_tell(task) for task in others)
            why.append(f"{name} has {len(right)}, and {text or 'no others'}")
    return why


def _slots(cluster: SimCluster, operator: Operator) -> list[str]:
    """The state of the services that the operator waits for."""
    leader = cluster.leader()
    if leader is None:
        return []
    tables = leader.store.tables
    waiting = operator.waits_for.split(", ")
    return [_story(each, tables) for each in tables.all(Service) if each.name in waiting]


def describe_services(tables: Tables) -> list[str]:
    """Describe the services that have not converged."""
    services = (row for row in tables.all(Service) if not service_view(tables, row).is_converged)
    return [_story(service, tables) for service in services]


def _story(service: Service, tables: Tables) -> str:
    status = service.update
    tasks = [task for task in tables.tasks_of_service(service.id) if task.is_wanted]
    text = "never updated"
    if status is not None:
        text = f"{status.state.value} ({status.message}; {status.policy})"
    return (
        f"{service.name} is at {service.revision} (tasks {service.task_revision}) of "
        f"{service.spec.replicas} replicas, {text}, with {'; '.join(_tell(task) for task in tasks)}"
    )


def _tell(task: Task) -> str:
    return (
        f"{task.name}/{task.id[:5]} {task.status.state.value}/{task.desired_state.value} on "
        f"{task.node_id} r{task.revision} {task.status.error}"
    )


def wrong_machines(cluster: SimCluster, tables: Tables) -> list[str]:
    """The processes on machines are the wanted ones, with what they need, and nothing else is
    left."""
    why: list[str] = []
    tasks = list(tables.all(Task))
    known = {task.id for task in tasks}
    for worker in cluster.workers:
        wanted = {
            task.id
            for task in tasks
            if task.node_id == worker.name
            and task.desired_state is DesiredState.RUNNING
            and task.status.state is TaskState.RUNNING
        }
        running = worker.host.running()
        if running != wanted:
            why.append(f"{worker.name} runs {sorted(running - wanted)} too many")
            why.append(f"{worker.name} lacks {sorted(wanted - running)}")
        if leftovers := worker.host.all_held() - known:
            why.append(f"{worker.name} has leftovers of {sorted(leftovers)}")
        node_id = NodeId(worker.name)
        why += cluster.checker.storage.missing_dependencies(node_id, worker.dependencies, tables)
    return why


def wrong_proxies(cluster: SimCluster, store: Store) -> list[str]:
    """Every netproxy has applied the last version, and sends connections to the right tasks."""
    serving: list[tuple[Task, bool]] = []
    for task in store.tables.all(Task):
        service = store.tables.get(Service, task.service_id)
        if service is not None and service.ports and is_serving(task):
            serving.append((task, has_host_port(service.spec)))
    why = []
    for worker in cluster.workers:
        version = worker.progress.applied_version
        # A port of a node leads to tasks that run.
        right = {
            task.id for task, is_local in serving if not is_local or task.node_id == worker.name
        }
        if version != store.version or targets(worker.plane.listeners) != right:
            why.append(f"netproxy of {worker.name} is at {version}, not {store.version}")
        node = store.tables.get(Node, worker.name)
        if node is not None:
            running = worker.host.running()
            why += why_not_connected(store.tables, node, worker.kernel, running)
    return why
