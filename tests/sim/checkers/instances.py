"""Checks when the managers take an instance of a group out of service.

This is the counterpart of the availability rules in `updates`. A slot may lose its last serving
instance only if its members must not overlap, once a successor is prepared, and within the
parallelism that the members share.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from skep.domain.groups import Group, network_owner_of, owners_of
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import ServiceSpec, UpdateOrder
from skep.domain.storage import forbids_overlap, storage_of
from skep.domain.updates import find_overlap_obstacle, has_state
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import R
from skep.manager.orchestration.orchestrator.core.progress import REPLACE_IN_PLACE_NS
from skep.manager.orchestration.services.group_rules import group_of
from skep.manager.orchestration.services.revisions import spec_of
from tests.sim.cluster.operator_services import has_host_port


class InstanceChecker:
    """Calls `fail` with violations. A user has removed `given_up`, and requested `successors`."""

    def __init__(
        self, fail: Callable[[str], None], given_up: Container[str], successors: Container[str]
    ) -> None:
        self._fail, self._given_up, self._successors = fail, given_up, successors
        self._interrupted: dict[tuple[str, int], tuple[str, int]] = {}
        """For each root and slot that an update has taken down, that update's service and start."""

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Check the stops in one command."""
        self._interrupted = {
            key: cause
            for key, cause in self._interrupted.items()
            if _is_still_down(tables, *key, *cause)
        }
        for change in changes:
            old, new = change.old, change.row
            is_stop = isinstance(new, Task) and new.desired_state is DesiredState.SHUTDOWN
            if is_stop and isinstance(old, Task) and _may_serve(old):
                self._check_stop(old, tables, changes)

    def _check_stop(self, old: Task, tables: Tables, changes: Sequence[Change]) -> None:
        service, new = tables.get(Service, old.service_id), tables.get(Task, old.id)
        group = None if service is None else group_of(tables, service)
        if service is None or new is None or group is None:
            return
        if not new.status.may_be_available:
            return  # The command also contains the report that it no longer serves.
        if not _has_owners(tables, old):
            return  # It follows an owner, whose own stop is checked.
        written = (change.row for change in changes if isinstance(change.row, Task))
        slot = [t for t in _list_slot(tables, service, old.slot) if t.id != old.id]
        if any(_may_serve(t) for t in (*slot, *written) if t.name == old.name and t.id != old.id):
            return
        members = [row for name in group.members if (row := tables.named(Service, name))]
        if any(_changes_spec(change, group) for change in changes):
            return  # The command also contains a later request, which did not apply to the stop.
        members, slot = _with_earlier(members, changes), _with_earlier(slot, changes)
        node = tables.get(Node, old.node_id or "")
        if node is None or old.id in self._given_up:
            return
        nodes = _with_earlier([node], changes)
        if any(_is_unavoidable(tables, old, row, members, slot) for row in nodes):
            return
        context = f"instance of {old.name} stops serving ({old.id} of revision {old.revision})"
        prepared = [t for t in slot if t.is_wanted and t.status.state is TaskState.READY]
        is_in_place = any(t.start_at_ns == REPLACE_IN_PLACE_NS for t in prepared)
        if not prepared:
            self._fail(f"{context}: its successor is not ready to start")
        elif not is_in_place and not _must_stop_first(tables, service, group, old, changes):
            self._fail(f"{context}: its slot has no other instance, although it could have one")
        elif all(t.revision != old.revision and t.id not in self._successors for t in prepared):
            spec = spec_of(tables, service.id, old.revision)
            # A service that joins other owners waits for no other member's update.
            if spec is None or owners_of(spec) == owners_of(service.spec):
                self._check_parallelism(service, (group.root, old.slot), context)

    def _check_parallelism(self, service: Service, key: tuple[str, int], context: str) -> None:
        status = service.update
        if status is None or not status.state.is_active:
            return
        down = sorted(slot for root, slot in self._interrupted.keys() - {key} if root == key[0])
        if 0 < status.policy.parallelism <= len(down):
            self._fail(f"{context}: slots {down} of its group are already updating")
        self._interrupted[key] = service.name, status.started_at_ns


def _with_earlier(rows: Sequence[R], changes: Sequence[Change]) -> list[R]:
    """Add the versions of rows that a command has replaced. Its decisions may have read them."""
    olds = (change.old for change in changes)
    earlier = (
        old for old in olds for row in rows if isinstance(old, type(row)) and old.id == row.id
    )
    return [*rows, *earlier]


def _changes_spec(change: Change, group: Group) -> bool:
    """Return whether a change gives another spec to a current or former member of a group."""
    old, new = change.old, change.row
    if not (isinstance(old, Service) and isinstance(new, Service)) or old.spec == new.spec:
        return False
    return any(name in group.members for name in (new.name, *owners_of(old.spec)))


def _has_owners(tables: Tables, task: Task) -> bool:
    """Return whether all of a task's owners, direct or not, are desired and up."""
    owners = (tables.get(Task, task_id) for task_id in task.owner_task_ids)
    return all(t and t.is_wanted and t.status.is_up and _has_owners(tables, t) for t in owners)


def _may_serve(task: Task) -> bool:
    """Return whether a task runs with its dependents, or gets traffic without some of them."""
    instance, status = task.instance, task.status
    is_complete = instance is None or not instance.awaited
    is_tolerated = instance is not None and instance.has_served and not instance.awaits_check
    is_desired = task.desired_state is DesiredState.RUNNING and task.lost_at_ns is None
    return is_desired and status.may_be_available and (is_complete or is_tolerated)


def _list_slot(tables: Tables, service: Service, slot: int) -> list[Task]:
    return [task for task in tables.tasks_of_service(service.id) if task.slot == slot]


def _is_still_down(tables: Tables, root: str, slot: int, name: str, started_at_ns: int) -> bool:
    """Return whether an update is still starting a placed task in a slot that it has stopped."""
    service = tables.named(Service, name)
    status = None if service is None else service.update
    if service is None or status is None or status.started_at_ns != started_at_ns:
        return False
    if (
        not status.state.is_active
        or slot in status.failed_slots
        or tables.named(Service, root) is None
    ):
        return False
    tasks = [task for task in _list_slot(tables, service, slot) if task.is_wanted]
    has_owners = all(
        (owner := tables.get(Task, id_)) is not None and owner.status.is_up
        for task in tasks
        for id_ in task.owner_task_ids
    )
    is_starting = any(task.node_id and not task.is_terminal for task in tasks)
    return has_owners and is_starting and not any(task.status.is_available for task in tasks)


def _is_unavoidable(
    tables: Tables, old: Task, node: Node, members: Sequence[Service], slot: Sequence[Task]
) -> bool:
    """Return whether a user, an operation or the task's node requires the stop."""
    if node.state is NodeState.DOWN:
        return True
    if any(row.is_stopped or row.is_removing or row.hold_reason(old.slot) for row in members):
        return True
    if node.availability is not Availability.DRAIN:
        return False
    is_unplaced = any(task.is_wanted and not task.node_id and task.status.error for task in slot)
    if is_unplaced and node.reboot is not None and node.reboot.may_stop_tasks:
        return True
    rows = (task for row in members for task in _list_slot(tables, row, old.slot))
    has_data = any(item.is_local for row in members for item in storage_of(row.spec))
    stopped = tables.get(Task, old.id) or old
    timeout_ns = min(row.spec.update.healthy_deadline_ns for row in members)
    return (
        has_data
        or any(task.volumes for task in rows)
        or any(
            task.created_at_ns > old.created_at_ns
            and max(task.created_at_ns, node.updated_at_ns) + timeout_ns <= stopped.updated_at_ns
            for task in slot
        )
    )


def _must_stop_first(
    tables: Tables, service: Service, group: Group, old: Task, changes: Sequence[Change]
) -> bool:
    """Return whether a task, or one that stops with it, must not run next to its successor."""
    status = service.update
    if (
        status is not None
        and status.state.is_active
        and status.policy.order is UpdateOrder.STOP_FIRST
    ):
        return True
    tasks = [old]
    for task in tasks:
        tasks += (other for other in tables.tasks_bound_to(task.id) if other not in tasks)
    if old.revision != service.task_revision:
        # An update has one order for all slots, even if they run different revisions.
        peers = _with_earlier(list(tables.tasks_of_service(service.id)), changes)
        tasks += (task for task in peers if not task.is_terminal)
    names = {task.service_name for task in tasks}
    names.update(name for name in group.members if service.name in group.find_owners(name))
    rows = filter(None, (tables.named(Service, name) for name in names))
    specs = [row.spec for row in rows]
    specs += filter(None, (spec_of(tables, task.service_id, task.revision) for task in tasks))
    return any(
        _is_single(spec, tasks) or network_owner_of(spec) not in {"", *names} for spec in specs
    )


def _is_single(spec: ServiceSpec, tasks: Sequence[Task]) -> bool:
    own = [task for task in tasks if task.service_name == spec.name]
    if spec.task.is_exclusive or has_host_port(spec) or forbids_overlap(spec, own):
        return True
    is_stateful = has_state(spec, own) or find_overlap_obstacle(spec, own) is not None
    return spec.update.order is UpdateOrder.STOP_FIRST or (is_stateful and not spec.update.order)
