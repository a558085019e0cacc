"""Projects a service and its tasks onto the endpoints that netproxies receive."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Set
from dataclasses import dataclass

from skep.domain.base import NodeId, TaskId, replace
from skep.domain.members import find_leader
from skep.domain.messages.endpoints import (
    Endpoint,
    NetworkAttachment,
    ServiceEndpoints,
    is_placed,
    is_serving,
)
from skep.domain.rows.listening import Listening
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import DOCKER
from skep.domain.storage import has_writable_storage
from skep.manager.orchestration.endpoints.core.canary import divide_traffic


@dataclass(frozen=True, kw_only=True)
class ServiceContext:
    """What the projection of a service needs from other rows."""

    stack: str = ""
    """Name of the service's stack."""
    account: str = ""
    """The account that is charged for the service's metric series."""
    hostname_of: Callable[[Task], str] = lambda task: ""
    """Returns the container hostname of a task."""
    down_nodes: Set[NodeId] = frozenset()
    mass_lost_nodes: Set[NodeId] = frozenset()


def project_service(
    service: Service,
    tasks: Iterable[Task],
    networks: Iterable[NetworkAttachment],
    context: ServiceContext | None = None,
) -> ServiceEndpoints | None:
    """Return the endpoints of a service on the given networks.

    Returns:
        None if the service has no ports, networks or routes, or if it is being removed and has no
            attached tasks left.
    """
    context = context or ServiceContext()
    on_networks, routing = tuple(networks), routing_of(service.spec)
    is_leaving = service.is_removing or service.handover is not None
    if not (is_leaving or service.ports or on_networks or routing.labels):
        return None
    placed = sorted((t for t in tasks if is_placed(t)), key=lambda t: t.id)
    budget = service.spec.disruption_budget
    group = "" if budget is None else budget.group
    if service.is_removing:
        others = tuple(_project_others(service, placed, context))
        if not others:
            return None
        return ServiceEndpoints(
            service_id=service.id,
            name=service.name,
            inactive_endpoints=others,
            stack=context.stack,
            is_removing=True,
            budget_group=group,
        )
    placed = _with_last_resort(service, placed, context.mass_lost_nodes)
    if any(task.instance for task in placed):
        placed = _with_incomplete_instances(placed)
    withheld, split = divide_traffic(service, placed, is_routed=bool(routing.ports))
    unnamed: tuple[Endpoint, ...] = ()
    if withheld:
        # Without a name rank, a task is reachable only at its own address.
        unnamed = tuple(_endpoint(t) for t in placed if t.id in withheld and t.attachments)
        placed = [task for task in placed if task.id not in withheld]
    others = tuple(_project_others(service, (t for t in placed if not is_serving(t)), context))
    # A task that was told to stop is not marked as lost when its node goes down.
    leader = find_leader(t for t in placed if t.node_id not in context.down_nodes)
    return ServiceEndpoints(
        service_id=service.id,
        name=service.name,
        ports=service.ports or (),
        endpoints=tuple(_endpoint(t, context.hostname_of(t)) for t in placed if is_serving(t)),
        endpoint_mode=service.spec.endpoint_mode,
        exposed=service.spec.exposed,
        networks=on_networks,
        vips=service.vips,
        inactive_endpoints=others + unnamed,
        split=split,
        router_labels=routing.labels,
        routed=routing.ports,
        stack=context.stack,
        created_at_ns=service.created_at_ns if routing.labels else 0,
        claims=service.claims,
        leader_id=None if leader is None else leader.id,
        is_job=service.spec.mode.is_job,
        budget_group=group,
        account=context.account if routing.labels else "",
    )


def _with_last_resort(service: Service, tasks: list[Task], mass_lost: Set[NodeId]) -> list[Task]:
    """Treat the tasks of a mass loss as serving if no other task is.

    Their nodes may only be cut off from the managers. A writer is excluded once it may have a
    running successor.
    """
    if not mass_lost or any(map(is_serving, tasks)):
        return tasks
    if has_writable_storage(service.spec, tasks) and any(t.lost_at_ns is None for t in tasks):
        return tasks
    return [
        restored
        if t.node_id in mass_lost and is_serving(restored := replace(t, lost_at_ns=None))
        else t
        for t in tasks
    ]


def _with_incomplete_instances(tasks: list[Task]) -> list[Task]:
    """Treat the owners that lack a dependent as serving if no task is, unless that skips a check.

    The owner may be the server, which the update or crash of a sidecar must not take offline. If
    the dependent is the server, clients get an error either way.
    """
    if any(map(is_serving, tasks)):
        return tasks
    return [replace(task, instance=None) if task.may_serve_alone else task for task in tasks]


def _project_others(
    service: Service, tasks: Iterable[Task], context: ServiceContext
) -> Iterator[Endpoint]:
    """Yield the endpoints of tasks that do not serve traffic."""
    attached = [task for task in tasks if task.attachments]
    lost = {t.id for t in attached if t.lost_at_ns is not None or t.node_id in context.down_nodes}
    ranks = rank_tasks(attached, lost)
    is_stack_container = bool(service.stack_id) and service.spec.task.engine == DOCKER
    for task in attached:
        if task.origin is not None:
            # A one-off run has the hostname of the slot that it stands in for.
            yield _endpoint(task)
            continue
        yield replace(
            _endpoint(task, context.hostname_of(task)),
            is_starting=not service.is_removing and _is_starting(task, is_stack_container),
            name_rank=ranks[task.id],
            is_dormant=task.id in lost or not is_member(task),
        )


def _endpoint(task: Task, hostname: str = "") -> Endpoint:
    assert task.node_id is not None
    return Endpoint(
        task_id=task.id,
        node_id=task.node_id,
        address=task.address,
        attachments=task.attachments,
        name=task.name,
        hostname=hostname,
        is_health_unknown=task.status.is_health_unknown,
    )


def _is_starting(task: Task, is_stack_container: bool) -> bool:
    # A readiness check is an explicit request to get no traffic until it passes.
    if task.status.may_be_available and task.awaits_instance:
        # A dependent may need the owner's name to start, directly or through another service.
        is_unready = task.instance is not None and task.instance.is_unready
        is_live = task.desired_state is DesiredState.RUNNING and task.lost_at_ns is None
        return is_live and not is_unready
    awaits_health = is_stack_container and task.status.is_ready
    return (
        task.desired_state is DesiredState.RUNNING
        and task.status.state is TaskState.STARTING
        and (awaits_health or task.status.listening is Listening.AWAITED)
        and task.lost_at_ns is None
    )


def rank_tasks(tasks: Iterable[Task], lost: Set[TaskId]) -> dict[TaskId, int]:
    """Return each task's rank within its slot, from 1 for the task with the best claim.

    In order of importance, a task ranks higher if it is allowed to run, is not on a lost node, has
    started, is healthy, is meant to keep running, and is newer. A stopping task therefore keeps the
    names until it exits or its successor is healthy, and a lost one until its successor may start.
    """
    slots: dict[str, list[Task]] = {}
    for task in tasks:
        slots.setdefault(task.slot_name, []).append(task)
    ranks = {}
    for slot in slots.values():
        if len(slot) > 1:
            slot.sort(key=lambda task: _claim(task, task.id in lost), reverse=True)
        for rank, task in enumerate(slot, 1):
            ranks[task.id] = rank
    return ranks


def is_member(task: Task) -> bool:
    """Return whether a live task is running, or starts as soon as its node has prepared it.

    The second case lets a task find itself among the members before its start has been reported.
    """
    return _has_started(task) or task.desired_state is DesiredState.RUNNING


def _has_started(task: Task) -> bool:
    return task.status.state in (TaskState.STARTING, TaskState.RUNNING)


def _claim(task: Task, is_lost: bool) -> tuple[tuple[bool, ...], int, TaskId]:
    is_healthy = task.status.state is TaskState.RUNNING and task.status.is_healthy
    merits = is_member(task), not is_lost, _has_started(task), is_healthy, task.is_wanted
    return merits, task.created_at_ns, task.id
