"""Finds the services that run wherever a group's root runs; see `skep.domain.groups`.

A deploy may hold a member back for its dependencies. The root's node must suit the current members,
and those that are about to join.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import NamedTuple

from skep.domain.base import ServiceId, replace
from skep.domain.groups import Group, find_groups
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.group_rules import group_of, list_waiting

PLANNED_REVISION = -1
"""The task revision of a member whose spec a deploy has yet to apply."""


class PlannedGroup(NamedTuple):
    """A group and its members, root first. A member that is not stored has `PLANNED_REVISION`."""

    group: Group
    services: tuple[Service, ...]


def find_planned_group(view: View, service: Service) -> PlannedGroup | None:
    """Return a service's group, including the members that a deploy has yet to add to it."""
    if service.one_off is not None:
        return None
    current = group_of(view, service)
    stack = None if service.stack_id is None else view.get(Stack, service.stack_id)
    update = stack.update if stack and stack.update and stack.update.state.is_active else None
    planned = index_groups(stack.spec).get(service.name) if stack and update else None
    if current is None and planned is None:
        return None
    names = dict.fromkeys(name for group in (current, planned) if group for name in group.members)
    rows = {name: row for name in names if (row := view.named(Service, name)) is not None}
    rows = {name: row for name, row in rows.items() if not (row.is_removing or row.one_off)}
    if stack and update and service.name not in (waiting := list_waiting(stack)):
        # Current members follow the root with the specs that they have, even if they are leaving.
        for name in waiting.keys() & names.keys() - set(current.members if current else ()):
            rows[name] = plan_service(stack, waiting[name], rows.get(name))
    elif current is not None and len(rows) == len(current.members) and planned is None:
        return PlannedGroup(current, tuple(rows.values()))
    groups = find_groups(row.spec for row in rows.values())
    group = next((group for group in groups if service.name in group.owners), None)
    if group is None:
        return None
    return PlannedGroup(group, tuple(rows[name] for name in group.members))


def find_root(view: View, service: Service) -> Service:
    """Return the root of a service's group, or the service itself if it has no group."""
    group = None if service.one_off else group_of(view, service)
    return (group and view.named(Service, group.root)) or service


def name_root(view: View, service_name: str) -> str:
    """Like `find_root`, but by name. The service need not exist."""
    service = view.named(Service, service_name)
    return service_name if service is None else find_root(view, service).name


def as_root_task(view: View, task: Task) -> Task:
    """Return a new task of the root in a dependent's slot. Other tasks are returned unchanged."""
    service = view.get(Service, task.service_id)
    if service is None or (root := find_root(view, service)).id == service.id:
        return task
    return Task(
        id=task.id,
        service_id=root.id,
        service_name=root.name,
        revision=root.task_revision,
        slot=task.slot,
        pinned_node_id=task.pinned_node_id,
    )


def list_instance_tasks(view: View, service_name: str, slot: int) -> list[Task]:
    """Return the unfinished tasks of a slot in all members of a group, or none without a group."""
    service = view.named(Service, service_name)
    group = None if service is None else group_of(view, service)
    rows = filter(None, (view.named(Service, name) for name in group.members)) if group else ()
    tasks = (task for row in rows for task in view.tasks_of_service(row.id))
    return [task for task in tasks if task.slot == slot and not task.is_terminal]


def find_root_task(view: View, task: Task) -> Task:
    """Return the task that a task is bound to, directly or not, that is itself unbound."""
    while task.owner_task_ids and (owner := view.get(Task, task.owner_task_ids[0])) is not None:
        task = owner
    return task


def list_bound(view: View, task: Task) -> list[Task]:
    """Return the tasks that are bound to a task, directly or not."""
    bound = {task.id: task}
    for owner in (pending := [task]):
        added = {row.id: row for row in view.tasks_bound_to(owner.id) if row.id not in bound}
        bound |= added
        pending += added.values()
    return pending[1:]


def list_related(view: View, service: Service) -> list[Service]:
    """Return the services in a service's current group, and in its group in the stack's spec."""
    stack = None if service.stack_id is None else view.get(Stack, service.stack_id)
    groups = group_of(view, service), stack and index_groups(stack.spec).get(service.name)
    names = dict.fromkeys(name for group in groups if group for name in group.members)
    return [row for name in names if (row := view.named(Service, name)) is not None]


def plan_service(stack: Stack, spec: ServiceSpec, row: Service | None) -> Service:
    """Return a service as it will be with a spec. `row` is the service, if it exists."""
    row = row or Service(id=ServiceId(spec.name), name=spec.name, spec=spec, stack_id=stack.id)
    return replace(row, spec=spec, task_revision=PLANNED_REVISION, update=None, is_stopped=False)


# Callers query each service of a stack in turn. Specs cache their hashes.
@functools.lru_cache(maxsize=16)
def index_groups(spec: StackSpec) -> Mapping[str, Group]:
    """Return the groups in a stack's spec by member."""
    return {name: group for group in find_groups(spec.services) for name in group.members}
