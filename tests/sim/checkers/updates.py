"""Checks updates, rollbacks and moves: how their status changes, and what they may take out of
service.

Each change is checked in the order of the decisions, on a copy of the rows. So a commit with the
writes of several callers is checked as if each had been committed alone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import msgspec

from skep.domain.base import NodeId, ServiceId, TaskId, replace
from skep.domain.messages.control import RemoveResponse, WatchAction
from skep.domain.options.constraints import are_met
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import IdempotencyRecord, Object, Revision, Service, Task, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import FailureAction, ServiceMode, ServiceSpec, UpdateOrder
from skep.domain.storage import forbids_overlap, has_writable_storage, storage_of
from skep.manager.orchestrator.core.progress import REPLACE_IN_PLACE_NS
from skep.manager.store.core.command import Change
from skep.manager.store.core.tables import Tables
from tests.sim.cluster.operator_services import has_host_port

# Changes of a status that managers make on their own. All others are made by people.
EDGES = {
    UpdateState.UPDATING: {
        UpdateState.PAUSED,
        UpdateState.COMPLETED,
        UpdateState.ROLLBACK_STARTED,
    },
    UpdateState.ROLLBACK_STARTED: {UpdateState.ROLLBACK_PAUSED, UpdateState.ROLLBACK_COMPLETED},
}
BEGINNINGS = (UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED)
COMPLETED = (UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED)
PERSONS = ("UpdateService", "RollbackService", "DeployStack")


@dataclass
class _Floor:
    """The least number of slots of a service that must serve. It holds from when all served
    until something other than managers takes one away."""

    rules: object = None
    is_armed: bool = False


@dataclass
class UpdateChecker:
    """Calls `fail` with violations. With `is_calm`, only the cluster itself and its users take
    anything away: then the number of serving slots is checked, too."""

    fail: Callable[[str], None]
    is_calm: bool = False
    handovers: int = 0
    ends: dict[UpdateState, int] = field(default_factory=dict)
    _services: dict[str, Service] = field(default_factory=dict)
    _nodes: dict[NodeId, Node] = field(default_factory=dict)
    _tasks: dict[ServiceId, dict[TaskId, Task]] = field(default_factory=dict)
    _revisions: dict[str, Revision] = field(default_factory=dict)
    _given_up: set[str] = field(default_factory=set)
    _successors: set[str] = field(default_factory=set)
    _has_person: bool = False
    _floors: dict[ServiceId, _Floor] = field(default_factory=dict)
    _right_slots: dict[ServiceId, frozenset[int]] = field(default_factory=dict)
    _decided_at: dict[tuple[str, bool], int] = field(default_factory=dict)
    _now: int = 0

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Check one command."""
        requests = [change.row for change in changes if isinstance(change.row, IdempotencyRecord)]
        self._has_person = any(_called(request) in PERSONS for request in requests)
        # The update of a whole stack changes several services for one request.
        self._has_person |= any(isinstance(change.row, Stack) for change in changes)
        for request in requests:
            if _called(request) == "RemoveTask":
                answer = msgspec.msgpack.decode(request.answer, type=RemoveResponse)
                self._given_up.add(answer.id)
            elif _called(request) == "RestartTask":
                task = msgspec.msgpack.decode(request.answer, type=Task)
                is_new = task.id not in self._tasks.get(task.service_id, {})
                (self._successors if is_new else self._given_up).add(task.id)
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
        if self.is_calm:
            for service_id in touched:
                self._check_floor(service_id)

    def was_unwanted_before(self, other: TaskId, task: TaskId) -> bool:
        """Whether one task was no longer wanted when another one was decided on."""
        ended, begun = self._decided_at.get((other, False)), self._decided_at.get((task, True))
        return ended is not None and begun is not None and ended < begun

    # ------------------------------------------------------------------------------ the mirror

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
                if is_gone:
                    del self._services[row.id]
            case Node():
                self._nodes[row.id] = row
            case Revision():
                self._revisions[row.id] = row
                if is_gone:
                    del self._revisions[row.id]

    def _of_slot(self, task: Task) -> list[Task]:
        """The other tasks of a task's slot."""
        rows = self._tasks.get(task.service_id, {}).values()
        return [row for row in rows if row.run_slot == task.run_slot and row.id != task.id]

    def _revision(self, service: Service, number: int) -> Revision | None:
        return self._revisions.get(revision_id(service.id, number))

    # ------------------------------------------------------------------------------ the status

    def _service(self, new: Service, tables: Tables) -> None:
        old = self._services.get(new.id)
        if old is None or old.update == new.update:
            return
        before, after = old.update, new.update
        if after is None:
            self.fail(f"{new.name} has lost its update status")
            return
        story = f"{new.name} {before.state.value if before else 'none'} to {after.state.value}"
        if after.started_at_ns > new.updated_at_ns:
            self.fail(f"{story}: begun in the future")
        if before is not None and self._is_step(old, new, before, after):
            if after.state is not before.state:
                self.ends[after.state] = self.ends.get(after.state, 0) + 1
            self._check_step(old, new, tables, story)
        elif not self._has_person:
            self.fail(f"{story}: there was no request for that")
        elif after.state not in BEGINNINGS and (before is None or after.state is not before.state):
            self.fail(f"{story}: that is no beginning")
        is_new = before is None or after.started_at_ns != before.started_at_ns
        if is_new:
            self._right_slots[new.id] = self._right_before(new, after)
        if is_new and after.state is UpdateState.ROLLBACK_STARTED:
            self._check_rollback(new, after, story)

    def _right_before(self, new: Service, status: UpdateStatus) -> frozenset[int]:
        """The slots that a rollback, which begins now, doesn't concern: they never left the
        release that is restored, even if they crash."""
        if status.state is not UpdateState.ROLLBACK_STARTED:
            return frozenset()
        found = set()
        for slot, tasks in self._slots(new).items():
            wanted = [task for task in tasks if task.is_wanted]
            last = max(wanted, key=lambda task: task.created_at_ns, default=None)
            if last is not None and last.revision == new.task_revision:
                found.add(slot)
        return frozenset(found)

    def _is_step(
        self, old: Service, new: Service, before: UpdateStatus, after: UpdateStatus
    ) -> bool:
        """Whether managers may have made this change of a status on their own."""
        if after.state is UpdateState.ROLLBACK_STARTED and before.state is UpdateState.UPDATING:
            is_next = new.revision == old.revision + 1 and after.revision == old.revision
            return is_next and after.base_revision == before.base_revision
        is_same = (
            new.spec == old.spec
            and new.revision == old.revision
            and after.started_at_ns == before.started_at_ns
            and after.policy == before.policy
            and (after.revision, after.base_revision) == (before.revision, before.base_revision)
        )
        return is_same and (
            after.state is before.state or after.state in EDGES.get(before.state, ())
        )

    def _check_step(self, old: Service, new: Service, tables: Tables, story: str) -> None:
        before, after = old.update, new.update
        assert before is not None, old
        assert after is not None, new
        action = before.policy.failure_action
        if after.state is UpdateState.ROLLBACK_STARTED is not before.state:
            if action is not FailureAction.ROLLBACK and not self._has_person:
                self.fail(f"{story}: the policy says {action}")
            return
        self._check_failed_slots(new, before, after, tables, story)
        if after.is_proven and not before.is_proven:
            self._check_proof(new, after, story)
        if after.state is before.state:
            return
        if after.state in (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED):
            share = len(after.failed_slots) / max(self._count(new), 1)
            if action is FailureAction.CONTINUE or share <= before.policy.max_failure_ratio:
                self.fail(f"{story}: with {after.failed_slots} failed, by {before.policy}")
            self._check_stays(new, after, story)
        else:
            self._check_completed(new, before, story)

    def _check_failed_slots(
        self, new: Service, before: UpdateStatus, after: UpdateStatus, tables: Tables, story: str
    ) -> None:
        """A slot that has failed stays so until it is removed."""
        for slot in set(before.failed_slots) - set(after.failed_slots):
            left = [
                task
                for task in tables.tasks_of_service(new.id)
                if task.slot == slot and task.desired_state is not DesiredState.REMOVE
            ]
            if any(task.created_at_ns < new.updated_at_ns for task in left):
                self.fail(f"{story}: slot {slot} has failed no more")

    def _check_proof(self, new: Service, status: UpdateStatus, story: str) -> None:
        """All slots with the release serve, and have passed a health check or the monitor
        period."""
        serving = [
            task
            for task in self._tasks.get(new.id, {}).values()
            if is_serving(task)
            and task.revision == new.task_revision
            and task.slot not in status.failed_slots
        ]
        early = [task.name for task in serving if _is_watched(new, status, task, new.updated_at_ns)]
        if early or not serving:
            self.fail(f"{story}: proven too early, by {early or 'nothing'}")

    def _check_stays(self, new: Service, status: UpdateStatus, story: str) -> None:
        """An update that can be rolled back doesn't wait for a person."""
        if status.state is not UpdateState.PAUSED:
            return
        base = self._revision(new, status.base_revision)
        can_go_back = base is not None and base.task_revision != new.task_revision
        if new.spec.update.failure_action is None:
            # Storage is rolled back only on request, and an image's volume may be known late.
            tasks = self._tasks.get(new.id, {}).values()
            can_go_back &= not has_writable_storage(new.spec, tasks)
        if status.policy.failure_action is FailureAction.ROLLBACK and can_go_back:
            self.fail(f"{story}: it had {status.base_revision} to go back to")

    def _check_completed(self, new: Service, status: UpdateStatus, story: str) -> None:
        """An update isn't completed if too many slots never served."""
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
            if was_placed and not has_served and slot not in self._right_slots[new.id]:
                lost.append(slot)
        if len(lost) < len(self._slots(new)):
            # A release that has proven itself elsewhere may wait for a node.
            lost = [slot for slot in lost if not self._lacks_place(new, slot)]
        if len(lost) / max(self._count(new), 1) > status.policy.max_failure_ratio:
            self.fail(f"{story}: though the release has never served in slots {sorted(lost)}")

    def _lacks_place(self, service: Service, slot: int) -> bool:
        """Whether a slot's newest task has no node, and its previous one takes no new tasks, has no
        room or can't start it, or another slot has the ports there."""
        tasks = sorted(self._slots(service)[slot], key=lambda task: task.created_at_ns)
        if tasks[-1].pinned_node_id is not None:
            has_room = tasks[-1].node_id is not None or not tasks[-1].status.error
            own = (task for task in tasks if task.revision == service.task_revision)
            is_refused = any(task.status.state is TaskState.REJECTED for task in own)
            return not has_room or is_refused or self._waits_for_node(tasks[-1])
        placed = [task.node_id for task in tasks if task.node_id is not None]
        if not placed or tasks[-1].node_id is not None:
            return not placed
        return self._takes_no_tasks(placed[-1]) or (
            has_host_port(service.spec)
            and any(
                task.node_id == placed[-1] and not task.is_terminal
                for task in self._tasks[service.id].values()
            )
        )

    def _takes_no_tasks(self, node_id: NodeId) -> bool:
        node = self._nodes.get(node_id)
        return (
            node is None
            or node.state is NodeState.DOWN
            or node.availability is not Availability.ACTIVE
        )

    def _has_lost_node(self, service: Service, tasks: Sequence[Task]) -> bool:
        """Whether a slot was updated, and its node takes no tasks any more."""
        placed = [task for task in tasks if task.node_id is not None]
        last = max(placed, key=lambda task: task.created_at_ns, default=None)
        return (
            last is not None
            and last.revision == service.task_revision
            and self._takes_no_tasks(last.node_id or NodeId(""))
        )

    def _waits_for_node(self, task: Task) -> bool:
        """Whether the only suitable node for a task is lost, or takes it only later."""
        node = self._nodes.get(task.pinned_node_id or NodeId(""))
        if node is None or node.state is NodeState.DOWN or task.lost_at_ns is not None:
            return True
        return task.node_id is None and node.availability is not Availability.ACTIVE

    def _check_rollback(self, new: Service, status: UpdateStatus, story: str) -> None:
        """A rollback leads to the revision that it names, and tasks that still run from it are
        right again."""
        base = self._revision(new, status.base_revision)
        if base is None:
            self.fail(f"{story}: there is no revision {status.base_revision}")
            return
        # Scaling during the update is kept.
        if base.spec != replace(new.spec, replicas=base.spec.replicas):
            self.fail(f"{story}: the spec is not that of revision {base.number}")
        alive = [
            task
            for task in self._tasks.get(new.id, {}).values()
            if is_serving(task) and task.revision == base.task_revision
        ]
        if alive and new.task_revision != base.task_revision:
            self.fail(f"{story}: tasks of revision {base.task_revision} run, and are not right")

    def _count(self, service: Service) -> int:
        """How many slots a service should have; for a global one, how many it has."""
        is_global = service.spec.mode is ServiceMode.GLOBAL
        return len(self._slots(service)) if is_global else service.spec.replicas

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
        floor = self._floors.setdefault(service.id, _Floor())
        if new.desired_state is not DesiredState.SHUTDOWN or new.id in self._given_up:
            # It ended on its own, or a person has removed it, or its slot is no longer wanted.
            floor.is_armed &= new.desired_state is DesiredState.REMOVE
            return
        if service.is_removing or new.run:
            # A job's tasks are removed with their run.
            return
        if any(is_serving(other) for other in self._of_slot(old)):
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
        self._check_stopped(service, old, tables, new.updated_at_ns)

    def _is_held(self, service: Service, node: Node, old: Task) -> bool:
        """Whether a task on a drained node has data there, so that no other node can run it."""
        has_data = any(storage.is_local for storage in storage_of(self._spec_of(service, old)))
        return node.availability is Availability.DRAIN and (has_data or bool(old.volumes))

    def _moves_stop_first(self, service: Service, node: Node, old: Task) -> bool:
        """Whether a task may have to leave its node, and must not overlap with its successor."""
        placements = (spec.task.placement for spec in (service.spec, self._spec_of(service, old)))
        must_leave = node.availability is Availability.DRAIN or any(
            placement.max_replicas_per_node is not None or not are_met(placement.constraints, node)
            for placement in placements
        )
        return must_leave and self._forbids_overlap(service, old)

    def _spec_of(self, service: Service, task: Task) -> ServiceSpec:
        revision = self._revision(service, task.revision)
        return service.spec if revision is None else revision.spec

    def _has_waited(self, service: Service, node: Node, old: Task, new: Task) -> bool:
        """Whether a successor elsewhere was given its time, if there can be one. While a node is
        drained that may be the task of an update, whose time counts from then on."""
        if self._is_held(service, node, old):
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
        """A slot stops serving on purpose: it must be its turn, by a policy that stops first."""
        story = f"slot {old.name} stops serving ({old.id} of revision {old.revision})"
        status = service.update
        is_late = self._is_late(service, old)
        if is_late:
            self._floors[service.id].is_armed = False
        if status is None or (status.state not in BEGINNINGS and not is_late):
            self.fail(f"{story}: nothing is being changed")
        elif old.revision == service.task_revision:
            self.fail(f"{story}: it is right as it is")
        elif not self._stops_first(service, status) and not self._lacks_room(status, old):
            self.fail(f"{story}: nothing else serves in it, and the policy says start first")
        elif not any(_is_prepared(other, service) for other in self._of_slot(old)):
            self.fail(f"{story}: it isn't known whether its successor can start")
        else:
            now = tables.get(Service, service.id)
            failed = set(status.failed_slots)
            if now is not None and now.update is not None:
                failed |= set(now.update.failed_slots)
            changing = [
                slot
                for slot, tasks in self._slots(service).items()
                if slot not in failed | self._right_slots[service.id]
                and slot != old.slot
                and not self._lacks_place(service, slot)
                and (
                    _is_changing(service, status, tasks)
                    or _is_on_trial(service, status, tasks, now_ns)
                )
            ]
            room = status.policy.parallelism
            if room and len(changing) >= room:
                self.fail(f"{story}: {sorted(changing)} change already, and {room} may")

    def _stops_first(self, service: Service, status: UpdateStatus) -> bool:
        """Whether the old task stops before the new one starts. A port of its node has only one
        owner, and tasks that must not overlap in an update must not in a rollback either."""
        if status.policy.order is UpdateOrder.STOP_FIRST or has_host_port(service.spec):
            return True
        tasks = self._tasks.get(service.id, {}).values()
        return any(self._forbids_overlap(service, task) for task in tasks)

    def _forbids_overlap(self, service: Service, task: Task) -> bool:
        spec = replace(self._spec_of(service, task), update=service.spec.update)
        is_retaining = task.retains_volumes and bool(task.status.volumes)
        has_storage = is_retaining and spec.update.order is None
        return spec.task.is_exclusive or has_storage or forbids_overlap(spec, (task,))

    def _lacks_room(self, status: UpdateStatus, old: Task) -> bool:
        """Whether a slot has no room for both tasks, and the spec leaves the order open."""
        return status.may_stop_first and any(
            task.is_wanted and task.start_at_ns == REPLACE_IN_PLACE_NS
            for task in self._of_slot(old)
        )

    def _is_late(self, service: Service, old: Task) -> bool:
        """Whether a slot had no node for a release that is completed elsewhere, and has one now."""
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
        if service is None or service.is_removing:
            floor.is_armed = False
            return
        slots = self._slots(service)
        silent = [tasks for tasks in slots.values() if not any(map(is_serving, tasks))]
        serving = len(slots) - len(silent)
        status, least = service.update, self._count(service)
        rules = (least, status and (status.state, status.policy, status.started_at_ns))
        # If there are too many slots, serving ones may be removed: the spread decides.
        are_all_there = serving >= max(least, len(slots))
        floor.is_armed = are_all_there or (floor.is_armed and rules == floor.rules)
        floor.rules = rules
        is_changing = status is not None and status.state in BEGINNINGS
        if status and is_changing and (status.may_stop_first or self._stops_first(service, status)):
            least -= (status.policy.parallelism or least) + len(status.failed_slots)
            # A slot that has lost its node, and finds no other, holds up no update.
            least -= sum(self._has_lost_node(service, tasks) for tasks in silent)
        if floor.is_armed and serving < least:
            floor.is_armed = False
            self.fail(f"{service.name} has {serving} slots that serve, and was to keep {least}")


def _called(request: IdempotencyRecord) -> str:
    """The call of a request."""
    return request.method.rpartition("/")[2]


def is_serving(task: Task) -> bool:
    """Whether a task is wanted, runs, and is healthy, as far as its node is in contact."""
    return (
        task.desired_state is DesiredState.RUNNING
        and task.lost_at_ns is None
        and task.status.state is TaskState.RUNNING
        and task.status.is_healthy
    )


def _is_prepared(task: Task, service: Service) -> bool:
    """Whether a task of the right revision only has to be started."""
    is_right = task.is_wanted and task.revision == service.task_revision
    return is_right and task.status.state is TaskState.READY


def _is_changing(service: Service, status: UpdateStatus, tasks: list[Task]) -> bool:
    """Whether a slot is changing to the right revision, and doesn't serve meanwhile."""
    if any(is_serving(task) for task in tasks):
        return False
    return any(
        task.is_wanted
        and task.revision == service.task_revision
        and task.created_at_ns >= status.started_at_ns
        for task in tasks
    ) and any(task.node_id is not None for task in tasks)


def _is_on_trial(service: Service, status: UpdateStatus, tasks: list[Task], now_ns: int) -> bool:
    """Whether a slot of the first batch has yet to prove the release."""
    return status.is_unproven and any(
        is_serving(task)
        and task.revision == service.task_revision
        and _is_watched(service, status, task, now_ns)
        for task in tasks
    )


def _is_watched(service: Service, status: UpdateStatus, task: Task, now_ns: int) -> bool:
    """Whether a healthy task without a health check is still in its monitor period."""
    health = service.spec.task.run.health
    if health is not None and health.has_test:
        return False
    return task.healthy_at_ns is not None and now_ns < task.healthy_at_ns + status.policy.monitor_ns
