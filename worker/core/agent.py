"""The agent's state machine: which tasks it runs, which leader it accepts, and what it saves and
reports.

It provides three guarantees. No message from a leader is applied before the leader's term is on
disk, and no lower term is accepted afterward unless an admin resets it. No status is reported
before it is on disk. A task is removed only when the leader's assignment set no longer includes it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from skep.domain.base import SECOND_NS, SessionId, TaskId, replace
from skep.domain.messages.session import Assignment, AssignmentKind, AssignmentSet, LeaderMessage
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TERMINAL, TaskState, order
from skep.worker.core.assignment_sets import SequenceError, SetAssembler
from skep.worker.core.dependencies import DeferredCalls
from skep.worker.core.events import (
    AgentEffect,
    AgentEvent,
    ChangeSaved,
    CheckLeader,
    ChecksExpired,
    EventTime,
    LeaderChecked,
    LeaveSession,
    ListingChanged,
    MessageReceived,
    ProcessesKilled,
    RaiseTerm,
    SaveChange,
    SaveDue,
    ScheduleSave,
    SendBatch,
    SessionClosed,
    SessionOpened,
    TaskAbandoned,
    TaskEffect,
    VolumesLost,
)
from skep.worker.core.groups import Groups
from skep.worker.core.reports import Reports
from skep.worker.core.start_blockers import start_blocker
from skep.worker.core.state import AgentState, Change
from skep.worker.core.stopping import assignment_of_orphan
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingTask

# Coalesces a burst of changes, such as fifty tasks starting at once, into a few disk writes and
# frames. The first status of a burst is not delayed, because a deploy may be waiting for it.
SAVE_WINDOW_S = 0.025
# Transient states are saved together with the next state, usually "running". Each batch costs a
# commit on every manager, at a time when starting containers need the CPU.
TRANSIENT_WINDOW_S = 0.2
# Retrying sooner is pointless, because a full disk rarely recovers that quickly.
SAVE_RETRY_S = 1.0
# Maximum number of leader messages to buffer while its term is being saved, which takes
# milliseconds.
WAITING_LIMIT = 256
# How often to check for an unresponsive leader. Managers allow a margin several times as long.
CHECK_LEADER_S = 1.0


@dataclass
class _Session:
    session_id: SessionId
    term: int
    is_accepted: bool = False
    sets: SetAssembler = field(default_factory=SetAssembler)
    waiting: deque[LeaderMessage] = field(default_factory=deque)


class AgentCore:
    """The agent's state machine.

    Create it from the saved state, then call `start` to adopt existing tasks. `storage_blocker`
    returns why a task's storage keeps it from starting, or "".
    """

    def __init__(
        self, state: AgentState, storage_blocker: Callable[[Assignment], str] = lambda _: ""
    ) -> None:
        self._storage_blocker = storage_blocker
        self.highest_term = state.term
        self.position = state.position
        self._resets_term = False
        self._saved_state = state
        # Pages left by a failed sync are readable but lost on power failure. The loaded state
        # therefore counts as durable only after this process has rewritten it.
        self._is_durable = state == AgentState()
        self._tasks: dict[TaskId, TaskMachine] = {}
        self._orphans: dict[TaskId, ExistingTask] = {}
        self._groups = Groups(self._tasks, self._orphans)
        self._reports = Reports()
        self._deferred = DeferredCalls()
        self._session: _Session | None = None
        self._changed: set[TaskId] = set()  # Tasks with unsaved assignments.
        self._removed: set[TaskId] = set()
        self._number = 0
        self._saving: Change | None = None
        self._is_save_scheduled = False
        self._is_late_save_scheduled = False
        self._urgent_save_at = -math.inf
        self._is_checking_leader = False
        self._effects: list[AgentEffect] = []

    def start(self, at: EventTime, existing: Iterable[ExistingTask]) -> list[AgentEffect]:
        """Recover the saved tasks.

        Any other tasks that the engines report keep running until a leader sends its first complete
        assignment set.
        """
        by_id = self._orphans
        by_id.update((task.task_id, task) for task in existing)
        statuses = self._saved_state.statuses
        for task_id, assignment in self._saved_state.assignments.items():
            status = statuses.get(task_id, assignment.task.status)
            self._tasks[task_id] = self._create_machine(assignment, status)
        # Recover running tasks first, because they can block other tasks from starting.
        for task_id in sorted(self._tasks, key=lambda id_: not _was_started(by_id.get(id_))):
            is_saved = task_id in statuses
            self._add_task(at, self._tasks[task_id], by_id.pop(task_id, None), is_saved=is_saved)
        if not self._is_durable:
            self._save(at)
        return self._take_effects(at)

    def step(  # noqa: C901 - one case per event
        self, at: EventTime, event: AgentEvent
    ) -> list[AgentEffect]:
        """Handle one event."""
        match event:
            case SessionOpened(session_id, term, resets_term):
                self._session_opened(at, session_id, term, resets_term=resets_term)
            case SessionClosed():
                self._session_closed()
            case MessageReceived(session_id, message):
                if self.session_id == session_id:
                    self._handle_message(at, message)
            case ChangeSaved(number, error):
                self._saved(at, number, error)
            case SaveDue():
                self._is_save_scheduled = self._is_late_save_scheduled = False
                self._save(at)
            case VolumesLost() | TaskAbandoned():
                self._fail_tasks(at, event)
            case ProcessesKilled(counts):
                for task_id in sorted(counts.keys() & self._tasks.keys()):
                    effects = self._tasks[task_id].record_oom_kills(at, counts[task_id])
                    self._collect_effects(at, task_id, effects)
            case ListingChanged(unlisted):
                for task_id, listed in tuple(self._tasks.items()):
                    effects = listed.set_unlisted(at, is_unlisted=task_id in unlisted)
                    self._collect_effects(at, task_id, effects)
            case ChecksExpired():
                for task_id, overdue in tuple(self._tasks.items()):
                    self._collect_effects(at, task_id, overdue.expire_checks(at))
            case LeaderChecked(silent_s):
                self._leader_checked(at, silent_s)
            case _:
                if machine := self._tasks.get(event.task_id):
                    self._collect_effects(at, event.task_id, machine.step(at, event))
        return self._take_effects(at)

    def drop_all(self, at: EventTime) -> list[AgentEffect]:
        """Stop and remove all tasks, because another machine has this node's identity."""
        self._apply(at, AssignmentSet(kind=AssignmentKind.COMPLETE, sequence=0))
        return self._take_effects(at)

    @property
    def tasks(self) -> tuple[TaskMachine, ...]:
        """All tasks. Safe to read from another thread."""
        return tuple(self._tasks.values())

    @property
    def orphans(self) -> tuple[ExistingTask, ...]:
        """Tasks that exist in an engine but not in the saved state.

        They keep running until the leader sends a complete assignment set.
        """
        return tuple(self._orphans.values())

    @property
    def session_id(self) -> SessionId | None:
        """The ID of the current session, or None."""
        return self._session.session_id if self._session else None

    def list_unsaved(self) -> dict[TaskId, TaskStatus | None]:
        """Return the last saved status, if any, of each task that has changed since."""
        return self._reports.list_unsaved()

    def task(self, task_id: TaskId) -> TaskMachine | None:
        """Return a task by ID, or None if it is unknown."""
        return self._tasks.get(task_id)

    # ------------------------------------------------------------------------------ session

    def _session_opened(
        self, at: EventTime, session_id: SessionId, term: int, *, resets_term: bool
    ) -> None:
        self._session_closed()
        if resets_term:
            self.highest_term, self._resets_term, self._is_durable = 0, True, False
        if term < self.highest_term:
            reason = f"stale leader term {term}: already accepted term {self.highest_term}"
            self._effects.append(LeaveSession(session_id, reason))
            return
        self._session = _Session(session_id, term)
        self._reports.session_opened(session_id)
        if term == self.highest_term and self._is_durable:
            self._accept(at)
        else:
            self._save(at)

    def _accept(self, at: EventTime) -> None:
        session = self._session
        assert session is not None
        assert session.term == self.highest_term, (session.term, self.highest_term)
        session.is_accepted = True
        while session.waiting and self._session is session:
            self._handle_message(at, session.waiting.popleft())
        self._send()

    def _handle_message(self, at: EventTime, message: LeaderMessage) -> None:
        session = self._session
        assert session is not None
        if not session.is_accepted:
            session.waiting.append(message)
            if len(session.waiting) > WAITING_LIMIT:
                self._leave("the disk is too slow to save the leader's term")
        elif message.stored is not None:
            self._acknowledged(at, message.stored.number)
        elif message.drained is not None:
            for task_id in message.drained.task_ids:
                if task_id in self._tasks:
                    self._collect_effects(at, task_id, self._tasks[task_id].drain(at))
        elif message.assignments is not None:
            try:
                assignment_set = session.sets.add(message.assignments)
            except SequenceError as error:
                self._leave(str(error))
                return
            if assignment_set is not None:
                self._apply(at, assignment_set)

    def _leave(self, reason: str) -> None:
        assert self._session is not None
        self._effects.append(LeaveSession(self._session.session_id, reason))
        self._session_closed()

    def _session_closed(self) -> None:
        self._session = None
        self._reports.session_closed()

    def _fail_tasks(self, at: EventTime, event: VolumesLost | TaskAbandoned) -> None:
        """Fail the tasks that have lost their volumes or their client."""
        for task_id, machine in tuple(self._tasks.items()):
            if isinstance(event, TaskAbandoned):
                is_affected = task_id == event.task_id
            else:
                mounts = machine.assignment.spec.task.run.mounts
                is_affected = any(mount.driver == event.driver for mount in mounts)
            if is_affected:
                self._collect_effects(at, task_id, machine.fail(at, event.reason))

    # -------------------------------------------------------------------------- assignments

    def _apply(self, at: EventTime, assignment_set: AssignmentSet) -> None:
        self.position = assignment_set.position or self.position
        self._effects.extend(self._deferred.update(assignment_set))
        assigned = {assignment.task.id: assignment for assignment in assignment_set.assignments}
        removed = list(assignment_set.removed)
        if assignment_set.kind is AssignmentKind.COMPLETE:
            removed = [task_id for task_id in self._tasks if task_id not in assigned]
        for task_id in removed:
            if task_id in self._tasks and not self._tasks[task_id].is_dropped:
                self._changed.add(task_id)
                self._reports.set_reported(task_id, is_reported=False)
                self._collect_effects(at, task_id, self._tasks[task_id].drop(at))
        # Handle stopping tasks first, because other tasks in their slots wait for them.
        for task_id in sorted(assigned, key=lambda id_: assigned[id_].task.is_wanted):
            assignment = assigned[task_id]
            if task_id in self._tasks:
                self._update(at, task_id, assignment)
            elif _should_add(assignment.task.status.state):
                self._changed.add(task_id)
                machine = self._create_machine(assignment, assignment.task.status)
                self._add_task(at, machine, self._orphans.pop(task_id, None))
        if assignment_set.kind is AssignmentKind.COMPLETE:
            for task_id in tuple(self._orphans):
                self._remove_orphan(at, self._orphans.pop(task_id))
        self._effects.extend(self._deferred.release())

    def _create_machine(self, assignment: Assignment, status: TaskStatus) -> TaskMachine:
        def blocker_of(new: TaskMachine) -> str:
            is_led = self._session is not None and self._session.is_accepted
            return start_blocker(
                new, self._tasks.values(), self._orphans.values(), has_leader=is_led
            ) or self._storage_blocker(new.assignment)

        machine = TaskMachine(assignment, status, blocker_of)
        self._groups.add(machine)
        return machine

    def _add_task(
        self,
        at: EventTime,
        machine: TaskMachine,
        existing: ExistingTask | None,
        *,
        is_saved: bool = False,
    ) -> None:
        task_id = machine.assignment.task.id
        self._tasks[task_id] = machine
        self._removed.discard(task_id)
        if machine.assignment.spec.task.is_exclusive:
            self._check_leader(at.now)
        self._reports.add(task_id, machine.status, is_saved=is_saved)
        self._collect_effects(at, task_id, machine.start(at, existing))

    def _update(self, at: EventTime, task_id: TaskId, assignment: Assignment) -> None:
        machine = self._tasks[task_id]
        machine.is_dropped = False
        self._reports.set_reported(task_id, is_reported=True)
        previous = machine.assignment
        effects = machine.assign(at, assignment)
        if machine.assignment is not previous:
            self._changed.add(task_id)
        self._collect_effects(at, task_id, effects)

    def _remove_orphan(self, at: EventTime, orphan: ExistingTask) -> None:
        """Stop and remove an orphaned task that is not in the assignment set."""
        assignment = assignment_of_orphan(orphan)
        machine = self._create_machine(assignment, assignment.task.status)
        machine.is_dropped = True
        self._changed.add(orphan.task_id)
        self._add_task(at, machine, orphan)
        self._reports.set_reported(orphan.task_id, is_reported=False)

    # ----------------------------------------------------------------- at-most-once tasks

    def _check_leader(self, due: float) -> None:
        if not self._is_checking_leader:
            self._is_checking_leader = True
            self._effects.append(CheckLeader(due))

    def _leader_checked(self, at: EventTime, silent_s: float) -> None:
        """Stop at-most-once tasks if the leader has been unreachable for their fencing timeout.

        The managers use the same timeout to decide when to replace them.
        """
        self._is_checking_leader = False
        for machine in self.tasks:
            task_id = machine.assignment.task.id
            limit_ns = machine.assignment.spec.task.stop_after_disconnect_ns
            if limit_ns is None or machine.is_finished:
                continue
            self._check_leader(at.now + CHECK_LEADER_S)
            if silent_s < limit_ns / SECOND_NS:
                continue
            if not machine.should_stop:
                self._changed.add(task_id)
            reason = f"no response from a leader for {limit_ns / SECOND_NS:g} s"
            self._collect_effects(at, task_id, machine.fence(at, reason))

    # -------------------------------------------------------------------- saving, reporting

    def _collect_effects(self, at: EventTime, task_id: TaskId, effects: list[TaskEffect]) -> None:
        """Collect a task's effects and record its new status."""
        machine = self._tasks[task_id]
        self._effects.extend(self._deferred.filter_effects(effects))
        self._groups.note_change(task_id)
        if machine.is_forgotten:
            del self._tasks[task_id]
            self._groups.forget(task_id)
            self._reports.forget(task_id)
            self._changed.discard(task_id)
            self._removed.add(task_id)
        elif self._reports.latest(task_id) != machine.status:
            self._reports.update(task_id, machine.status)
        self._schedule_save(at)

    def _acknowledged(self, at: EventTime, number: int) -> None:
        for task_id in self._reports.acknowledge(number):
            machine = self._tasks[task_id]
            if self._reports.acknowledged_counter(task_id) == machine.status.counter:
                self._collect_effects(at, task_id, machine.acknowledge(at))
        self._send()

    def _schedule_save(self, at: EventTime) -> None:
        if self._is_save_scheduled or self._saving is not None:
            return
        if self._changed or self._removed:
            self._is_save_scheduled = True
            self._effects.append(ScheduleSave(at.now + SAVE_WINDOW_S))
        elif self._reports.has_urgent_unsaved:
            self._is_save_scheduled = True
            self._urgent_save_at = max(at.now, self._urgent_save_at + SAVE_WINDOW_S)
            self._effects.append(ScheduleSave(self._urgent_save_at))
        elif self._reports.has_unsaved and not self._is_late_save_scheduled:
            self._is_late_save_scheduled = True
            self._effects.append(ScheduleSave(at.now + TRANSIENT_WINDOW_S))

    def _save(self, at: EventTime) -> None:
        if self._saving is not None:
            return  # The next save picks up the newer changes.
        term = None if self._is_durable else self.highest_term
        if self._session is not None and not self._session.is_accepted:
            term = self._session.term
        change = Change(
            term=term,
            removed=tuple(sorted(self._removed)),
            assignments=tuple(self._tasks[task_id].assignment for task_id in sorted(self._changed)),
            statuses=self._reports.take_unsaved(),
            resets_term=self._resets_term and term is not None,
        )
        self._removed, self._changed = set(), set()
        if change == Change():
            return
        if self.position != self._saved_state.position:
            change = replace(change, position=self.position)
        self._number += 1
        self._saving = change
        self._effects.append(SaveChange(self._number, change))

    def _saved(self, at: EventTime, number: int, error: str) -> None:
        change, self._saving = self._saving, None
        assert change is not None
        assert number == self._number, (number, self._number)
        if error:
            self._reports.mark_unsaved(change.statuses)
            self._changed |= {a.task.id for a in change.assignments if a.task.id in self._tasks}
            self._removed |= {task_id for task_id in change.removed if task_id not in self._tasks}
            self._is_save_scheduled = True
            self._effects.append(ScheduleSave(at.now + SAVE_RETRY_S))
            return
        self._reports.mark_saved(change.statuses)
        # A save that started before the term was reset still has the old term.
        if change.resets_term or not self._resets_term:
            self._is_durable, self._resets_term = True, False
            if change.term is not None and change.term > self.highest_term:
                self.highest_term = change.term
                self._effects.append(RaiseTerm(change.term))
        session = self._session
        if session is not None and not session.is_accepted:
            if session.term == self.highest_term:
                self._accept(at)
            elif session.term < self.highest_term:
                self._leave(
                    f"stale leader term {session.term}: already saved term {self.highest_term}"
                )
            else:
                self._save(at)
        self._send()
        self._schedule_save(at)

    def _send(self) -> None:
        session = self._session
        if session is not None and session.is_accepted:
            for batch in self._reports.next_batches():
                self._effects.append(SendBatch(session.session_id, batch))

    def _take_effects(self, at: EventTime) -> list[AgentEffect]:
        # This comes last, because one event can add or change several members of a group.
        for task_id, task_effects in self._groups.reconcile(at):
            self._collect_effects(at, task_id, task_effects)
        effects, self._effects = self._effects, []
        return effects

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests and the simulator call this after every step."""
        self._reports.check_invariants()
        self._deferred.check_invariants()
        assert not self._effects
        assert self._changed <= self._tasks.keys()
        assert not self._removed & self._tasks.keys()
        assert not self._orphans.keys() & self._tasks.keys()
        session = self._session
        assert session is None or session.term >= self.highest_term
        is_known = session is not None and session.term == self.highest_term
        assert session is None or session.is_accepted == (is_known and self._is_durable)
        for task_id, machine in self._tasks.items():
            assert machine.assignment.task.id == task_id
            machine.check_invariants()


def _was_started(task: ExistingTask | None) -> bool:
    return task is not None and task.started is not None


def _should_add(state: TaskState) -> bool:
    """Return whether the agent should start managing an unknown task in this state."""
    return order(TaskState.ASSIGNED) <= order(state) and state not in TERMINAL
