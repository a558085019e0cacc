"""Decides whether the task of an owner serves, which requires its dependents to be available.

The leader stores the result in `Task.instance`, in the command that changes its inputs. All other
code reads it through `Task.is_available` and `Task.may_be_available`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import NamedTuple

from skep.domain.base import ServiceId, TaskId, replace
from skep.domain.groups import network_owner_of, owners_of
from skep.domain.rows.instances import InstanceStatus
from skep.domain.rows.listening import Listening
from skep.domain.rows.objects import Object, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RestartCondition, ServiceSpec
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.group_rules import group_of

Pending = Mapping[str, Sequence[ServiceSpec]]
"""By owner, the dependents that a deploy has not applied yet."""

_FAILED = (TaskState.FAILED, TaskState.REJECTED)


class Dependents(NamedTuple):
    """The direct dependents that the tasks of a service may have to wait for."""

    services: tuple[Service, ...] = ()
    pending: tuple[str, ...] = ()
    """The dependents that the service's first deploy has yet to create."""


def find_dependents(view: View, service: Service, pending: Pending) -> Dependents:
    """Return a service's dependents, except for jobs and those that are stopped or being removed.

    A dependent that a deploy holds back counts only for a new service. Otherwise, it may be waiting
    for the very rollout that would wait for it. `pending` is the result of `find_pending`.
    """
    group = group_of(view, service)
    names = () if group is None else group.dependents_of(service.name)
    if service.handover is not None and service.handover.is_pruned:
        # It keeps the traffic while its dependents move to its successor, one slot at a time.
        tasks = view.tasks_of_service(service.id)
        bound = (other for task in tasks for other in view.tasks_bound_to(task.id))
        former = (other.service_name for other in bound if other.origin is None)
        names = tuple(dict.fromkeys((*names, *former)))
    rows = [row for name in names if (row := view.named(Service, name)) and _is_active(row)]
    return Dependents(
        tuple(rows),
        tuple(spec.name for spec in pending.get(service.name, ()))
        if service.update is None
        else (),
    )


def find_pending(view: View, stack_id: str | None) -> Pending:
    """Return the dependents of a deploy's new services that the deploy has not applied yet."""
    stack = view.get(Stack, stack_id or "")
    if stack is None or stack.update is None or not stack.update.state.is_active:
        return {}
    specs = [spec for spec in stack.spec.services if owners_of(spec) and not spec.mode.is_job]
    waiting = {change.name for change in stack.update.services if specs and change.is_waiting}
    created = {change.name for change in stack.update.services if change.before is None}
    pending: dict[str, list[ServiceSpec]] = {}
    for spec in specs:
        if spec.name in waiting:
            for owner in created.intersection(owners_of(spec)):
                pending.setdefault(owner, []).append(spec)
    return pending


def _is_active(service: Service) -> bool:
    return not (service.is_stopped or service.is_removing or service.spec.mode.is_job)


def evaluate_instance(
    view: View, task: Task, dependents: Dependents, now_ns: int
) -> InstanceStatus | None:
    """Return the current value of `Task.instance`, given the result of `find_dependents`."""
    if not (dependents.services or dependents.pending):
        return None
    old = task.instance or InstanceStatus()
    bound: dict[str, list[Task]] = {name: [] for name in dependents.pending}
    all_bound = list(view.tasks_bound_to(task.id))
    for service in dependents.services:
        tasks = [other for other in all_bound if other.service_id == service.id]
        if not _has_completed(service, tasks):
            bound[service.name] = tasks
    available = {name: list(filter(_may_be_available, tasks)) for name, tasks in bound.items()}
    is_serving = task.may_be_available and task.healthy_at_ns != now_ns
    if is_serving:
        # A dependent that is started again is treated as in any other restart.
        known = {*old.members, *(t.service_name for t in all_bound if t.healthy_at_ns is not None)}
        available = {name: tasks for name, tasks in available.items() if tasks or name in known}
    awaited = tuple(sorted(name for name, tasks in available.items() if not tasks))
    servers = [
        row
        for row in dependents.services
        if row.name in available and network_owner_of(row.spec) == task.service_name
    ]
    missing = [(row, bound[row.name]) for row in servers if row.name in awaited]
    listening = {
        other.status.listening
        for other in (task, *(other for row in servers for other in available[row.name]))
    }
    has_served = old.has_served or is_serving
    if not has_served and task.status.may_be_available:
        has_served = not awaited or _may_take_over(view, task, {n: bound[n] for n in awaited})
    return InstanceStatus(
        members=tuple(sorted(available)),
        awaited=awaited,
        is_health_unknown=any(
            tasks and not any(other.is_available for other in tasks) for tasks in available.values()
        ),
        has_served=has_served,
        awaits_check=any(_has_check(*member) for member in missing),
        is_unready=any(_is_unready(other) for _, tasks in missing for other in tasks),
        has_no_listener=not awaited and listening - {Listening.UNKNOWN} == {Listening.WAIVED},
        changed_at_ns=old.changed_at_ns if bool(awaited) == bool(old.awaited) else now_ns,
    )


def _may_take_over(view: View, task: Task, awaited: Mapping[str, Sequence[Task]]) -> bool:
    """Return whether an owner continues the service of its slot without some of its dependents.

    Each of them must have failed next to it, or be missing from the instance that it replaces.
    A failing sidecar would otherwise turn any replacement of its owner into an outage.
    """
    served = [
        (t, t.instance) for t in _list_slot(view, task) if t.instance and t.instance.has_served
    ]
    lacking = {name for old, instance in served if old.is_wanted for name in instance.awaited}
    return bool(served) and all(
        name in lacking or any(other.status.state in _FAILED for other in tasks)
        for name, tasks in awaited.items()
    )


def _list_slot(view: View, task: Task) -> list[Task]:
    """Return the other tasks in a task's slot."""
    tasks = view.tasks_of_service(task.service_id)
    return [other for other in tasks if other.slot == task.slot and other.id != task.id]


def _has_check(service: Service, tasks: Sequence[Task]) -> bool:
    return service.spec.task.run.has_startup_test or any(
        task.status.has_image_check or (task.instance and task.instance.awaits_check)
        for task in tasks
    )


def _is_unready(task: Task) -> bool:
    has_started = task.status.state in (TaskState.STARTING, TaskState.RUNNING)
    is_unready = not task.status.is_ready or bool(task.instance and task.instance.is_unready)
    return has_started and task.is_wanted and is_unready


def _may_be_available(task: Task) -> bool:
    # A dependent is lost exactly when its owner is, so the owner's row accounts for that.
    return task.desired_state is DesiredState.RUNNING and task.may_be_available


def _has_completed(service: Service, tasks: Sequence[Task]) -> bool:
    """Return whether a dependent has done its work in an instance, and is not run again."""
    if any(task.is_wanted and not task.is_terminal for task in tasks):
        return False
    if service.done_revision == service.task_revision:
        return True
    latest = max(tasks, key=lambda task: task.created_at_ns, default=None)
    is_complete = latest is not None and latest.status.state is TaskState.COMPLETE
    return is_complete and service.spec.task.restart.condition is not RestartCondition.ANY


def list_affected(view: View, old: Object | None, new: Object | None) -> Iterator[TaskId]:
    """Yield the tasks whose `instance` a write may have made outdated."""
    row = new or old
    if isinstance(row, Task):
        yield from row.owner_task_ids
        if row.instance is not None or old is None:
            yield row.id
        return
    names: set[str] = set()
    for version in (old, new):
        if isinstance(version, Service) and (group := group_of(view, version)):
            names.update(group.members)
        elif isinstance(version, Stack):
            names.update(name for spec in version.spec.services for name in owners_of(spec))
    for name in sorted(names):
        if service := view.named(Service, name):
            yield from (task.id for task in view.tasks_of_service(service.id, include_extra=True))


def update_instances(tx: Transaction, task_ids: Iterable[TaskId]) -> None:
    """Bring `Task.instance` up to date for some tasks, and in turn for their owners."""
    dependents: dict[ServiceId, Dependents] = {}
    get_pending = cache(partial(find_pending, tx))
    queue = list(dict.fromkeys(task_ids))
    for task_id in queue:
        task = tx.get(Task, task_id)
        service = None if task is None or task.is_terminal else tx.get(Service, task.service_id)
        if task is None or service is None:
            continue
        if service.id not in dependents:
            dependents[service.id] = find_dependents(tx, service, get_pending(service.stack_id))
        instance = evaluate_instance(tx, task, dependents[service.id], tx.now_ns)
        if instance != task.instance:
            tx.update(replace(task, instance=instance))
            queue += task.owner_task_ids
            if instance is not None and instance.has_served and task.is_wanted:
                queue += (other.id for other in _list_slot(tx, task))


def with_current_instances(tx: Transaction) -> View:
    """Return a view in which `Task.instance` reflects the command so far. Nothing is written.

    The stored value changes only at the end of a command, so it may still count a dependent that an
    earlier transaction of that command has stopped.
    """
    tasks = (row for row in tx.base_writes.values() if type(row) is Task)
    view = Transaction(tx, tx.now_ns)
    update_instances(view, (id_ for task in tasks for id_ in task.owner_task_ids))
    return tx if view.is_empty else view


def are_instances_current(view: View, task_ids: Iterable[TaskId]) -> bool:
    """Return whether `update_instances` would change nothing, as it does after a lost trigger."""
    probe = Transaction(view, 0)
    update_instances(probe, task_ids)
    return probe.is_empty
