"""A service's place in its group, and the instances to which its tasks can be bound.

See `skep.domain.groups` for the terms. Everything here is read lazily, during one pass.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import NodeId, ServiceId, TaskId, replace
from skep.domain.groups import Group, owners_of
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.groups import group_of
from skep.manager.orchestration.services.revisions import spec_of


@dataclass(frozen=True)
class Instance:
    """One desired task of each of a dependent's owners, all under the same task of the root."""

    owner_task_ids: tuple[TaskId, ...]
    root: Task
    may_start: bool
    """Whether the dependent's task may have the desired state RUNNING."""
    is_lost: bool


@dataclass(frozen=True)
class Membership:
    """The view of a group from one service."""

    view: View
    service: Service
    group: Group | None
    """None if the service's owners do not exist, or if only its older tasks are bound."""

    @functools.cached_property
    def owner_names(self) -> tuple[str, ...]:
        """The services to which tasks of the current spec are bound. Empty for the root."""
        implied = () if self.group is None else self.group.owners[self.service.name]
        return owners_of(self.service.spec) or implied

    @functools.cached_property
    def others(self) -> Mapping[str, Service]:
        """The other members by name, owners first."""
        names = () if self.group is None else self.group.members
        rows = (self.view.named(Service, name) for name in names if name != self.service.name)
        return {row.name: row for row in rows if row is not None and not row.spec.mode.is_job}

    @functools.cached_property
    def upstream(self) -> tuple[Service, ...]:
        """The service's owners, direct or not."""
        names = set(self.owner_names)
        for name, owners in reversed(tuple(self.group.owners.items() if self.group else ())):
            names.update(owners if name in names else ())
        return tuple(row for name, row in self.others.items() if name in names)

    @functools.cached_property
    def downstream(self) -> tuple[Service, ...]:
        """The service's dependents, direct or not, unless they are stopped or being removed."""
        names = {self.service.name}
        for name, owners in self.group.owners.items() if self.group else ():
            if not names.isdisjoint(owners):
                names.add(name)
        rows = (row for name, row in self.others.items() if name in names)
        return tuple(row for row in rows if not (row.is_stopped or row.is_removing))

    @functools.cached_property
    def root_slots(self) -> Mapping[int, NodeId | None]:
        """The slots of a dependent's root, each with the node to which it is pinned."""
        root = None if self.group is None else self.others.get(self.group.root)
        tasks = () if root is None else self.view.tasks_of_service(root.id)
        return {t.slot: t.pinned_node_id for t in tasks if t.desired_state != DesiredState.REMOVE}

    @functools.cached_property
    def instances(self) -> Mapping[int, Sequence[Instance]]:
        """The instances of each slot of a dependent.

        The first one is the slot's *primary* instance, which is the oldest that can run. Any other
        instance is lost, or is about to replace it.
        """
        if not self.owner_names or not self.others.keys() >= set(self.owner_names):
            return {}
        by_slot: dict[int, list[list[Task]]] = {}
        for position, name in enumerate(self.owner_names):
            for task in filter(_is_desired, self.view.tasks_of_service(self.others[name].id)):
                if task.slot not in by_slot:
                    by_slot[task.slot] = [[] for _ in self.owner_names]
                by_slot[task.slot][position].append(task)
        instances = {slot: self._combine(by_slot[slot]) for slot in sorted(by_slot)}
        return {slot: combined for slot, combined in instances.items() if combined}

    def _combine(self, candidates: Sequence[Sequence[Task]]) -> list[Instance]:
        """Return the instances that one task from each owner's `candidates` can form."""
        instances = []
        by_age = (sorted(tasks, key=lambda t: (t.created_at_ns, t.id)) for tasks in candidates)
        for owners in itertools.product(*by_age):
            tasks = {task.id: task for o in owners for task in (o, *self.list_owners(o))}.values()
            roots = [task for task in tasks if not task.owner_task_ids]
            is_consistent = len({task.service_id for task in tasks}) == len(tasks)
            if len(roots) == 1 and is_consistent and all(map(_is_desired, tasks)):
                may_start = all(task.desired_state is DesiredState.RUNNING for task in tasks)
                ids = tuple(owner.id for owner in owners)
                if self._may_join(roots[0], tasks):
                    instances.append(Instance(ids, roots[0], may_start, self._is_lost(roots[0])))
        return sorted(instances, key=lambda instance: (instance.is_lost, not instance.may_start))

    def _may_join(self, root: Task, tasks: Collection[Task]) -> bool:
        """Return whether the service may have a task in the instance that `tasks` form.

        It stays in its instances, but enters none that an owner's update is about to replace.
        """
        if all(row.update is None for row in self.upstream):
            return True
        # This happens while an owner and its dependent swap roles.
        if any(task.service_id == self.service.id for task in tasks):
            return False
        own = (task for task in self.list_bound(root) if task.service_id == self.service.id)
        is_inside = any(self._name_owners(task) == set(self.owner_names) for task in own)
        return is_inside or not any(map(self._is_superseded, tasks))

    def _is_superseded(self, task: Task) -> bool:
        service = self.others.get(task.service_name)
        if service is None or service.update is None:
            return False
        return service.update.state.is_active and task.revision != service.task_revision

    def _name_owners(self, task: Task) -> set[str]:
        owners = filter(None, (self.view.get(Task, id_) for id_ in task.owner_task_ids))
        return {owner.service_name for owner in owners}

    def _is_lost(self, task: Task) -> bool:
        if task.node_id is None:
            return False
        node = self.view.get(Node, task.node_id)
        return task.lost_at_ns is not None or node is None or node.state is NodeState.DOWN

    def list_owners(self, task: Task) -> list[Task]:
        """Return the tasks to which a task is bound, directly or not."""
        owners: dict[str, Task] = {}
        for task_id in (pending := list(task.owner_task_ids)):
            if task_id not in owners and (owner := self.view.get(Task, task_id)) is not None:
                owners[task_id] = owner
                pending += owner.owner_task_ids
        return list(owners.values())

    def list_bound(self, task: Task) -> list[Task]:
        """Return the tasks that are bound to a task, directly or not."""
        bound: dict[str, Task] = {}
        for task_id in (pending := [task.id]):
            added = {t.id: t for t in self.view.tasks_bound_to(task_id) if t.id not in bound}
            bound.update(added.items())
            pending += added
        return list(bound.values())

    def has_owners(self, task: Task) -> bool:
        """Return whether all tasks to which a task is bound are still desired."""
        owners = (self.view.get(Task, task_id) for task_id in task.owner_task_ids)
        return all(owner is not None and _is_desired(owner) for owner in owners)

    def has_other_owners(self, task: Task) -> bool:
        """Return whether a dependent's desired task is from before it got its current owners."""
        is_dependent = task.is_wanted and bool(self.owner_names)
        return is_dependent and self._name_owners(task) != set(self.owner_names)

    def list_former(self, tasks: Iterable[Task]) -> list[Task]:
        """Return the stopped `tasks` from before a dependent got its current owners."""
        stopped = (task for task in tasks if self.owner_names and not task.is_wanted)
        return [task for task in stopped if self._name_owners(task) != set(self.owner_names)]

    def is_entering(self, tasks: Iterable[Task]) -> bool:
        """Return whether a dependent has outdated tasks, none of which is bound to its group."""
        old = [task for task in tasks if task.revision != self.service.task_revision]
        owners = (owner.service_name for task in old for owner in self.list_owners(task))
        return bool(old and self.owner_names) and self.others.keys().isdisjoint(owners)

    def is_bound(self, task: Task) -> bool:
        """Return whether a task's owners decide where it runs.

        A task that joins no namespace is on its own again once its service has left the group.
        """
        return bool(task.owner_task_ids and (self.owner_names or self._declared(task.revision)))

    def has_current_owners(self, revision: int) -> bool:
        """Return whether a task revision has the same owners as the current spec."""
        return set(self._declared(revision)) == set(owners_of(self.service.spec))

    def _declared(self, revision: int) -> tuple[str, ...]:
        is_current = revision == self.service.task_revision
        spec = None if is_current else spec_of(self.view, self.service.id, revision)
        return owners_of(spec or self.service.spec)

    def bind(self, task: Task, instance: Instance | None, slot_tasks: Iterable[Task]) -> Task:
        """Return a new task with its owners.

        A revision with other owners than the current spec inherits them from one of `slot_tasks`.
        If they are gone, the task gets the current revision.
        """
        if not self.has_current_owners(task.revision):
            if not self._declared(task.revision):
                return task
            for old in slot_tasks:
                if old.revision == task.revision and old.owner_task_ids and self.has_owners(old):
                    return replace(task, owner_task_ids=old.owner_task_ids)
            task = replace(task, revision=self.service.task_revision)
        return task if instance is None else replace(task, owner_task_ids=instance.owner_task_ids)

    def list_watched(self, tasks: Iterable[Task]) -> list[ServiceId]:
        """Return the other services whose changes affect this one, given its tasks."""
        bound = () if self.owner_names else (task for task in tasks if task.is_wanted)
        former = (owner.service_id for task in bound for owner in self.list_owners(task))
        return list(dict.fromkeys((*(row.id for row in self.others.values()), *former)))


def _is_desired(task: Task) -> bool:
    return task.is_wanted and not task.is_terminal


def read_membership(view: View, service: Service, tasks: Iterable[Task]) -> Membership | None:
    """Return a service's membership, or None if nothing ties it or its tasks to a group."""
    if service.spec.mode.is_job:
        return None
    group = group_of(view, service)
    is_member = group is not None or bool(owners_of(service.spec))
    if not is_member and (update := service.update) is not None:
        # A paused update gives new slots the previous revision.
        base = spec_of(view, service.id, update.base_revision) if update.state.is_paused else None
        is_member = base is not None and bool(owners_of(base))
    is_member = is_member or any(task.owner_task_ids for task in tasks)
    return Membership(view, service, group) if is_member else None
