"""Reports the tasks of a service that are healthy but not ready."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.base import replace
from skep.domain.groups import network_owner_of, owner_of
from skep.domain.listening import OPEN_PORTS_LIMIT, describe_ports, is_any_open
from skep.domain.rows.listening import Listening
from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.domain.rows.states import DesiredState
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import Protocol, ServiceSpec
from skep.domain.tasktext import Text
from skep.explain.conditions import describe_status
from skep.explain.instances import describe_wait, is_incomplete
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.shared_networks import find_shared_network


def unready_tasks(tasks: Iterable[Task]) -> list[Task]:
    """Return the desired tasks that fail their readiness check or lack a member, in slot order."""
    unready = (
        task
        for task in tasks
        if (task.status.is_unready and task.is_wanted and task.lost_at_ns is None)
        or is_incomplete(task)
    )
    return sorted(unready, key=lambda task: (task.slot, task.created_at_ns))


def readiness_problems(tasks: Iterable[Task], slots_limit: int) -> tuple[Problem, ...]:
    """Return each distinct reason why tasks are not ready, with its first few slots."""
    names: dict[Text, list[str]] = {}
    for task in unready_tasks(tasks):
        names.setdefault(describe_wait(task) or describe_status(task.status), []).append(task.name)
    return tuple(
        Problem(slots=tuple(slots[:slots_limit]), text=text, is_unready=True)
        for text, slots in names.items()
    )


def owner_problems(
    view: View, service: Service, tasks: Sequence[Task], slots_limit: int
) -> tuple[Problem, ...]:
    """Return a problem if its owner keeps slots of a dependent from having a running task."""
    if service.is_removing or not (name := owner_of(service.spec)):
        return ()
    owner = view.named(Service, name)
    if owner is None or owner.is_removing or owner.stack_id != service.stack_id:
        return (Problem(text=f"waiting for its owner {name} to be deployed", is_unready=True),)
    served = {task.slot for task in tasks if task.is_done or (task.is_wanted and task.status.is_up)}
    owned = list(view.tasks_of_service(owner.id))
    healthy = {task.slot for task in owned if task.is_wanted and task.status.is_up}
    slots = {
        task.slot: f"{service.name}.{task.slot_name}"
        for task in owned
        if task.desired_state is not DesiredState.REMOVE
    }
    waiting = sorted(slots.keys() - served - healthy)
    problem = Problem(
        cause=Cause(code=ProblemCode.OWNER, details=(("owner", name),)),
        slots=tuple(slots[slot] for slot in waiting[:slots_limit]),
        text=f"waiting for its owner {name} to become healthy",
        is_unready=True,
    )
    return (problem,) if waiting else ()


def as_alone(task: Task) -> Task:
    """Return a task as it would be if it needed nothing from the other members of its group."""
    if not task.status.may_be_available or not (task.instance or task.awaits_instance):
        return task
    return replace(task, instance=None, status=replace(task.status, listening=Listening.UNKNOWN))


def list_not_listening(service: Service, tasks: Iterable[Task]) -> list[Task]:
    """Return the ready tasks that have no listener. A shared port counts for its owner."""
    routed = routing_of(service.spec).ports

    def has_no_listener(task: Task) -> bool:
        # A route's port changes without new tasks, and so before their workers can report it.
        if task.status.open_ports and not is_any_open(routed, task.status.open_ports):
            return True
        if task.instance is not None and (task.instance.members or task.instance.has_no_listener):
            return task.instance.has_no_listener
        return task.status.listening is Listening.WAIVED

    return [] if network_owner_of(service.spec) else list(filter(has_no_listener, tasks))


def route_problems(view: View, service: Service) -> tuple[Problem, ...]:
    """Return the problem of a service with ready tasks that have no listener, if it has routes."""
    routed = routing_of(service.spec).ports
    network = find_shared_network(view, service, service.spec)
    if not routed or (network is not None and (network.has_pending or network.has_stopped)):
        return ()
    return (Problem(text=f"not listening on routed {describe_ports(routed)}", is_unready=True),)


def target_problems(view: View, service: Service, tasks: Iterable[Task]) -> tuple[Problem, ...]:
    """Return a problem if a published port has got a new target on which a task does not listen.

    No rollout tests this, because earlier tasks say nothing about the new target.
    """
    targets, current = set[int](), _map_targets(service.spec)
    base = service.update.base_revision if service.update else 0
    for number in {service.task_revision, service.previous_revision or 0, base}:
        if current and (row := view.get(Revision, revision_id(service.id, number))):
            old = _map_targets(row.spec)
            targets.update(new for port, new in current.items() if old.get(port, new) != new)
    if not targets:
        return ()
    network = find_shared_network(view, service, service.spec)
    if network is not None and (network.has_pending or network.has_stopped):
        return ()
    # The tasks of an earlier revision keep their own target.
    for status in (t.status for t in tasks if t.is_wanted and t.revision == service.task_revision):
        is_known = (
            status.listening is Listening.WAIVED or 0 < len(status.open_ports) < OPEN_PORTS_LIMIT
        )
        if is_known and (closed := sorted(targets.difference(status.open_ports))):
            return (
                Problem(text=f"not listening on target {describe_ports(closed)}", is_unready=True),
            )
    return ()


def _map_targets(spec: ServiceSpec) -> dict[int, int]:
    return {p.published: p.target for p in spec.ports if p.protocol is Protocol.TCP and p.published}
