"""Events that the agent's core handles, and effects that its actor carries out in their order.

Results of effects come back as events.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass

from skep.domain.base import SessionId, TaskId
from skep.domain.messages.session import Assignment, AssignmentSet, LeaderMessage, StatusBatch
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import HealthCheck
from skep.worker.core.state import Change
from skep.worker.engine.protocol import Exit, Healthy, Prepared, Started


@dataclass(frozen=True, slots=True)
class Moment:
    """The time of an event: monotonic seconds for deadlines, wall nanoseconds for people."""

    now: float
    wall_ns: int


class Call(enum.Enum):
    """A call to a task's engine. PRE_START, POST_START and PRE_STOP run its service's hooks. DRAIN
    waits until no connection to the task has a request under way."""

    PREPARE = "prepare"
    PRE_START = "pre_start"
    START = "start"
    WAIT = "wait"
    POST_START = "post_start"
    PROBE = "probe"
    DRAIN = "drain"
    PRE_STOP = "pre_stop"
    STOP = "stop"
    REMOVE = "remove"


# ------------------------------------------------------------------------------------ events


@dataclass(frozen=True, slots=True)
class CallSucceeded:
    """The engine has carried out a call. The result is `Started` for START and `Exit` for WAIT. For
    PROBE it is the health test's output, and None or `Healthy` for a healthy task."""

    task_id: TaskId
    call: Call
    result: Prepared | Started | Exit | Healthy | str | None = None


@dataclass(frozen=True, slots=True)
class CallFailed:
    """The engine could not carry out a call; `is_retryable` if it may be able to later."""

    task_id: TaskId
    call: Call
    why: str
    is_retryable: bool


@dataclass(frozen=True, slots=True)
class PrepareProgressed:
    """PREPARE is under way; `progress` describes how far it is."""

    task_id: TaskId
    progress: str


@dataclass(frozen=True, slots=True)
class CallDue:
    """A call that was scheduled for monotonic time `due` is due, unless it was rescheduled."""

    task_id: TaskId
    call: Call
    due: float


TaskEvent = CallSucceeded | CallFailed | PrepareProgressed | CallDue


@dataclass(frozen=True, slots=True)
class SessionOpened:
    """The leader of `term` has registered this worker."""

    session_id: SessionId
    term: int


@dataclass(frozen=True, slots=True)
class SessionClosed:
    """The session has ended."""


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """The leader has sent assignments, acknowledged statuses, or reported drained tasks."""

    session_id: SessionId
    message: LeaderMessage


@dataclass(frozen=True, slots=True)
class ChangeSaved:
    """A change is durable. With an `error`, the disk refused it and none of it counts."""

    number: int
    error: str = ""


@dataclass(frozen=True, slots=True)
class SaveDue:
    """Changes since the last save are to be saved, and then reported."""


@dataclass(frozen=True, slots=True)
class VolumesLost:
    """Running tasks have lost their volumes of a driver."""

    driver: str
    why: str


@dataclass(frozen=True, slots=True)
class ProcessesKilled:
    """The kernel has killed processes of these tasks for memory: as many since the task's start."""

    counts: Mapping[TaskId, int]


@dataclass(frozen=True, slots=True)
class LeaderChecked:
    """No leader has answered for `silent_s`."""

    silent_s: float


AgentEvent = (
    TaskEvent
    | SessionOpened
    | SessionClosed
    | MessageReceived
    | ChangeSaved
    | SaveDue
    | LeaderChecked
    | VolumesLost
    | ProcessesKilled
)


# ----------------------------------------------------------------------------------- effects


@dataclass(frozen=True, slots=True)
class StartCall:
    """Call the task's engine. DRAIN, PRE_STOP, STOP and REMOVE first cancel every other call but
    WAIT. PROBE runs the test `health`, and REMOVE spares the `retained_volumes`."""

    call: Call
    assignment: Assignment
    health: HealthCheck | None = None
    retained_volumes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ScheduleCall:
    """Send CallDue at monotonic time `due`, instead of at any earlier scheduled time."""

    call: Call
    task_id: TaskId
    due: float


@dataclass(frozen=True, slots=True)
class LogTransition:
    """Log a task's change of state."""

    task_id: TaskId
    old: TaskState
    new: TaskState
    why: str


@dataclass(frozen=True, slots=True)
class ForgetTask:
    """Release everything that is kept for a task."""

    task_id: TaskId


TaskEffect = StartCall | ScheduleCall | LogTransition | ForgetTask


@dataclass(frozen=True, slots=True)
class SaveChange:
    """Make a change durable, then send ChangeSaved. One save is under way at a time."""

    number: int
    change: Change


@dataclass(frozen=True, slots=True)
class SendBatch:
    """Report statuses to the leader, unless the session has ended."""

    session_id: SessionId
    batch: StatusBatch


@dataclass(frozen=True, slots=True)
class LeaveSession:
    """End a session and register again."""

    session_id: SessionId
    why: str


@dataclass(frozen=True, slots=True)
class RaiseTerm:
    """Refuse leaders of lower terms from now on. The term is durable."""

    term: int


@dataclass(frozen=True, slots=True)
class ScheduleSave:
    """Send SaveDue at monotonic time `due`."""

    due: float


@dataclass(frozen=True, slots=True)
class CheckLeader:
    """Send LeaderChecked at monotonic time `due`."""

    due: float


@dataclass(frozen=True, slots=True)
class UpdateDependencies:
    """Apply the files and logins of a set, before any later call."""

    change: AssignmentSet


SessionCommand = SendBatch | LeaveSession | RaiseTerm
AgentEffect = (
    TaskEffect | SaveChange | SessionCommand | ScheduleSave | CheckLeader | UpdateDependencies
)
