"""A driver for the agent core, with a method for each event and a trace line for each effect.

Nothing happens automatically: the test triggers every engine, disk, and leader event.
"""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import SessionId, TaskId, replace
from skep.domain.messages.session import (
    Assignment,
    AssignmentKind,
    AssignmentSet,
    Drained,
    FileDependency,
    LeaderMessage,
    RegistryCredentials,
    StatusesStored,
)
from skep.domain.rows.states import DesiredState
from skep.worker.core.agent import AgentCore
from skep.worker.core.events import (
    AgentEffect,
    AgentEvent,
    Call,
    CallDue,
    CallFailed,
    CallSucceeded,
    ChangeSaved,
    CheckLeader,
    EventTime,
    ForgetTask,
    LeaderChecked,
    LeaveSession,
    LogTransition,
    MessageReceived,
    RaiseTerm,
    SaveChange,
    SaveDue,
    ScheduleCall,
    ScheduleSave,
    SendBatch,
    SessionClosed,
    SessionOpened,
    StartCall,
    UpdateDependencies,
)
from skep.worker.core.state import AgentState, Change
from skep.worker.engine.protocol import ExistingState, ExistingTask, Exit, Prepared, Started


def at(now: float) -> EventTime:
    """Return a moment with both its monotonic and wall time at `now` seconds."""
    return EventTime(now, int(now * 1e9))


class AgentDriver:
    """A driver for one agent core. `text` holds its trace."""

    def __init__(self, state: AgentState | None = None) -> None:
        self.disk = state or AgentState()
        self.core = AgentCore(self.disk)
        self.now = 0.0
        self.lines: list[str] = []
        self.session = SessionId("")
        self._sets = 0
        self._saving: SaveChange | None = None
        self._batch = 0
        self._pid = 1000

    @property
    def text(self) -> str:
        return "\n".join(self.lines)

    def add_line(self, line: str) -> None:
        self.lines.append(line)

    # -------------------------------------------------------------------------------- events

    def begin(self, *existing: ExistingTask) -> None:
        names = ", ".join(f"{task.task_id} {task.state.value}" for task in existing) or "nothing"
        self.add_line(f"{self.now:g} the agent begins; its engine holds {names}")
        self._record_effects(self.core.start(at(self.now), existing))

    def open_session(self, session: str, term: int) -> None:
        self.session, self._sets = SessionId(session), 0
        self._step(
            f"the leader of term {term} opens session {session}",
            SessionOpened(self.session, term),
        )

    def lose_session(self) -> None:
        self._step("the session is lost", SessionClosed())

    def assign_all(
        self,
        *assignments: Assignment,
        files: Sequence[FileDependency] = (),
        logins: Sequence[RegistryCredentials] = (),
    ) -> None:
        names = ", ".join(_name(assignment) for assignment in assignments) or "nothing"
        frame = AssignmentSet(
            kind=AssignmentKind.COMPLETE,
            sequence=0,
            assignments=assignments,
            files=tuple(files),
            credentials=tuple(logins),
            has_credentials=bool(logins),
        )
        self._set(f"the leader assigns {names}", frame)

    def change(
        self,
        *assignments: Assignment,
        removed: Sequence[str] = (),
        files_removed: Sequence[str] = (),
    ) -> None:
        names = [_name(assignment) for assignment in assignments] + [
            f"no {name}" for name in removed
        ]
        frame = AssignmentSet(
            kind=AssignmentKind.INCREMENT,
            sequence=0,
            assignments=assignments,
            removed=tuple(map(TaskId, removed)),
            files_removed=tuple(files_removed),
        )
        self._set(f"the leader changes {', '.join(names)}", frame)

    def _set(self, line: str, frame: AssignmentSet) -> None:
        self._sets += 1
        frame = replace(frame, sequence=self._sets)
        self._step(line, LeaderMessage(assignments=frame))

    def drained(self, task_id: str) -> None:
        self._step(
            f"the leader says that {task_id} is drained",
            LeaderMessage(drained=Drained(task_ids=(TaskId(task_id),))),
        )

    def stored(self) -> None:
        self._step(
            f"the leader has stored batch {self._batch}",
            LeaderMessage(stored=StatusesStored(number=self._batch)),
        )

    def done(self, call: Call, task_id: str, result: Prepared | None = None) -> None:
        self._step(f"done: {call.value} {task_id}", CallSucceeded(TaskId(task_id), call, result))

    def failed(self, call: Call, task_id: str, error: str, *, is_retryable: bool = False) -> None:
        event = CallFailed(TaskId(task_id), call, error, is_retryable)
        self._step(f"failed: {call.value} {task_id}: {error}", event)

    def started(self, task_id: str, pid: int = 101) -> None:
        started = Started(pid=pid, started_at_ns=int(self.now * 1e9))
        self._step(
            f"done: start {task_id}, pid {pid}",
            CallSucceeded(TaskId(task_id), Call.START, started),
        )

    def ended(self, task_id: str, code: int, reason: str = "") -> None:
        exit_ = Exit(exit_code=code, finished_at_ns=int(self.now * 1e9), reason=reason)
        self._step(f"{task_id} ends with {code}", CallSucceeded(TaskId(task_id), Call.WAIT, exit_))

    def record_result(self, task_id: str, failure: str | None = None) -> None:
        self._step(
            f"the test of {task_id} says: {failure or 'healthy'}",
            CallSucceeded(TaskId(task_id), Call.PROBE, failure),
        )

    def due(self, call: Call, task_id: str) -> None:
        self._step(f"time to {call.value} {task_id}", CallDue(TaskId(task_id), call, self.now))

    def silent(self, silent_s: float) -> None:
        event = LeaderChecked(silent_s)
        self._step(f"no response from a leader for {silent_s:g} s", event)

    def flush(self) -> None:
        self._step("time to save", SaveDue())

    def saved(self) -> None:
        assert self._saving is not None
        saving, self._saving = self._saving, None
        self.disk.apply(saving.change)
        self._step("saved", ChangeSaved(saving.number))

    def save_failed(self) -> None:
        assert self._saving is not None
        saving, self._saving = self._saving, None
        self._step("the disk is full", ChangeSaved(saving.number, "full"))

    def quickly_run(self, *assignments: Assignment) -> None:
        """Bring the tasks to running, saved, and acknowledged, without adding to the trace."""
        trace, self.lines = self.lines, []
        self.begin()
        self.open_session("s1", 1)
        self.saved()
        self.assign_all(*assignments)
        for assignment in assignments:
            self.done(Call.PREPARE, assignment.task.id)
            self.started(assignment.task.id)
        self.flush()
        self.saved()
        self.stored()
        self.lines = trace

    def new_pid(self) -> int:
        """Return a PID that has not been used before."""
        self._pid += 1
        return self._pid

    # ------------------------------------------------------------------------------- effects

    def _step(self, line: str, event: AgentEvent | LeaderMessage) -> None:
        if isinstance(event, LeaderMessage):
            event = MessageReceived(self.session, event)
        self.add_line(f"{self.now:g} {line}")
        self._record_effects(self.core.step(at(self.now), event))

    def _record_effects(self, effects: list[AgentEffect]) -> None:
        for effect in effects:
            if isinstance(effect, SaveChange):
                self._saving = effect
            if isinstance(effect, SendBatch):
                self._batch = effect.batch.number
            self.add_line(f"    {describe(effect)}")
        self.core.check_invariants()


def describe(effect: AgentEffect) -> str:
    """Format an effect as a trace line."""
    match effect:
        case StartCall(call, assignment):
            return f"{call.value} {assignment.task.id}"
        case ScheduleCall(call, task_id, due):
            return f"{call.value} {task_id} at {due:g}"
        case LogTransition(task_id, old, new, reason):
            return f"{task_id}: {old.value} -> {new.value}, {reason}"
        case ForgetTask(task_id):
            return f"forget {task_id}"
        case SaveChange(_, change):
            return f"save {_describe_change(change)}"
        case SendBatch(session_id, batch):
            reports = ", ".join(
                f"{report.task_id} {report.status.state.value} #{report.status.counter}"
                for report in batch.reports
            )
            return f"report to {session_id}: {reports}"
        case LeaveSession(session_id, reason):
            return f"leave {session_id}: {reason}"
        case RaiseTerm(term):
            return f"refuse terms below {term}"
        case ScheduleSave(due):
            return f"save at {due:g}"
        case CheckLeader(due):
            return f"look for a leader's answer at {due:g}"
        case UpdateDependencies():
            return _describe_dependencies(effect)


def _describe_dependencies(effect: UpdateDependencies) -> str:
    change = effect.change
    is_all = change.kind is AssignmentKind.COMPLETE
    parts = [f"{file.kind.value} {file.id}" for file in change.files]
    parts += [f"no {id_}" for id_ in change.files_removed]
    parts += [f"login {login.server}" for login in change.credentials]
    parts += (
        ["no logins"] if change.has_credentials and not change.credentials and not is_all else []
    )
    return f"take in {'all: ' if is_all else ''}{', '.join(parts)}"


def _describe_change(change: Change) -> str:
    parts = [] if change.term is None else [f"term {change.term}"]
    parts += [f"no {task_id}" for task_id in change.removed]
    parts += [_name(entry) for entry in change.assignments]
    parts += [
        f"{entry.task_id} {entry.status.state.value} #{entry.status.counter}"
        for entry in change.statuses
    ]
    return ", ".join(parts)


def _name(assignment: Assignment) -> str:
    return f"{assignment.task.id} (wanted {assignment.task.desired_state.value})"


def with_desired_state(assignment: Assignment, desired: DesiredState) -> Assignment:
    """Return a copy of the assignment with a different desired state."""
    return replace(assignment, task=replace(assignment.task, desired_state=desired))


def existing(
    task_id: str, state: ExistingState, *, exit_code: int = 0, pid: int = 101
) -> ExistingTask:
    """Return a task as an engine would list it."""
    return ExistingTask(
        task_id=TaskId(task_id),
        engine="process",
        started=None if state is ExistingState.PREPARED else Started(pid=pid, started_at_ns=0),
        exit=Exit(exit_code=exit_code, finished_at_ns=0) if state is ExistingState.ENDED else None,
    )


def starts(driver: AgentDriver) -> list[str]:
    """Return the IDs of the tasks that received a START call."""
    calls = (line.split() for line in driver.lines if line.startswith("    start "))
    return [call[1] for call in calls if len(call) == 2]


def agent_running(*assignments: Assignment) -> AgentDriver:
    """Return an agent that is running the given tasks."""
    driver = AgentDriver()
    driver.quickly_run(*assignments)
    driver.now = 10.0
    return driver


def finish_stop(driver: AgentDriver, task_id: str) -> None:
    driver.ended(task_id, 143)
    driver.done(Call.STOP, task_id)
