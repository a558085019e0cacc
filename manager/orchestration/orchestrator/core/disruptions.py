"""Enforces disruption budgets and safe-to-stop checks.

`reconcile` passes every plan for a running service through `enforce_budget`, which drops the
decisions that would leave too many slots unavailable. It does not matter why a task is stopped, so
the budget covers updates, rollbacks, restarts, drains and moves together. A dropped decision is
made again in a later pass, so an operation continues on its own once the budget allows it.

An available task may stop if few enough slots are unavailable. A task that is running but not ready
may stop if few enough slots are down. Either must then pass its check (`_StopGate`).

In a group, stopping a task also stops its dependents, and keeps its owners from serving. It is
therefore subject to the budgets of all of them, and to the checks of the dependents.

The budget does not apply to a service that is being removed or stopped, to slots that are scaled
down, to tasks that are crashing or not running, or to a task whose slot has another such task.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from skep.domain.base import SECOND_NS, NodeId, TaskId
from skep.domain.members import find_leader
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Revision, Service, Task
from skep.domain.rows.states import DesiredState
from skep.domain.rows.stop_checks import StopCheckRequest
from skep.domain.rows.updates import UpdateState
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core import availability
from skep.manager.orchestration.orchestrator.core.availability import (
    Member,
    Outage,
    OutageKind,
    is_available,
    is_running_member,
    list_members,
)
from skep.manager.orchestration.orchestrator.core.plan import Decision, Plan
from skep.manager.orchestration.orchestrator.core.slots import Slot
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot, read_snapshot
from skep.manager.orchestration.stops import stop_task

# Neither heartbeats nor the tasks of other services trigger a pass over a waiting service.
RECHECK_NS = SECOND_NS // 2
# Maximum number of unavailable slots that a message names.
NAMED_LIMIT = 3
# Long enough to deliver the request and the result on a busy cluster.
RESULT_VALID_NS = 5 * SECOND_NS
# Only one result can be used. A few more checks keep one failing member from blocking the others.
REQUESTS_LIMIT = 4


class _Stop(NamedTuple):
    """A decision, a task that it stops, and the running members that it takes out of service."""

    decision: Decision
    cause: Task
    tasks: list[Task]


class Ledger:
    """The unavailable slots under one budget, including those that this pass has disrupted."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        peers, since_ns = snapshot.budget_peers(), _requested_at_ns(snapshot)
        budgets = [budget for item in (snapshot, *peers) if (budget := item.budget()) is not None]
        # The values differ only while the services of a group are being changed one at a time.
        self._limit = min(budget.max_unavailable for budget in budgets)
        self._group = budgets[0].group
        self.snapshots = (snapshot, *peers)
        """The services that share the budget."""
        nodes = availability.list_member_nodes(self.snapshots)
        members = list(list_members(snapshot, since_ns, nodes))
        self._members = {member.slot: member for member in members}
        members += (member for peer in peers for member in list_members(peer, since_ns, nodes))
        self._unavailable = {member.name: member.outage for member in members if member.outage}
        self._down = {m.name: m.outage for m in members if m.outage and not m.is_only_unready}
        self._stopped: set[str] = set()

    def allows(self, tasks: Sequence[Task]) -> bool:
        """Return whether some tasks of one slot may be stopped together."""
        member = self._disrupted_member(tasks)
        if member is None or any(_is_overridden(self._snapshot, task) for task in tasks):
            return True
        outages, limit = self._select_rule(tasks)
        if outages is self._down and _is_restored(self._snapshot, tasks[0]):
            return True
        return len(outages) + (member.name not in outages) <= limit

    def _select_rule(self, tasks: Sequence[Task]) -> tuple[Mapping[str, Outage], int]:
        """Return the slots that count against stopping these tasks, and how many are allowed."""
        if any(task.may_be_available for task in tasks):
            return self._unavailable, self._limit
        # An unready task is never replaced start-first, so a limit of 0 would keep it forever.
        return self._down, max(self._limit, 1)

    def charge(self, tasks: Sequence[Task]) -> None:
        """Record that some tasks of one slot are being stopped."""
        if (member := self._disrupted_member(tasks)) is not None:
            self._unavailable[member.name] = self._down[member.name] = availability.STOPPING
        self._stopped.update(task.id for task in tasks)

    def _disrupted_member(self, tasks: Sequence[Task]) -> Member | None:
        """Return the slot that stopping these tasks would take down, if any."""
        snapshot, slot = self._snapshot, tasks[0].slot
        stopped = {task.id for task in tasks if is_running_member(snapshot, task)}
        member = self._members.get(slot) if stopped else None
        if member is None:
            return None
        others = set(member.confirmed)
        if not any(task.may_be_available for task in tasks):
            others = {t.id for t in snapshot.tasks_in_slot(slot) if is_running_member(snapshot, t)}
        return None if others - stopped - self._stopped else member

    def is_voluntary(self, task: Task) -> bool:
        """Return whether a task's stop is subject to its safe-to-stop check."""
        return task.slot in self._members and not _is_exempt(self._snapshot, task)

    def describe(self, task: Task) -> tuple[str, bool]:
        """Return why a task may not be stopped, and whether an operator may have to intervene.

        The reason is "" if only a heartbeat is pending.
        """
        outages, limit = self._select_rule([task])
        missing = [
            f"{name} is unavailable ({outage.text})"
            for name, outage in outages.items()
            if name != task.name and outage.kind is not OutageKind.UNCONFIRMED
        ]
        if len(missing) < limit:
            return "", False
        if len(missing) > NAMED_LIMIT:
            missing[NAMED_LIMIT:] = [f"{len(missing) - NAMED_LIMIT} more are unavailable"]
        group = f" of group {self._group}" if self._group else ""
        rule = f"the disruption budget{group} allows {self._limit} unavailable"
        lasting = sum(outage.kind is OutageKind.LASTING for outage in outages.values())
        # If all members are unready, a replacement may need a quorum to become ready.
        is_stuck = outages is self._down and availability.JOINING in outages.values()
        reason = f"{', '.join(missing)}, and {rule}" if missing else rule
        return reason, lasting >= limit or is_stuck

    @property
    def is_exceeded(self) -> bool:
        """Whether more slots are unavailable than the budget allows."""
        outages = self._unavailable.values()
        return sum(outage.kind is not OutageKind.UNCONFIRMED for outage in outages) > self._limit


def _is_exempt(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task is stopped by a restore, or by an operation that a user has forced."""
    return _is_overridden(snapshot, task) or _is_restored(snapshot, task)


def _is_restored(snapshot: Snapshot, task: Task) -> bool:
    return any(hold.is_restore and hold.covers(task.slot) for hold in snapshot.service.holds)


def _is_overridden(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a user has overridden the budget for an operation that stops a task."""
    service, node = snapshot.service, snapshot.nodes.get(task.node_id or NodeId(""))
    others = (t for t in snapshot.tasks_in_slot(task.slot) if t.is_wanted and t.id != task.id)
    update = service.update
    is_update = update is not None and update.ignores_budget and update.state.is_active
    return (
        (is_update and task.revision != service.task_revision)
        or (node is not None and node.ignores_budget)
        or any(new.ignores_budget and new.created_at_ns >= task.created_at_ns for new in others)
        or any(hold.ignores_budget and hold.covers(task.slot) for hold in service.holds)
    )


def _requested_at_ns(snapshot: Snapshot) -> int:
    """Return when the latest update, drain, restart or move of a service was requested."""
    update, nodes = snapshot.service.update, snapshot.nodes.values()
    serving = {task.slot for task in snapshot.tasks if is_running_member(snapshot, task)}
    times_ns = [
        0 if update is None else update.started_at_ns,
        *(hold.changed_at_ns for hold in snapshot.service.holds),
        *(node.updated_at_ns for node in nodes if node.availability is Availability.DRAIN),
        *(task.created_at_ns for task in snapshot.tasks if task.is_wanted and task.slot in serving),
    ]
    return min(max(times_ns), snapshot.now_ns)


def enforce_budget(snapshot: Snapshot, retained: Container[int], plan: Plan) -> list[Task]:
    """Drop the decisions that a budget or a check forbids, and record what the service waits for.

    `retained` has the slots that are not being scaled down. Return a task that each dropped
    decision would have stopped.
    """
    blocked = _drop_forbidden(snapshot, snapshot, retained, plan)
    if blocked:
        _release_spare_nodes(snapshot, blocked, plan)
    for relative in _list_relatives(snapshot) if plan.updated else ():
        blocked += _drop_forbidden(snapshot, relative, retained, plan)
    return blocked


def _list_relatives(snapshot: Snapshot) -> list[Snapshot]:
    owners = () if snapshot.membership is None else snapshot.membership.upstream
    return [*map(snapshot.read_member, owners), *snapshot.dependents.values()]


def _list_affected(snapshot: Snapshot, subject: Snapshot, task: Task) -> list[Task]:
    """Return the tasks of `subject` that stopping a task takes out of service."""
    if subject is snapshot:
        return [task]
    is_up = task.is_wanted and task.status.is_up and snapshot.loss_reason(task) is None
    if not is_up or _is_exempt(snapshot, task):
        return []
    related = [dependent for _, dependent in snapshot.list_dependents(task) if dependent.is_wanted]
    serving = (t for t in snapshot.tasks_in_slot(task.slot) if is_available(snapshot, t))
    if [other for other in serving if other.owner_task_ids == task.owner_task_ids] == [task]:
        related += snapshot.list_owners(task)
    return [other for other in related if other.service_id == subject.service.id]


def _drop_forbidden(
    snapshot: Snapshot, subject: Snapshot, retained: Container[int], plan: Plan
) -> list[Task]:
    """Apply the budget and checks of `subject`, which is the service or one of its relatives."""
    stops, is_stopping = _find_stops(snapshot, subject, retained, plan)
    if not stops:
        if subject is snapshot:
            _write_requests(snapshot, {}, plan)
        return []
    plan.depends_on_budget = True
    ledger = Ledger(subject)
    gate = _StopGate(subject, ledger.snapshots, is_stopping=is_stopping)
    # An owner keeps running, so it needs no check.
    is_checked = subject is snapshot or subject.service.id in snapshot.dependents
    dropped: dict[int, _Stop] = {}
    for stop in stops:
        needs_check = is_checked and ledger.is_voluntary(stop.tasks[0])
        if ledger.allows(stop.tasks) and (not needs_check or gate.admit(stop.tasks[0])):
            ledger.charge(stop.tasks)
            gate.record_stop()
        else:
            dropped[id(stop.decision)] = stop
    plan.decisions = [decision for decision in plan.decisions if id(decision) not in dropped]
    if is_checked:
        _write_requests(subject, gate.requests, plan)
    if dropped:
        first = max(dropped.values(), key=lambda stop: stop.tasks[0].id in gate.requests)
        obstacle = gate if ledger.allows(first.tasks) else ledger
        message = _wait_message(snapshot, first.cause, *obstacle.describe(first.tasks[0]))
        plan.budget_wait = None if message == snapshot.service.budget_wait else message
        plan.recheck(snapshot.now_ns + RECHECK_NS)
    return [stop.cause for stop in dropped.values()]


def _find_stops(
    snapshot: Snapshot, subject: Snapshot, retained: Container[int], plan: Plan
) -> tuple[list[_Stop], bool]:
    """Return the stops under the budget of `subject`, and whether others affect a task that is up.

    The members that their cluster is least likely to need come first.
    """
    if not plan.decisions or subject.budget() is None:
        return [], False
    tasks = {t.id: t for t in snapshot.tasks if subject is snapshot or t.slot in retained}
    leader = find_leader(subject.tasks)

    def rank(task: Task) -> tuple[bool, bool, bool]:
        return task.is_available, task.healthy_at_ns is not None, task is leader

    stops, is_stopping = [], False
    for decision in plan.decisions:
        changed = decision.updated.values()
        stopped = [tasks[new.id] for new in changed if new.id in tasks and not new.is_wanted]
        affected = [other for task in stopped for other in _list_affected(snapshot, subject, task)]
        if members := [task for task in affected if is_running_member(subject, task)]:
            members.sort(key=rank, reverse=True)
            cause = members[0] if subject is snapshot else max(stopped, key=rank)
            stops.append(_Stop(decision, cause, members))
        unprotected = (task for task in affected if task.status.is_up and task not in members)
        is_stopping |= any(map(subject.is_alive, unprotected))
    return sorted(stops, key=lambda stop: rank(stop.tasks[0])), is_stopping


def _release_spare_nodes(snapshot: Snapshot, blocked: Iterable[Task], plan: Plan) -> None:
    """Remove the waiting successors that may hold the capacity that an unavailable slot needs.

    The update or move then creates another successor, which is scheduled after that slot's task.
    """
    serving = {task.slot for task in snapshot.tasks if is_available(snapshot, task)}
    unplaced = (t for t in snapshot.tasks if t.is_wanted and t.node_id is None and t.status.error)
    needed_at_ns = max((t.created_at_ns for t in unplaced if t.slot not in serving), default=0)
    update, changed = snapshot.service.update, plan.updated
    is_updating = update is not None and update.state.is_active
    by_slot = {task.slot: task for task in blocked}
    for new in snapshot.tasks:
        old = by_slot.get(new.slot)
        if old is None or new.desired_state is not DesiredState.READY or new.id in changed:
            continue
        is_spare = new.node_id not in (None, old.node_id) and new.created_at_ns < needed_at_ns
        is_retried = is_updating if new.revision != old.revision else snapshot.eviction_reason(old)
        if is_spare and is_retried:
            plan.decide().stop(new, "another slot may need its node", remove=True)


def _wait_message(snapshot: Snapshot, task: Task, reason: str, may_last: bool) -> str:
    if not reason or not may_last:
        return reason and f"waiting to stop {task.name}: {reason}"
    service, update = snapshot.service, snapshot.service.update
    command = f"skep service update --ignore-budget {service.name}"
    if snapshot.is_draining(task):
        node = snapshot.nodes[task.node_id or NodeId("")]
        command = f"skep node update --availability drain --force {node.name}"
    elif service.stack_id and update and update.state is UpdateState.UPDATING:
        command = f"repeat the deploy with --force, or run {command}"
    return f"waiting to stop {task.name}: {reason}; to stop it anyway: {command}"


def find_blocked_slots(snapshot: Snapshot, slots: Sequence[Slot]) -> Iterator[int]:
    """Yield the slots in which a budget does not allow the predecessors to stop."""
    subjects = (snapshot, *_list_relatives(snapshot)) if slots else ()
    for subject in (subject for subject in subjects if subject.budget()):
        ledger = Ledger(subject)
        for slot in slots:
            tasks = [t for old in slot.predecessors for t in _list_affected(snapshot, subject, old)]
            if tasks and not ledger.allows(tasks):
                yield slot.number


def find_violation(snapshot: Snapshot, tasks: Iterable[Task]) -> str:
    """Return why the budget does not allow stopping all of these tasks now, or "" if it does."""
    if snapshot.budget() is None or snapshot.service.is_removing or snapshot.service.is_stopped:
        return ""
    ledger = Ledger(snapshot)
    for task in tasks:
        if not ledger.allows([task]):
            return ledger.describe(task)[0]
        ledger.charge([task])
    return ""


def describe_violation(
    view: View, tasks: Iterable[Task], now_ns: int, *, include_unready: bool = True
) -> str:
    """Return how stopping these tasks now would exceed a budget, or "" if it would not."""
    tasks = [task for task in tasks if task.is_wanted and task.status.is_up]
    tasks = [task for task in tasks if include_unready or task.may_be_available]
    after = Transaction(view, now_ns)
    for service_id in dict.fromkeys(task.service_id for task in tasks):
        service = view.get(Service, service_id)
        own = [task for task in tasks if task.service_id == service_id]
        if service is None:
            continue
        if reason := find_violation(read_snapshot(after, service, now_ns), own):
            return f"stopping {own[0].name} may cost its cluster the quorum: {reason}"
        # Several services of a group may be affected.
        for task in own:
            stop_task(after, task, "")
    return ""


class _StopGate:
    """The safe-to-stop checks of one service in one pass.

    The orchestrator writes a request to the task's row, and the worker repeats the check until it
    passes. The task is stopped in the transaction that finds the result valid, which requires that:

    - The result belongs to the task's current request, and is at most `RESULT_VALID_NS` old.
    - No member under the budget is stopping, and none has exited since the request.

    A stop therefore invalidates all other results. All state is in the store, so a new leader
    continues with the same rules.

    `group` has the snapshots of all services under the budget. `is_stopping` is whether the pass
    stops a member that is not subject to the check.
    """

    def __init__(self, snapshot: Snapshot, group: Sequence[Snapshot], *, is_stopping: bool) -> None:
        self._snapshot = snapshot
        self._is_busy = is_stopping or any(map(has_stopping_member, group))
        self._exited_at_ns = max(map(_last_exit_at_ns, group))
        self.requests: dict[TaskId, StopCheckRequest] = {}
        """The requests that the tasks should have after this pass."""

    def admit(self, task: Task) -> bool:
        """Return whether a task may stop now. Otherwise, request its check if it is its turn."""
        revision = find_check(self._snapshot, task)
        if revision is None or self._is_busy:
            return revision is None
        now_ns, request = self._snapshot.now_ns, task.stop_check
        if request is None or not self._is_current(task, request, revision):
            request = StopCheckRequest(
                number=now_ns,
                revision=revision.number,
                requested_at_ns=now_ns,
                waiting_at_ns=now_ns if request is None else request.waiting_at_ns,
            )
        elif task.stop_check_result is not None and task.stop_check_result.is_safe:
            return True
        if len(self.requests) < REQUESTS_LIMIT:
            self.requests[task.id] = request
        return False

    def record_stop(self) -> None:
        """Record that a member is being stopped, which invalidates every result."""
        self._is_busy = True
        self.requests.clear()

    def _is_current(self, task: Task, request: StopCheckRequest, revision: Revision) -> bool:
        if request.revision != revision.number or request.requested_at_ns < self._exited_at_ns:
            return False
        # A result may be too old, for example because it waited for a new leader.
        result, age_ns = task.stop_check_result, self._snapshot.now_ns - request.requested_at_ns
        return not (result and result.is_safe and abs(age_ns - result.elapsed_ns) > RESULT_VALID_NS)

    def describe(self, task: Task) -> tuple[str, bool]:
        """Return why a task was not admitted, and whether an operator may have to intervene."""
        request = self.requests.get(task.id)
        if request is None:
            return "its safe-to-stop check runs once the other members have stopped", False
        if request == task.stop_check and task.stop_check_result is not None:
            return "its safe-to-stop check is failing", True
        is_overdue = self._snapshot.now_ns - request.waiting_at_ns > RESULT_VALID_NS
        return "its safe-to-stop check has not passed yet", is_overdue


def has_stopping_member(snapshot: Snapshot) -> bool:
    """Return whether a task has been told to stop, but may still be part of its cluster."""
    return any(task.status.is_up and snapshot.is_stopping(task) for task in snapshot.tasks)


def _last_exit_at_ns(snapshot: Snapshot) -> int:
    """Return when a task that had been available last exited, or 0."""
    exits = (task.finished_at_ns or 0 for task in snapshot.tasks if task.healthy_at_ns is not None)
    # A former leader's clock may have been ahead.
    return max((at_ns for at_ns in exits if at_ns <= snapshot.now_ns), default=0)


def find_check(snapshot: Snapshot, task: Task) -> Revision | None:
    """Return the revision with the check that a task must pass to be stopped, or None."""
    revision = snapshot.find_check_revision(task)
    if revision is None or task.healthy_at_ns is None or availability.is_crashing(snapshot, task):
        return None
    for other in snapshot.tasks_in_slot(task.slot):
        if other.id != task.id and is_running_member(snapshot, other):
            # The slot returns to its previous task, or its lost node has returned with a duplicate.
            is_duplicate = other.revision == task.revision and not snapshot.eviction_reason(task)
            # A task that has been replaced because of an engine outage cannot run its check.
            is_replaced = other.is_available and snapshot.find_engine_outage(task)
            if other.created_at_ns < task.created_at_ns or is_duplicate or is_replaced:
                return None
    return revision


def _write_requests(
    snapshot: Snapshot, requests: dict[TaskId, StopCheckRequest], plan: Plan
) -> None:
    """Add the decisions that give the running tasks exactly these requests.

    Other requests remain while an owner waits, because it may have made them.
    """
    outdated = [t for t in snapshot.tasks if t.stop_check != requests.get(t.id) and t.is_wanted]
    if snapshot.membership and any(owner.budget_wait for owner in snapshot.membership.upstream):
        outdated = [task for task in outdated if task.id in requests]
    changed = plan.updated if outdated else {}
    for task in outdated:
        if task.id not in changed:
            plan.decide().set_stop_check(task, requests.get(task.id))
