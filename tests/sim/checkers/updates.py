"""Checks the status transitions and availability of updates, rollbacks and evictions.

Changes are checked in the order in which they were made, against a mirror of the rows. A commit
with writes from several callers is therefore checked as if each write had been committed
separately.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import msgspec

from skep.domain.base import NodeId, ServiceId, TaskId, replace
from skep.domain.exposure import get_declared, subtract
from skep.domain.groups import find_groups, owners_of
from skep.domain.members import budget_of, is_numbered
from skep.domain.messages.control import RemoveResponse, WatchAction
from skep.domain.options.constraints import are_met
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import (
    IdempotencyRecord,
    Object,
    Revision,
    Service,
    Task,
    Volume,
    revision_id,
)
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import FailureAction, ServiceMode, ServiceSpec, UpdateOrder
from skep.domain.storage import (
    forbids_overlap,
    has_writable_storage,
    storage_of,
    writable_storage_of,
    write_same_storage,
)
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.orchestrator.core.progress import REPLACE_IN_PLACE_NS
from skep.manager.orchestration.scheduler.core.filters import AFFINITY
from skep.manager.orchestration.services.group_rules import group_of
from tests.sim.checkers.instances import InstanceChecker
from tests.sim.cluster.operator_services import has_host_port

# Status transitions that managers make automatically. All others require a user request.
EDGES = {
    UpdateState.UPDATING: {
        UpdateState.PAUSED,
        UpdateState.COMPLETED,
        UpdateState.ROLLBACK_STARTED,
    },
    UpdateState.ROLLBACK_STARTED: {UpdateState.ROLLBACK_PAUSED, UpdateState.ROLLBACK_COMPLETED},
}
ACTIVE_STATES = (UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED)
COMPLETED = (UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED)
USER_METHODS = (
    "UpdateService",
    "RollbackService",
    "DeployStack",
    "AbortService",
    "RestartStack",
    "StartStack",
)


@dataclass
class _Floor:
    """Minimum number of slots of a service that must be serving.

    The floor is armed once all slots serve, and disarmed when something other than the managers
    takes a slot down.
    """

    rules: object = None
    is_armed: bool = False
    serving: int = 0


@dataclass
class UpdateChecker:
    """Calls `fail` with violations.

    With `is_calm`, there are no faults, so the number of serving slots is checked too.
    """

    fail: Callable[[str], None]
    is_calm: bool = False
    handovers: int = 0
    ends: dict[UpdateState, int] = field(default_factory=dict)
    _services: dict[str, Service] = field(default_factory=dict)
    _nodes: dict[NodeId, Node] = field(default_factory=dict)
    _tasks: dict[ServiceId, dict[TaskId, Task]] = field(default_factory=dict)
    _revisions: dict[str, Revision] = field(default_factory=dict)
    _releases: dict[str, Release] = field(default_factory=dict)
    _stack_specs: dict[str, list[ServiceSpec]] = field(default_factory=dict)
    """Every spec that a stack's services have had, by stack ID."""
    _numbered_specs: dict[tuple[str, int], ServiceSpec] = field(default_factory=dict)
    """The specs of revisions by service name and number, which outlive the service."""
    _counts: set[tuple[str, int]] = field(default_factory=set)
    """The replica counts that each service has had, with its name."""
    _given_up: set[str] = field(default_factory=set)
    _successors: set[str] = field(default_factory=set)
    _just_stopped: set[TaskId] = field(default_factory=set)
    """The tasks that the current command has told to stop."""
    _has_user_request: bool = False
    _released: set[str] = field(default_factory=set)
    """The services of the releases that the current command advances on a user's behalf."""
    _floors: dict[ServiceId, _Floor] = field(default_factory=dict)
    _unaffected_slots: dict[ServiceId, frozenset[int]] = field(default_factory=dict)
    _unmarked: dict[ServiceId, tuple[UpdateStatus, set[int]]] = field(default_factory=dict)
    """Paused updates, with the failed slots that they have left to a scale-down."""
    _decided_at: dict[tuple[str, bool], int] = field(default_factory=dict)
    _members: set[ServiceId] = field(default_factory=set)
    """The services that have been in a group. `InstanceChecker` checks their availability."""
    _instances: InstanceChecker = field(init=False)
    _now: int = 0

    def __post_init__(self) -> None:
        self._instances = InstanceChecker(self.fail, self._given_up, self._successors)

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Check one command."""
        requests = [change.row for change in changes if isinstance(change.row, IdempotencyRecord)]
        self._has_user_request = any(_method_name(request) in USER_METHODS for request in requests)
        releases = (change.row for change in changes if isinstance(change.row, Release))
        self._released = {name for row in releases for name in row.status.list_names()}
        for request in requests:
            if _method_name(request) == "RemoveTask":
                response = msgspec.msgpack.decode(request.response, type=RemoveResponse)
                self._given_up.add(response.id)
            elif _method_name(request) == "RestartTask":
                task = msgspec.msgpack.decode(request.response, type=Task)
                is_new = task.id not in self._tasks.get(task.service_id, {})
                (self._successors if is_new else self._given_up).add(task.id)
            elif _method_name(request) == "RecoverVolume":
                # The user has decided about the data that these tasks were using.
                tasks = (change.row for change in changes if isinstance(change.row, Task))
                self._given_up.update(task.id for task in tasks if not task.is_wanted)
        for service in (change.row for change in changes if isinstance(change.row, Service)):
            group = group_of(tables, service)
            rows = (tables.named(Service, name) for name in (group.members if group else ()))
            self._members.update(row.id for row in rows if row is not None)
        self._just_stopped = {
            change.row.id
            for change in changes
            if isinstance(change.old, Task) and isinstance(change.row, Task)
            if change.old.is_wanted and not change.row.is_wanted
        }
        touched: dict[ServiceId, None] = {}
        for change in changes:
            row = change.row
            if isinstance(row, Task):
                touched[row.service_id] = None
                self._task(change, tables)
            elif isinstance(row, Service):
                touched[row.id] = None
                self._service(row, tables)
            self._mirror(row, is_gone=change.action is WatchAction.REMOVE)
        self._check_unmarked(tables)
        if self.is_calm:
            for service_id in (id_ for id_ in touched if id_ not in self._members):
                self._check_floor(service_id)
        if self._members:
            self._instances.applied(changes, tables)

    def was_unwanted_before(self, other: TaskId, task: TaskId) -> bool:
        """Return whether `other` was told to stop before `task` was told to run."""
        stopped_at, started_at = (
            self._decided_at.get((other, False)),
            self._decided_at.get((task, True)),
        )
        return stopped_at is not None and started_at is not None and stopped_at < started_at

    # ----------------------------------------------------------------------------------- mirror

    def _mirror(self, row: Object, *, is_gone: bool) -> None:
        self._now += 1
        match row:
            case Task():
                tasks = self._tasks.setdefault(row.service_id, {})
                if row.desired_state is DesiredState.RUNNING:
                    self._decided_at.setdefault((row.id, True), self._now)
                elif not row.is_wanted:
                    self._decided_at.setdefault((row.id, False), self._now)
                tasks[row.id] = row
                if is_gone:
                    del tasks[row.id]
            case Service():
                self._services[row.id] = row
                self._counts.add((row.name, row.spec.replicas))
                if is_gone:
                    del self._services[row.id]
            case Release():
                self._releases[row.id] = row
                if is_gone:
                    del self._releases[row.id]
            case Node():
                self._nodes[row.id] = row
            case Revision():
                self._revisions[row.id] = row
                self._numbered_specs[row.spec.name, row.number] = row.spec
                if is_gone:
                    del self._revisions[row.id]

    def _of_slot(self, task: Task) -> list[Task]:
        """Return the other tasks in a task's slot."""
        rows = self._tasks.get(task.service_id, {}).values()
        return [row for row in rows if row.run_slot == task.run_slot and row.id != task.id]

    def _revision(self, service: Service, number: int) -> Revision | None:
        return self._revisions.get(revision_id(service.id, number))

    # ---------------------------------------------------------------------------- update status

    def _service(self, new: Service, tables: Tables) -> None:
        old = self._services.get(new.id)
        if new.stack_id and (old is None or old.revision != new.revision):
            self._stack_specs.setdefault(new.stack_id, []).append(new.spec)
        if old is None or old.update == new.update:
            return
        before, after = old.update, new.update
        if after is None:
            self.fail(f"{new.name} has lost its update status")
            return
        context = f"{new.name} {before.state.value if before else 'none'} to {after.state.value}"
        if after.started_at_ns > new.updated_at_ns:
            self.fail(f"{context}: start time is in the future")
        if before is not None and self._is_step(old, new, before, after):
            if after.state is not before.state:
                self.ends[after.state] = self.ends.get(after.state, 0) + 1
            self._check_step(old, new, tables, context)
        elif not (self._has_user_request or new.name in self._released):
            self.fail(f"{context}: no user requested this transition")
        elif after.state not in ACTIVE_STATES and (
            before is None or after.state is not before.state
        ):
            self.fail(f"{context}: invalid initial state")
        is_new = before is None or after.started_at_ns != before.started_at_ns
        if is_new:
            self._unaffected_slots[new.id] = self._find_unaffected_slots(new, after)
        if is_new and after.state is UpdateState.ROLLBACK_STARTED:
            self._check_rollback(new, after, context)

    def _find_unaffected_slots(self, new: Service, status: UpdateStatus) -> frozenset[int]:
        """Return the slots that a starting rollback does not affect.

        These slots never left the restored release, even if their tasks crash.
        """
        if status.state is not UpdateState.ROLLBACK_STARTED:
            return frozenset()
        # A canary is newer than the stable task in its slot.
        return frozenset(
            slot
            for slot, tasks in self._slots(new).items()
            if any(task.is_wanted and task.revision == new.task_revision for task in tasks)
        )

    def _is_step(
        self, old: Service, new: Service, before: UpdateStatus, after: UpdateStatus
    ) -> bool:
        """Return whether managers may make this status transition automatically."""
        if after.state is UpdateState.ROLLBACK_STARTED and before.state is UpdateState.UPDATING:
            is_next = new.revision == after.rollback_revision > after.revision == old.revision
            return is_next and after.base_revision == before.base_revision
        # A partial rollback gives the failed member of a group the restored members' lower count.
        is_paired = new.id in self._members and before.state.is_active and after.state.is_paused
        count = min(old.spec.replicas, new.spec.replicas) if is_paired else old.spec.replicas
        is_restored = new.name in self._released and (new.name, new.spec.replicas) in self._counts
        if is_restored and before.state.is_active and after.state.is_paused:
            count = new.spec.replicas  # The stack's rollback may have only the count to restore.
        is_same = (
            new.spec == replace(old.spec, replicas=count)
            and new.revision == old.revision
            and after.started_at_ns == before.started_at_ns
            and after.policy == before.policy
            and (after.revision, after.base_revision) == (before.revision, before.base_revision)
        )
        return is_same and (
            after.state is before.state or after.state in EDGES.get(before.state, ())
        )

    def _check_step(self, old: Service, new: Service, tables: Tables, context: str) -> None:
        before, after = old.update, new.update
        assert before is not None, old
        assert after is not None, new
        action = before.policy.failure_action
        if after.state is UpdateState.ROLLBACK_STARTED is not before.state:
            is_expected = action is FailureAction.ROLLBACK or after.canary is not None
            if not is_expected and not (self._has_user_request or new.name in self._released):
                self.fail(f"{context}: the policy's failure action is {action}")
            return
        self._check_failed_slots(new, before, after, tables, context)
        if after.is_proven and not before.is_proven:
            self._check_proof(new, after, context)
        if after.state is before.state or new.is_stopped:
            return  # Stopping a service pauses its update.
        if after.state in (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED):
            share = len(after.failed_slots) / max(self._count_remaining(new, tables), 1)
            if action is FailureAction.CONTINUE or share <= before.policy.max_failure_ratio:
                self.fail(
                    f"{context}: failed slots {after.failed_slots} do not justify a pause under "
                    f"{before.policy}"
                )
            self._check_paused(new, after, tables, context)
        else:
            self._check_completed(new, before, context)

    def _check_failed_slots(
        self, new: Service, before: UpdateStatus, after: UpdateStatus, tables: Tables, context: str
    ) -> None:
        """Check that a failed slot stays failed until it is removed."""
        dropped = set(before.failed_slots) - set(after.failed_slots)
        surplus = len(self._slots(new)) - self._count_remaining(new, tables)
        if after.state is UpdateState.PAUSED is not before.state and len(dropped) <= surplus:
            # A pass that fails an update leaves the scale-down to the next one.
            self._unmarked[new.id] = (after, dropped)
            return
        for slot in dropped:
            remaining = [
                task
                for task in tables.tasks_of_service(new.id)
                if task.slot == slot and task.desired_state is not DesiredState.REMOVE
            ]
            if new.budget_wait and any(self._must_leave(new, task) for task in remaining):
                continue  # The slot has left the update, while the budget defers its removal.
            if any(task.created_at_ns < new.updated_at_ns for task in remaining):
                self.fail(f"{context}: slot {slot} is no longer marked as failed")

    def _check_unmarked(self, tables: Tables) -> None:
        """Check that a scale-down removes the slots that a paused update has stopped counting."""
        for service_id, (status, unmarked) in [*self._unmarked.items()]:
            service = self._services.get(service_id)
            if service is not None and service.update == status:
                slots = self._slots(service)
                if len(slots) > self._count_remaining(service, tables):
                    continue
                if kept := sorted(unmarked.intersection(slots)):
                    self.fail(f"{service.name}: slots {kept} are no longer marked as failed")
            del self._unmarked[service_id]

    def _must_leave(self, service: Service, task: Task) -> bool:
        """Return whether a global service's task is on a node that is drained or excluded."""
        node = self._nodes.get(task.pinned_node_id or NodeId(""))
        return node is not None and (
            node.availability is Availability.DRAIN
            or not are_met(service.spec.task.placement.constraints, node)
        )

    def _check_proof(self, new: Service, status: UpdateStatus, context: str) -> None:
        """Check that the release's serving tasks have passed a health check or the monitor
        period.
        """
        tasks = [
            task
            for task in self._tasks.get(new.id, {}).values()
            if task.revision == new.task_revision and task.slot not in status.failed_slots
        ]
        # The same command may evict or lose the task that proves the release.
        serving = [task for task in tasks if is_serving(task)] or [
            task
            for task in tasks
            if task.id in self._just_stopped or task.lost_at_ns is not None
            if is_serving(replace(task, desired_state=DesiredState.RUNNING, lost_at_ns=None))
        ]
        if new.id in self._members:
            # An update does not wait for incomplete or additional instances.
            serving = sorted(serving, key=lambda task: task.healthy_at_ns or 0)[:1]
        early = [task.name for task in serving if _is_watched(new, status, task, new.updated_at_ns)]
        if early or not serving:
            self.fail(f"{context}: proven too early, by {early or 'nothing'}")

    def _check_paused(
        self, new: Service, status: UpdateStatus, tables: Tables, context: str
    ) -> None:
        """Check that an update does not pause if it should have rolled back."""
        if status.state is not UpdateState.PAUSED or new.is_removing:
            return  # A stack's rollback removes the services that the deploy has added.
        base = self._revision(new, status.base_revision)
        can_roll_back = base is not None and base.task_revision != new.task_revision
        if new.spec.update.failure_action is None:
            # Storage is rolled back only on request, and an image's volume may be discovered late.
            tasks = self._tasks.get(new.id, {}).values()
            can_roll_back &= not has_writable_storage(new.spec, tasks)
            # A replaced update that had storage is as far back as a rollback could go.
            rows = (self._revision(new, n) for n in range(status.base_revision + 1, new.revision))
            writers = (row.spec for row in rows if row and has_writable_storage(row.spec))
            can_roll_back &= not any(self._is_taken(new, spec) for spec in writers)
        if base is not None and (new.spec.has_members or base.spec.has_members):
            # Even on request, members are not moved to other volumes.
            can_roll_back &= base.spec.task.run.mounts == new.spec.task.run.mounts
        # The revision may join a namespace of a service that a deploy prunes.
        names = {row.name for row in self._services.values() if not row.is_removing}
        if (stack := tables.get(Stack, new.stack_id or "")) and stack.update:
            names -= set(stack.update.removed)
        can_roll_back &= base is not None and names.issuperset(owners_of(base.spec))
        can_roll_back &= base is not None and not self._is_taken(new, base.spec)
        can_roll_back &= base is not None and not self._is_split(new, base.spec, tables)
        # A user who deploys with --keep, or rolls the stack back, has chosen this version.
        can_roll_back &= not any(
            row.is_open and row.status.keep_on_failure and new.name in row.status.list_names()
            for row in self._releases.values()
        )
        if status.policy.failure_action is FailureAction.ROLLBACK and can_roll_back:
            self.fail(f"{context}: should have rolled back to revision {status.base_revision}")

    def _is_split(self, service: Service, old: ServiceSpec, tables: Tables) -> bool:
        """Return whether an old spec would be in a group that has a slot's data on two nodes."""
        rows = (row for row in self._services.values() if row.stack_id == service.stack_id)
        groups = find_groups(old if row.id == service.id else row.spec for row in rows)
        members = next((group.members for group in groups if old.name in group.members), ())
        locations = (at for volume in tables.all(Volume) for at in volume.ledger.usable)
        places = {(at.slot, at.node_id) for at in locations if at.service_name in members}
        return len(places) > len({slot for slot, _ in places})

    def _is_taken(self, service: Service, old: ServiceSpec) -> bool:
        """Return whether an old spec's storage or traffic has gone to another service of its stack.

        Storage counts even if that service is gone, because it may have changed the data.
        """
        released = subtract(get_declared(old), get_declared(service.spec))
        names = {row.name for row in self._services.values()}
        return any(
            write_same_storage(old, spec)
            or (spec.name in names and subtract(released, get_declared(spec)) != released)
            for spec in self._stack_specs.get(service.stack_id or "", ())
            if spec.name != service.name
        )

    def _check_completed(self, new: Service, status: UpdateStatus, context: str) -> None:
        """Check that an update does not complete if too many slots never served."""
        if status.policy.failure_action is FailureAction.CONTINUE:
            return
        lost = []
        for slot, tasks in self._slots(new).items():
            was_placed = any(task.node_id is not None for task in tasks)
            has_served = any(
                task.healthy_at_ns is not None
                for task in tasks
                if task.revision == new.task_revision
            )
            if was_placed and not has_served and slot not in self._unaffected_slots[new.id]:
                lost.append(slot)
        # A global service that has lost all of its nodes may keep the rows of stopped tasks.
        is_empty = new.spec.mode is ServiceMode.GLOBAL and not any(
            task.is_wanted or task.revision == new.task_revision
            for task in self._tasks.get(new.id, {}).values()
        )
        if is_empty or len(lost) < len(self._slots(new)):
            # A release that is proven elsewhere may wait for a node.
            lost = [slot for slot in lost if not self._is_unplaceable(new, slot)]
        if len(lost) / max(self._count(new), 1) > status.policy.max_failure_ratio:
            self.fail(f"{context}: but the release never served in slots {sorted(lost)}")

    def _is_unplaceable(self, service: Service, slot: int) -> bool:
        """Return whether a slot's latest task cannot be placed.

        That is the case if its previous node is unschedulable, full or unable to start it, if
        other slots have taken its place, if no node has its devices or meets its affinity rules,
        or if its constraints exclude the node that has its data.
        """
        tasks = sorted(self._slots(service)[slot], key=lambda task: task.created_at_ns)
        if self._awaits_owner(service, tasks):
            return True
        if service.id in self._members and tasks[-1].node_id is None:
            return True  # Another member may not fit.
        if tasks[-1].pinned_node_id is not None:
            has_capacity = tasks[-1].node_id is not None or not tasks[-1].status.error
            current = (task for task in tasks if task.revision == service.task_revision)
            is_rejected = any(task.status.state is TaskState.REJECTED for task in current)
            return not has_capacity or is_rejected or self._waits_for_node(service, tasks[-1])
        placed = [task.node_id for task in tasks if task.node_id is not None]
        if not placed or tasks[-1].node_id is not None:
            return not placed
        cause = tasks[-1].status.cause
        if cause and (cause.is_data_lost or "free devices" in dict(cause.details)):
            return True
        if cause and AFFINITY in dict(cause.details):
            return True
        node = self._nodes.get(placed[-1])
        if node is not None and _has_lost_device(node, tasks):
            return True
        is_excluded = node and not are_met(service.spec.task.placement.constraints, node)
        is_pinned = any(storage.is_local for storage in writable_storage_of(service.spec))
        # Constraints apply to all revisions, so a rollback would not help such a slot.
        if is_excluded and is_pinned:
            return True
        if node is not None and node.find_outage(service.spec.task.engine) is not None:
            return True
        return self._takes_no_tasks(placed[-1]) or self._is_occupied(service, slot, placed[-1])

    def _is_occupied(self, service: Service, slot: int, node_id: NodeId) -> bool:
        """Return whether a service's tasks hold its ports on a node, or reach its replica limit."""
        tasks = self._tasks[service.id].values()
        slots = {task.slot for task in tasks if task.node_id == node_id and not task.is_terminal}
        if has_host_port(service.spec):
            return bool(slots)
        limit = service.spec.task.placement.max_replicas_per_node
        return limit is not None and len(slots - {slot}) >= limit

    def _awaits_owner(self, service: Service, tasks: Sequence[Task]) -> bool:
        """Return whether a slot waits for its owner to serve, or to be replaced by an update."""
        is_empty, last = not any(task.is_wanted for task in tasks), tasks[-1]
        if any(task.is_wanted and task.status.reason is TaskReason.OWNER_STOPPED for task in tasks):
            return True  # The owner's exit is reported after that of its dependents.
        is_down = is_empty or not last.status.is_up or last.lost_at_ns is not None
        if is_down and not all(map(self._serves, last.owner_task_ids)):
            return True
        return is_empty and self._has_updating_owner(service)

    def _has_updating_owner(self, service: Service) -> bool:
        return any(
            (row.update is not None and row.update.state.is_active) or self._has_updating_owner(row)
            for row in self._services.values()
            if row.name in owners_of(service.spec)
        )

    def _serves(self, task_id: TaskId) -> bool:
        return any(is_serving(rows[task_id]) for rows in self._tasks.values() if task_id in rows)

    def _takes_no_tasks(self, node_id: NodeId) -> bool:
        node = self._nodes.get(node_id)
        return (
            node is None
            or node.state is NodeState.DOWN
            or node.availability is not Availability.ACTIVE
        )

    def _has_lost_node(self, service: Service, tasks: Sequence[Task]) -> bool:
        """Return whether a slot was updated and its node is no longer schedulable."""
        placed = [task for task in tasks if task.node_id is not None]
        last = max(placed, key=lambda task: task.created_at_ns, default=None)
        return (
            last is not None
            and last.revision == service.task_revision
            and self._takes_no_tasks(last.node_id or NodeId(""))
        )

    def _waits_for_node(self, service: Service, task: Task) -> bool:
        """Return whether a task's only node is lost, lacks its engine, or is unschedulable."""
        node = self._nodes.get(task.pinned_node_id or NodeId(""))
        if node is None or node.state is NodeState.DOWN or task.lost_at_ns is not None:
            return True
        if node.find_outage(service.spec.task.engine) is not None:
            return True
        needs_node = task.node_id is None or task.is_terminal
        return needs_node and node.availability is not Availability.ACTIVE

    def _check_rollback(self, new: Service, status: UpdateStatus, context: str) -> None:
        """Check that a rollback restores a whole earlier spec, and keeps that spec's tasks."""
        base = self._revision(new, status.base_revision)
        # A release may have removed the service, with its revisions, and created it again.
        spec = base.spec if base else self._numbered_specs.get((new.name, status.base_revision))
        if spec is None or replace(spec, replicas=new.spec.replicas) != new.spec:
            self.fail(f"{context}: the spec is not that of revision {status.base_revision}")
        if base is None:
            return
        alive = [
            task
            for task in self._tasks.get(new.id, {}).values()
            if is_serving(task) and task.revision == base.task_revision
        ]
        if alive and new.task_revision != base.task_revision:
            self.fail(f"{context}: tasks of revision {base.task_revision} are serving but outdated")

    def _count(self, service: Service) -> int:
        """Return a service's desired number of slots, or a global service's actual number."""
        is_global = service.spec.mode is ServiceMode.GLOBAL
        return len(self._slots(service)) if is_global else service.spec.replicas

    def _count_remaining(self, service: Service, tables: Tables) -> int:
        """Return `_count`, without the slots that a global service loses with their nodes."""
        if service.spec.mode is not ServiceMode.GLOBAL:
            return service.spec.replicas
        pins = (tasks[-1].pinned_node_id or "" for tasks in self._slots(service).values())
        nodes = filter(None, (tables.get(Node, node_id) for node_id in pins))
        return sum(node.availability is not Availability.DRAIN for node in nodes)

    def _slots(self, service: Service) -> dict[int, list[Task]]:
        slots: dict[int, list[Task]] = {}
        for task in self._tasks.get(service.id, {}).values():
            if task.desired_state is not DesiredState.REMOVE:
                slots.setdefault(task.slot, []).append(task)
        return slots

    # ---------------------------------------------------------------------------- availability

    def _task(self, change: Change, tables: Tables) -> None:
        new = change.row
        assert isinstance(new, Task), new
        old = self._tasks.get(new.service_id, {}).get(new.id)
        service = self._services.get(new.service_id)
        if old is None or service is None or not is_serving(old) or is_serving(new):
            return
        if service.id in self._members:
            return
        floor = self._floors.setdefault(service.id, _Floor())
        if new.desired_state is not DesiredState.SHUTDOWN or new.id in self._given_up:
            # The task exited, a user removed it, or its slot was scaled away.
            floor.is_armed &= new.desired_state is DesiredState.REMOVE
            return
        if service.update is not None and old.revision in service.update.retired_revisions:
            return  # The task has already lost its traffic.
        if service.is_removing or new.run:
            # A job's tasks are removed with their run.
            return
        if any(is_serving(sibling) for sibling in self._of_slot(old)):
            self.handovers += 1
            return
        node = self._nodes.get(old.node_id) if old.node_id is not None else None
        if (
            node is None
            or node.state is NodeState.DOWN
            or self._has_waited(service, node, old, new)
        ):
            floor.is_armed = False
            return
        ready = [task for task in self._of_slot(old) if task.status.state is TaskState.READY]
        is_restarted = any(task.id in self._successors for task in ready)
        if is_restarted or (ready and self._moves_stop_first(service, node, old)):
            floor.is_armed = False
            return
        if service.hold_reason(old.slot) or service.is_stopped:
            self._floors[service.id].is_armed = False
            return
        self._check_stopped(service, old, tables, new.updated_at_ns)

    def _is_held(self, service: Service, node: Node, old: Task) -> bool:
        """Return whether a task on a drained node is pinned there by its data."""
        has_data = any(storage.is_local for storage in storage_of(self._spec_of(service, old)))
        return node.availability is Availability.DRAIN and (has_data or bool(old.volumes))

    def _moves_stop_first(self, service: Service, node: Node, old: Task) -> bool:
        """Return whether a task may be evicted and must not overlap with its successor."""
        placements = (spec.task.placement for spec in (service.spec, self._spec_of(service, old)))
        must_leave = node.availability is Availability.DRAIN or any(
            placement.max_replicas_per_node is not None or not are_met(placement.constraints, node)
            for placement in placements
        )
        # A numbered slot hands over its addresses, but only while another slot serves.
        has_peer = any(
            task.slot != old.slot and is_serving(task) for task in self._tasks[service.id].values()
        )
        hands_over = has_peer and is_numbered(self._spec_of(service, old))
        must_leave |= old.status.is_unlisted
        return must_leave and (hands_over or self._forbids_overlap(service, old))

    def _spec_of(self, service: Service, task: Task) -> ServiceSpec:
        """Return a task's latest spec. Changes such as scaling do not replace tasks."""
        if task.revision == service.task_revision:
            return service.spec
        numbers = range(service.revision, task.revision - 1, -1)
        rows = filter(None, (self._revision(service, number) for number in numbers))
        return next((row.spec for row in rows if row.task_revision == task.revision), service.spec)

    def _has_waited(self, service: Service, node: Node, old: Task, new: Task) -> bool:
        """Return whether a successor on another node, if there can be one, has used up its
        deadline.

        During a drain, the successor may be a task of an update. Its deadline counts from the start
        of the drain.
        """
        if self._is_held(service, node, old):
            return True
        if node.reboot is not None and node.reboot.may_stop_tasks:
            # The user has accepted that a reboot stops the tasks that fit on no other node.
            waiting = (task for task in self._of_slot(old) if task.is_wanted and not task.node_id)
            if any(task.status.error for task in waiting):
                return True
        health = service.spec.task.run.health
        due_ns = service.spec.update.healthy_deadline_ns + (health.start_period_ns if health else 0)
        revisions = {old.revision}
        if node.availability is Availability.DRAIN:
            revisions.add(service.task_revision)
        return any(
            task.created_at_ns > old.created_at_ns
            and task.revision in revisions
            and max(task.created_at_ns, node.updated_at_ns) + due_ns <= new.updated_at_ns
            for task in self._of_slot(old)
        )

    def _check_stopped(self, service: Service, old: Task, tables: Tables, now_ns: int) -> None:
        """Check that a slot is stopped only by a stop-first policy, and within its parallelism."""
        context = f"slot {old.name} stops serving ({old.id} of revision {old.revision})"
        status = service.update
        is_late = self._is_late(service, old)
        if is_late:
            self._floors[service.id].is_armed = False
        if status is None or (status.state not in ACTIVE_STATES and not is_late):
            self.fail(f"{context}: no update is in progress")
        elif old.revision == service.task_revision:
            self.fail(f"{context}: it is already up to date")
        elif not self._stops_first(service, status) and not self._is_out_of_capacity(status, old):
            self.fail(f"{context}: it has no other serving task, and the policy is start-first")
        elif not any(_is_prepared(sibling, service) for sibling in self._of_slot(old)):
            self.fail(f"{context}: its successor is not ready to start")
        else:
            current = tables.get(Service, service.id)
            failed = set(status.failed_slots)
            if current is not None and current.update is not None:
                failed |= set(current.update.failed_slots)
            changing = [
                slot
                for slot, tasks in self._slots(service).items()
                if slot not in failed | self._unaffected_slots[service.id]
                and slot != old.slot
                and not self._is_unplaceable(service, slot)
                and (
                    _is_changing(service, status, tasks)
                    or _is_on_trial(service, status, tasks, now_ns)
                )
            ]
            parallelism = status.policy.parallelism
            if parallelism and len(changing) >= parallelism:
                self.fail(
                    f"{context}: slots {sorted(changing)} are already updating (parallelism: "
                    f"{parallelism})"
                )

    def _stops_first(self, service: Service, status: UpdateStatus) -> bool:
        """Return whether the old task stops before the new one starts.

        A host port has only one owner, and tasks that must not overlap during an update must not
        overlap during a rollback either.
        """
        if status.policy.order is UpdateOrder.STOP_FIRST or has_host_port(service.spec):
            return True
        tasks = self._tasks.get(service.id, {}).values()
        return any(self._forbids_overlap(service, task) for task in tasks)

    def _forbids_overlap(self, service: Service, task: Task) -> bool:
        own = self._spec_of(service, task)
        started_at_ns = service.update.started_at_ns if service.update else 0
        is_involved = not task.is_terminal or task.updated_at_ns >= started_at_ns
        is_inherited = is_involved and service.spec.update.order is None
        if is_inherited and own.update.order is UpdateOrder.STOP_FIRST:
            return True  # Only an explicit order overrides the one in the task's own spec.
        spec = replace(own, update=service.spec.update)
        is_retaining = task.retains_volumes and bool(task.status.volumes)
        has_storage = is_retaining and spec.update.order is None
        is_member = is_numbered(spec) and any(map(budget_of, (spec, service.spec)))
        if is_member and spec.update.order is None:
            return True
        return spec.task.is_exclusive or has_storage or forbids_overlap(spec, (task,))

    def _is_out_of_capacity(self, status: UpdateStatus, old: Task) -> bool:
        """Return whether both tasks of a slot do not fit, and the spec does not specify an
        order.
        """
        return status.may_stop_first and any(
            task.is_wanted and task.start_at_ns == REPLACE_IN_PLACE_NS
            for task in self._of_slot(old)
        )

    def _is_late(self, service: Service, old: Task) -> bool:
        """Return whether a slot has found a node only after its release completed elsewhere."""
        return (
            service.update is not None
            and service.update.state in COMPLETED
            and any(
                task.is_wanted and task.revision == service.task_revision
                for task in self._of_slot(old)
            )
        )

    def _check_floor(self, service_id: ServiceId) -> None:
        service = self._services.get(service_id)
        floor = self._floors.setdefault(service_id, _Floor())
        if service is None or service.is_removing or service.spec.mode.is_job:
            floor.is_armed = False
            return
        slots = self._slots(service)
        idle = [tasks for tasks in slots.values() if not any(map(is_serving, tasks))]
        serving = len(slots) - len(idle)
        status, minimum = service.update, self._count(service)
        # A global service can lose one node and gain another at once.
        is_global = service.spec.mode is ServiceMode.GLOBAL
        size = {tasks[-1].pinned_node_id for tasks in slots.values()} if is_global else minimum
        rules = (size, status and (status.state, status.policy, status.started_at_ns))
        # The task of an aborted canary has lost its traffic, even if its slot has no other.
        retired = status.retired_revisions if status else ()
        # An unproven replacement from rebalancing is discarded if its slot's task exits.
        tasks = (task for task in self._tasks.get(service_id, {}).values() if not task.is_extra)
        staying = {task.slot for task in tasks if is_serving(task) and task.revision not in retired}
        # With too many slots, serving slots may be removed, depending on the spread.
        are_all_serving = len(staying) >= max(minimum, len(slots))
        floor.is_armed = are_all_serving or (floor.is_armed and rules == floor.rules)
        floor.rules = rules
        is_changing = status is not None and status.state in ACTIVE_STATES
        if status and is_changing and (status.may_stop_first or self._stops_first(service, status)):
            minimum -= (status.policy.parallelism or minimum) + len(status.failed_slots)
            # A slot that has lost its node and cannot be placed does not block an update.
            minimum -= sum(self._has_lost_node(service, tasks) for tasks in idle)
        # The minimum also rises, when a slot that had lost its node gets another one.
        has_fallen, floor.serving = serving < floor.serving, serving
        if floor.is_armed and has_fallen and serving < minimum:
            floor.is_armed = False
            self.fail(f"{service.name} has {serving} serving slots, expected at least {minimum}")


def _method_name(request: IdempotencyRecord) -> str:
    """Return a request's method name."""
    return request.method.rpartition("/")[2]


def is_serving(task: Task) -> bool:
    """Return whether a task is desired, running, healthy and ready, and its node is not lost."""
    return (
        task.desired_state is DesiredState.RUNNING
        and task.lost_at_ns is None
        and task.status.state is TaskState.RUNNING
        and task.status.is_healthy
        and task.status.is_ready
    )


def _has_lost_device(node: Node, tasks: Sequence[Task]) -> bool:
    """Return whether a node no longer has a working device that a slot's last task has used."""
    last = next(task for task in reversed(tasks) if task.node_id is not None)
    inventory = node.description.inventory
    working = {path for device in inventory.devices if not device.problem for path in device.paths}
    return any(not {*working, *inventory.paths}.issuperset(grant.paths) for grant in last.devices)


def _is_prepared(task: Task, service: Service) -> bool:
    """Return whether a task of the current revision is ready to start."""
    is_current = task.is_wanted and task.revision == service.task_revision
    return is_current and task.status.state is TaskState.READY


def _is_changing(service: Service, status: UpdateStatus, tasks: list[Task]) -> bool:
    """Return whether a slot is down while it is updated to the current revision."""
    if any(is_serving(task) for task in tasks):
        return False
    return any(
        task.is_wanted
        and task.revision == service.task_revision
        and task.created_at_ns >= status.started_at_ns
        for task in tasks
    ) and any(task.node_id is not None for task in tasks)


def _is_on_trial(service: Service, status: UpdateStatus, tasks: list[Task], now_ns: int) -> bool:
    """Return whether a slot in the first batch has yet to prove the release."""
    return status.is_unproven and any(
        is_serving(task)
        and task.revision == service.task_revision
        and _is_watched(service, status, task, now_ns)
        for task in tasks
    )


def _is_watched(service: Service, status: UpdateStatus, task: Task, now_ns: int) -> bool:
    """Return whether a healthy task without a health check is still in its monitor period."""
    health = service.spec.task.run.health
    if (health is not None and health.has_test) or service.spec.task.run.ready is not None:
        return False
    return task.healthy_at_ns is not None and now_ns < task.healthy_at_ns + status.policy.monitor_ns
