"""The scheduler's index of node usage and pending tasks.

See `skep.manager.database.reconciler.index` for how indexes are maintained. `check` compares the
index with `count_loads`, which counts all tasks from scratch.
"""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterable
from typing import TypeVar

from skep.domain.base import NodeId, ServiceId, TaskId
from skep.domain.groups import owners_of
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Revision, Service, Task, Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.problems import Problem
from skep.domain.rows.stacks import Stack
from skep.explain.volume_recovery import may_restore_lost_data
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.scheduler.core.affinity.layout import may_change_affinity
from skep.manager.orchestration.scheduler.core.load import NodeLoad, loads_by_node
from skep.manager.orchestration.scheduler.core.loadindex import LoadIndex
from skep.manager.orchestration.scheduler.core.members import (
    index_groups,
    list_related,
)
from skep.manager.orchestration.scheduler.core.place import (
    count_loads,
    failure_weight,
    is_placeable,
    is_recent,
)
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.services.group_rules import list_waiting

K = TypeVar("K")


class Usage:
    """The load of every node that runs tasks, and the scheduler's work queues.

    Attributes:
        may_have_capacity: Whether a node may have become suitable for unschedulable tasks since the
            last pass.
        due: Tasks that are waiting for their first scheduling attempt.
        retry: Unschedulable tasks that have not been retried since capacity may have changed.
        unschedulable: Failures since that change, by `equivalence_key`.
        retry_at_ns: Wall time until which only new tasks are scheduled.
    """

    kinds: tuple[type[Object], ...] = (Node, Service, Revision, Stack, Volume, Task, Operation)

    def __init__(self) -> None:
        self.loads: dict[NodeId, NodeLoad] = {}
        self.index = LoadIndex()
        self.may_have_capacity = True
        self.due: dict[TaskId, None] = {}
        self.retry: dict[TaskId, None] = {}
        self.retry_at_ns = 0
        self.unschedulable: dict[Hashable, Problem] = {}
        # Desired tasks that have no node.
        self._waiting: dict[ServiceId, dict[TaskId, None]] = {}
        # The bound tasks among them, by owner.
        self._bound: dict[TaskId, dict[TaskId, None]] = {}
        self._failed: dict[TaskId, Task] = {}
        self._pass_started_at_ns = 0
        # The requirements that each revision's tasks were counted with.
        self._requirements: dict[ServiceId, dict[int, TaskRequirements | None]] = {}
        self._new_nodes: dict[NodeId, Node] = {}
        self._changed_services: set[ServiceId] = set()
        # The names of the services whose groups may have changed.
        self._regrouped: set[str] = set()
        self._suspicious: frozenset[NodeId] = frozenset()

    # ------------------------------------------------------------------------- scheduling passes

    def wait_ns(self, now_ns: int) -> int | None:
        """Return the delay until the next pass, or None if no task needs one."""
        if self.due:
            return 0
        if not self._waiting or not (self.may_have_capacity or self.retry):
            return None
        return max(self.retry_at_ns - now_ns, 0)

    def take(self, view: View, limit: int) -> list[Task]:
        """Dequeue up to `limit` tasks to schedule: new tasks first, then retries."""
        is_backing_off = self._pass_started_at_ns < self.retry_at_ns
        ids = self.due if is_backing_off else {**self.due, **self.retry}
        taken = tuple(itertools.islice(ids, limit))
        for task_id in taken:
            self.due.pop(task_id, None)
            self.retry.pop(task_id, None)
        rows = (view.get(Task, task_id) for task_id in taken)
        return [row for row in rows if row is not None and is_placeable(row)]

    def requeue(self, tasks: Iterable[Task]) -> None:
        """Requeue tasks that the pass did not get to."""
        for task in tasks:
            (self.retry if task.status.error else self.due)[task.id] = None

    def begin(self, now_ns: int, suspicious: frozenset[NodeId] = frozenset()) -> None:
        """Start a pass: queue retries, expire old failures, and mark the nodes that may be lost."""
        self._pass_started_at_ns = now_ns
        if self.may_have_capacity:
            self.may_have_capacity = False
            self.unschedulable.clear()
            for ids in self._waiting.values():
                # Tasks that are already queued keep their position.
                self.retry.update(ids)
        for task in [task for task in self._failed.values() if not is_recent(task, now_ns)]:
            self._count_failure(self.loads.get(task.node_id or NodeId("")), task, -1)
        for node_id in (self._suspicious | suspicious) & self.loads.keys():
            self.loads[node_id].is_suspicious = node_id in suspicious
        self._suspicious = suspicious

    def assigned(self, view: View, task: Task, *, has_rules: bool = False) -> None:
        """Record that a pending task was assigned to a node.

        The node's load and `index` already include the task. With affinity rules (`has_rules`), the
        node may now suit the task's followers.
        """
        self.may_have_capacity |= has_rules
        assert task.node_id is not None
        _update_list(self._waiting, task.service_id, task.id, -1)
        for owner_id in task.owner_task_ids:
            _update_list(self._bound, owner_id, task.id, -1)
            self.due.pop(task.id, None)
        # Cache the requirements. If the assignment is not committed, they are needed to undo it
        # even if the service has been deleted.
        self._requirements_of(view, task)

    def wake_dependents(self, owner: Task) -> None:
        """Queue the tasks that wait for an owner, which has just got a node or an error."""
        if owner.id in self._bound:
            self.due.update(self._bound[owner.id])

    # ---------------------------------------------------------------------- change handling

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        row = old if new is None else new
        # This runs for every change to the store, and `match` would be several times slower.
        if type(row) is Task:
            self._change_task(view, old, new)  # type: ignore[arg-type]
        elif type(row) is Node:
            self._change_node(row, is_removed=new is None)
        elif type(row) is Service:
            self._change_service(old, row)  # type: ignore[arg-type]
            self.may_have_capacity |= may_change_affinity(view, old, row)
        elif type(row) is Revision:
            self._changed_services.add(row.service_id)
        elif type(row) is Stack:
            self.may_have_capacity |= isinstance(old, Stack) and old.host_paths != row.host_paths
            self._change_stack(old, new)  # type: ignore[arg-type]
            self.may_have_capacity |= may_change_affinity(view, old, row)
        elif type(row) is Operation:
            self.may_have_capacity |= may_change_loss_advice(old, row)
        else:
            self.may_have_capacity = True

    def _change_task(self, view: View, old: Task | None, new: Task | None) -> None:
        if old is not None:
            if new is not None and _has_same_usage(old, new):
                if new.node_id is None and is_placeable(new) and not _has_same_status(old, new):
                    self.due[new.id] = None
                return
            self._count(view, old, -1)
            is_leaving = new is None or new.is_terminal or not new.is_wanted
            # The task's assignment was never committed.
            is_leaving |= old.node_id is not None and new is not None and new.node_id is None
            self.may_have_capacity |= is_leaving and not old.is_terminal
        if new is not None:
            self._count(view, new, 1)
            if is_placeable(new):
                self.due[new.id] = None

    def _count(self, view: View, task: Task, count: int) -> None:
        is_wanted, is_over = task.is_wanted, task.is_terminal
        if task.node_id is None:
            if is_wanted and not is_over:
                _update_list(self._waiting, task.service_id, task.id, count)
                for owner_id in task.owner_task_ids:
                    _update_list(self._bound, owner_id, task.id, count)
                self.due.pop(task.id, None)
            return
        load = self.loads.get(task.node_id)
        if is_over:
            self._count_failure(load, task, count)
        elif load is not None:
            self._count_task(view, load, task, count)

    def _count_task(self, view: View, load: NodeLoad, task: Task, count: int) -> None:
        requirements = self._requirements_of(view, task)
        if requirements is not None:
            load.count(requirements, task, count)
            self.index.refresh_task(load, requirements)

    def _count_failure(self, load: NodeLoad | None, task: Task, count: int) -> None:
        weight = failure_weight(task)
        if not weight:
            return
        if count > 0:
            if not is_recent(task, self._pass_started_at_ns):
                return
            self._failed[task.id] = task
        elif self._failed.pop(task.id, None) is None:
            return
        if load is not None:
            load.add_failure(task.service_id, task.revision, count * weight)

    def _change_node(self, node: Node, *, is_removed: bool) -> None:
        self.may_have_capacity = True
        load = self.loads.get(node.id)
        if is_removed or not node.runs_tasks:
            self._remove_load(node.id)
            self._new_nodes.pop(node.id, None)
        elif load is None:
            self._new_nodes[node.id] = node
        else:
            old_description, new_description = load.node.description, node.description
            load.free_cpu_nano += new_description.cpu_nano - old_description.cpu_nano
            load.free_memory_bytes += new_description.memory_bytes - old_description.memory_bytes
            load.node = node
            self.index.least_loaded.update(load)

    def _remove_load(self, node_id: NodeId) -> NodeLoad | None:
        load = self.loads.pop(node_id, None)
        if load is not None:
            self.index.remove(load)
        return load

    def _change_service(self, old: Service | None, service: Service) -> None:
        self._changed_services.add(service.id)
        has_other_ports = ((old and old.ports) or ()) != (service.ports or ())
        self.may_have_capacity |= has_other_ports
        if has_other_ports or old is None or old.spec != service.spec or old.holds != service.holds:
            self.due.update(self._waiting.get(service.id, {}))
        if old is None or old is service or _as_member(old) != _as_member(service):
            specs = (service.spec,) if old is None else (old.spec, service.spec)
            self._regrouped.update((service.name,), *map(owners_of, specs))

    def _change_stack(self, old: Stack | None, new: Stack | None) -> None:
        """Note the members of groups whose planned specs have changed."""
        indexes = [index_groups(row.spec) for row in (old, new) if row is not None]
        if not any(indexes):
            return
        if old is None or new is None or old.spec != new.spec or _is_active(old) != _is_active(new):
            self._regrouped.update(*indexes)
            return
        names = list_waiting(old).keys() ^ list_waiting(new).keys()
        self._regrouped.update(*(indexes[0][n].members for n in names if n in indexes[0]))

    def _regroup(self, view: View) -> None:
        """Treat all members of the groups that may have changed as changed."""
        services: list[Service] = []
        for name in sorted(self._regrouped):
            row = view.named(Service, name)
            services += view.dependents_of(name) if row is None else (row,)
        for service in services:
            self._changed_services.add(service.id)
            for member in list_related(view, service):
                self._changed_services.add(member.id)
                self.due.update(self._waiting.get(member.id, {}))
        self._regrouped.clear()

    # ----------------------------------------------------------------- recounting nodes

    def settle(self, view: View, at_once: int | None = None) -> bool:
        """Count the tasks on new nodes, and return whether all are counted. See `Index.settle`."""
        if self._regrouped:
            self._regroup(view)
        for service_id in sorted(self._changed_services & self._requirements.keys()):
            self._refresh_requirements(view, service_id)
        self._changed_services.clear()
        nodes = dict(itertools.islice(self._new_nodes.items(), at_once))
        for node_id, load in loads_by_node(nodes).items():
            self.loads[node_id] = load
            self.index.add(load)
            for task in view.tasks_of_node(node_id):
                if not task.is_terminal:
                    self._count_task(view, load, task, 1)
                elif task.id in self._failed:
                    load.add_failure(task.service_id, task.revision, failure_weight(task))
        for node_id in nodes:
            del self._new_nodes[node_id]
        return not self._new_nodes

    def _refresh_requirements(self, view: View, service_id: ServiceId) -> None:
        """Reload a service's requirements, and recount its nodes if its resources changed."""
        cached = self._requirements.pop(service_id)
        renewed = {
            revision: RequirementsReader(view).without_storage(old.task)
            for revision, old in cached.items()
            if old is not None
        }
        remaining = {
            revision: requirements
            for revision, requirements in renewed.items()
            if requirements is not None
        }
        if remaining:
            self._requirements[service_id] = dict(remaining)
        if any(_held(cached[revision]) != _held(new) for revision, new in renewed.items()):
            self.may_have_capacity = True
            self.due.update(self._waiting.get(service_id, {}))
            for task in view.tasks_of_service(service_id, include_extra=True):
                load = self._remove_load(task.node_id or NodeId(""))
                if load is not None:
                    self._new_nodes[load.node.id] = load.node

    def _requirements_of(self, view: View, task: Task) -> TaskRequirements | None:
        by_revision = self._requirements.setdefault(task.service_id, {})
        if task.revision not in by_revision:
            by_revision[task.revision] = RequirementsReader(view).without_storage(task)
        return by_revision[task.revision]

    def check(self, view: View) -> None:
        """Assert that the loads match a count of all rows. Used by tests and the simulator."""
        loads = loads_by_node({node.id: node for node in view.all(Node)})
        count_loads(
            loads,
            view.all(Task),
            RequirementsReader(view).without_storage,
            self._pass_started_at_ns,
        )
        assert self.loads.keys() == loads.keys()
        for node_id, load in loads.items():
            actual = self.loads[node_id]
            load.is_suspicious = actual.is_suspicious
            assert vars(actual) == vars(load), f"got {actual}, expected {load}"
        self.index.check(self.loads.values())
        waiting = {task.id for task in view.all(Task) if is_placeable(task)}
        indexed = {task_id for ids in self._waiting.values() for task_id in ids}
        assert waiting <= indexed, waiting ^ indexed


def may_change_loss_advice(old: Object | None, operation: Operation) -> bool:
    """Return whether tasks that wait for lost data may need a new message after this change."""
    has_same_phase = isinstance(old, Operation) and old.phase is operation.phase
    return not has_same_phase and may_restore_lost_data(operation)


def equivalence_key(requirements: TaskRequirements) -> Hashable:
    """Return a key that is equal for tasks that fit on the same nodes, regardless of service.

    Return None if the fit depends on more than the requirements.
    """
    if (
        requirements.volumes
        or requirements.path_nodes is not None
        or requirements.devices is not None
        or requirements.awaits_port
        or requirements.is_held
        or requirements.task.pinned_node_id is not None
        or requirements.task.owner_task_ids
        or requirements.members
        or requirements.affinity is not None
    ):
        return None
    if requirements.spec.placement.max_replicas_per_node is not None:
        return None
    return (
        requirements.spec,
        requirements.host_ports,
        requirements.is_encrypted,
        requirements.may_use_system_memory,
    )


def _has_same_usage(old: Task, new: Task) -> bool:
    if old.node_id != new.node_id or old.is_wanted != new.is_wanted:
        return False
    return old.status.state is new.status.state or not (old.is_terminal or new.is_terminal)


def _has_same_status(old: Task, new: Task) -> bool:
    """Return whether a pending task has the same state and error as before.

    If not, the last error may not have been committed, and must be computed again.
    """
    return old.status.state is new.status.state and old.status.error == new.status.error


def _held(requirements: TaskRequirements | None) -> object:
    """Return the resources that a task holds on its node, and those that it keeps for others."""
    if requirements is None:
        return None
    group = requirements.members, requirements.is_dependent
    return requirements.spec.reservations, requirements.host_ports, group


def _as_member(service: Service) -> object:
    """Return the parts of a service that affect the requirements of its group's root."""
    is_paused = service.update is not None and service.update.state.is_paused
    states = service.is_stopped, service.is_removing, is_paused
    return service.spec, service.task_revision, service.ports, service.handover, states


def _is_active(stack: Stack) -> bool:
    return stack.update is not None and stack.update.state.is_active


def _update_list(lists: dict[K, dict[TaskId, None]], key: K, task_id: TaskId, count: int) -> None:
    """Add a task to a key's list if `count` is 1, or remove it if `count` is -1."""
    if count > 0:
        lists.setdefault(key, {})[task_id] = None
    else:
        del lists[key][task_id]
        if not lists[key]:
            del lists[key]
