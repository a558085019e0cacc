"""A service's place in its group, and the instances to which its tasks can be bound.

See `skep.domain.groups` for the terms. Everything here is read lazily, during one pass.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import NodeId, ServiceId, TaskId, replace
from skep.domain.groups import Group, owner_of
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.scheduler.core.members import list_bound
from skep.manager.orchestration.services.group_rules import group_of
from skep.manager.orchestration.services.revisions import spec_of


@dataclass(frozen=True)
class Instance:
    """A desired task of a dependent's owner, and the task of the root that it runs under."""

    owner_id: TaskId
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
    """None if the service's owner does not exist, or if only its older tasks are bound."""

    @functools.cached_property
    def owner_name(self) -> str:
        """The service to which tasks of the current spec are bound, or "" for the root."""
        return owner_of(self.service.spec)

    @functools.cached_property
    def others(self) -> Mapping[str, Service]:
        """The other members by name, owners first."""
        names = () if self.group is None else self.group.members
        rows = (self.view.named(Service, name) for name in names if name != self.service.name)
        return {row.name: row for row in rows if row is not None and not row.spec.mode.is_job}

    @functools.cached_property
    def upstream(self) -> tuple[Service, ...]:
        """The service's owners, direct or not."""
        names = self.group.find_owners(self.service.name) if self.group else ()
        return tuple(row for name, row in self.others.items() if name in names)

    @functools.cached_property
    def downstream(self) -> tuple[Service, ...]:
        """The service's dependents, direct or not, unless they are stopped or being removed."""
        names = self.group.find_dependents(self.service.name) if self.group else ()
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
        owner = self.others.get(self.owner_name)
        owned = () if owner is None else filter(_is_desired, self.view.tasks_of_service(owner.id))
        instances: dict[int, list[Instance]] = {}
        for task in sorted(owned, key=lambda t: (t.slot, t.created_at_ns, t.id)):
            chain = task, *self.list_owners(task)
            root = chain[-1]
            if all(map(_is_desired, chain)) and not root.owner_task_ids and self._may_join(chain):
                may_start = all(t.desired_state is DesiredState.RUNNING for t in chain)
                instance = Instance(task.id, root, may_start, self._is_lost(root))
                instances.setdefault(task.slot, []).append(instance)
        for candidates in instances.values():
            candidates.sort(key=lambda instance: (instance.is_lost, not instance.may_start))
        return instances

    def _may_join(self, chain: Sequence[Task]) -> bool:
        """Return whether the service may have a task below a chain of owners, root last.

        It stays in its instances and follows their moves, but enters no other instance that an
        owner's update is about to replace.
        """
        if any(task.service_id == self.service.id for task in chain):
            return False
        root = chain[-1]
        return not any(map(self._is_superseded, chain)) or any(
            task.service_id == self.service.id and self._name_owner(task) == self.owner_name
            for other in self.view.tasks_of_service(root.service_id)
            if other.is_wanted and (other.slot, other.revision) == (root.slot, root.revision)
            for task in list_bound(self.view, other)
        )

    def _is_superseded(self, task: Task) -> bool:
        service = self.others.get(task.service_name)
        if service is None or service.update is None:
            return False
        return service.update.state.is_active and task.revision != service.task_revision

    def _name_owner(self, task: Task) -> str:
        return next((owner.service_name for owner in self.list_owners(task)), "")

    def _is_lost(self, task: Task) -> bool:
        if task.node_id is None:
            return False
        node = self.view.get(Node, task.node_id)
        return task.lost_at_ns is not None or node is None or node.state is NodeState.DOWN

    def list_owners(self, task: Task) -> list[Task]:
        """Return the tasks to which a task is bound, directly or not."""
        owner = self.view.get(Task, task.owner_task_ids[0]) if task.owner_task_ids else None
        return [] if owner is None else [owner, *self.list_owners(owner)]

    def has_owners(self, task: Task) -> bool:
        """Return whether all tasks to which a task is bound, directly or not, are still desired."""
        owners = (self.view.get(Task, task_id) for task_id in task.owner_task_ids)
        return all(owner and _is_desired(owner) and self.has_owners(owner) for owner in owners)

    def has_other_owner(self, task: Task) -> bool:
        """Return whether a dependent's desired task is from before it got its current owner."""
        is_dependent = task.is_wanted and bool(self.owner_name)
        return is_dependent and self._name_owner(task) != self.owner_name

    def list_former(self, tasks: Iterable[Task]) -> list[Task]:
        """Return the stopped `tasks` from before a dependent got its current owner."""
        stopped = (task for task in tasks if self.owner_name and not task.is_wanted)
        return [task for task in stopped if self._name_owner(task) != self.owner_name]

    def is_entering(self, tasks: Iterable[Task]) -> bool:
        """Return whether a dependent has outdated tasks, none of which is bound to its group."""
        old = [task for task in tasks if task.revision != self.service.task_revision]
        owners = (owner.service_name for task in old for owner in self.list_owners(task))
        return bool(old and self.owner_name) and self.others.keys().isdisjoint(owners)

    def has_current_owner(self, revision: int) -> bool:
        """Return whether a task revision has the same owner as the current spec."""
        return self._declared(revision) == self.owner_name

    def _declared(self, revision: int) -> str:
        is_current = revision == self.service.task_revision
        spec = None if is_current else spec_of(self.view, self.service.id, revision)
        return owner_of(spec or self.service.spec)

    def bind(self, task: Task, instance: Instance | None, slot_tasks: Iterable[Task]) -> Task:
        """Return a new task with its owner.

        A revision with another owner than the current spec inherits it from one of `slot_tasks`.
        If it is gone, the task gets the current revision.
        """
        if not self.has_current_owner(task.revision):
            if not self._declared(task.revision):
                return task
            for old in slot_tasks:
                if old.revision == task.revision and old.owner_task_ids and self.has_owners(old):
                    return replace(task, owner_task_ids=old.owner_task_ids)
            task = replace(task, revision=self.service.task_revision)
        if instance is None:
            return task
        # A global service that is joining may have used this slot's number for another node.
        node_id = instance.root.pinned_node_id
        return replace(task, owner_task_ids=(instance.owner_id,), pinned_node_id=node_id)

    def list_watched(self, tasks: Iterable[Task]) -> list[ServiceId]:
        """Return the other services whose changes affect this one, given its tasks."""
        bound = () if self.owner_name else (task for task in tasks if task.is_wanted)
        former = (owner.service_id for task in bound for owner in self.list_owners(task))
        return list(dict.fromkeys((*(row.id for row in self.others.values()), *former)))


def _is_desired(task: Task) -> bool:
    return task.is_wanted and not task.is_terminal


def read_membership(view: View, service: Service, tasks: Iterable[Task]) -> Membership | None:
    """Return a service's membership, or None if nothing ties it or its tasks to a group."""
    if service.spec.mode.is_job:
        return None
    group = group_of(view, service)
    is_member = group is not None or bool(owner_of(service.spec))
    if not is_member and service.update is not None and service.update.state.is_paused:
        # A paused update gives new slots an earlier revision.
        is_member = any(owner_of(row.spec) for row in view.revisions_of(service.id))
    is_member = is_member or any(task.owner_task_ids for task in tasks)
    return Membership(view, service, group) if is_member else None
