"""Input events and output effects of the agent's state machine.

The actor executes effects in order, and delivers each result as an event.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass

from skep.domain.base import SessionId, TaskId
from skep.domain.messages.session import Assignment, AssignmentSet, LeaderMessage, StatusBatch
from skep.domain.rows.problems import Cause
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import HealthCheck
from skep.domain.tasktext import Text
from skep.worker.core.state import Change
from skep.worker.engine.protocol import Exit, Healthy, PortState, PortWatch, Prepared, Started


@dataclass(frozen=True, slots=True)
class EventTime:
    """The time of an event.

    Monotonic seconds are used for deadlines, and wall-clock nanoseconds for display.
    """

    now: float
    wall_ns: int


class Call(enum.Enum):
    """A call to a task's engine.

    PRE_START, POST_START and PRE_STOP run the service's hooks. DRAIN waits until the task has no
    in-flight requests. PROBE, READY_PROBE and LEADER_PROBE run the health, readiness and leader
    checks, and STOP_PROBE runs the safe-to-stop check. WATCH_PORTS waits until a task without a
    check starts or stops listening.
    """

    PREPARE = "prepare"
    PRE_START = "pre_start"
    START = "start"
    WAIT = "wait"
    POST_START = "post_start"
    PROBE = "probe"
    READY_PROBE = "ready_probe"
    LEADER_PROBE = "leader_probe"
    WATCH_PORTS = "watch_ports"
    STOP_PROBE = "stop_probe"
    DRAIN = "drain"
    PRE_STOP = "pre_stop"
    STOP = "stop"
    REMOVE = "remove"


# ------------------------------------------------------------------------------------ events


@dataclass(frozen=True, slots=True)
class CallSucceeded:
    """An engine call succeeded.

    The result is `Started` for START and `Exit` for WAIT. For a probe it is the output of a failed
    check, or None or `Healthy` if the check passed.
    """

    task_id: TaskId
    call: Call
    result: Prepared | Started | Exit | Healthy | PortState | Text | None = None


@dataclass(frozen=True, slots=True)
class CallFailed:
    """An engine call failed. `is_retryable` is set if a later attempt may succeed."""

    task_id: TaskId
    call: Call
    reason: Text
    is_retryable: bool
    cause: Cause | None = None
    is_not_executable: bool = False
    """Whether the executable of a check is missing or unusable."""
    is_unattempted: bool = False
    """Whether a start failed before the engine was called, so that nothing has run."""


@dataclass(frozen=True, slots=True)
class CallBlocked:
    """A call was not made, because of the task's storage or engine. It is repeated later."""

    task_id: TaskId
    call: Call
    reason: str


@dataclass(frozen=True, slots=True)
class PrepareProgressed:
    """Progress report from a PREPARE call."""

    task_id: TaskId
    progress: str


@dataclass(frozen=True, slots=True)
class DrainProgressed:
    """A DRAIN call has found a different number of busy connections."""

    task_id: TaskId
    connections: int


@dataclass(frozen=True, slots=True)
class CallDue:
    """The timer has fired for a call scheduled at monotonic time `due`.

    The event is ignored if the call has been rescheduled.
    """

    task_id: TaskId
    call: Call
    due: float


TaskEvent = CallSucceeded | CallFailed | CallBlocked | PrepareProgressed | DrainProgressed | CallDue


@dataclass(frozen=True, slots=True)
class SessionOpened:
    """The leader of `term` has registered this worker. See `RegisterResponse.resets_term`."""

    session_id: SessionId
    term: int
    resets_term: bool = False


@dataclass(frozen=True, slots=True)
class SessionClosed:
    """The session has closed."""


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A message from the leader: assignments, status acknowledgments or drain notifications."""

    session_id: SessionId
    message: LeaderMessage


@dataclass(frozen=True, slots=True)
class ChangeSaved:
    """A save has completed. If `error` is set, the write failed and nothing was saved."""

    number: int
    error: str = ""


@dataclass(frozen=True, slots=True)
class SaveDue:
    """The timer for saving and reporting pending changes has fired."""


@dataclass(frozen=True, slots=True)
class VolumesLost:
    """Running tasks have lost access to their volumes that use `driver`."""

    driver: str
    reason: str


@dataclass(frozen=True, slots=True)
class TaskAbandoned:
    """The client of an attached one-off run has disconnected and has not returned."""

    task_id: TaskId
    reason: str


@dataclass(frozen=True, slots=True)
class ProcessesKilled:
    """The number of processes OOM-killed in each task since it started."""

    counts: Mapping[TaskId, int]


@dataclass(frozen=True, slots=True)
class LeaderChecked:
    """Result of a leader check: no leader has responded for `silent_s` seconds."""

    silent_s: float


@dataclass(frozen=True, slots=True)
class ListingChanged:
    """These are now the running tasks whose containers their engine does not list."""

    unlisted: frozenset[TaskId]


@dataclass(frozen=True, slots=True)
class ChecksExpired:
    """Some checks have gone without a result for too long."""


AgentEvent = (
    TaskEvent
    | ChecksExpired
    | ListingChanged
    | SessionOpened
    | SessionClosed
    | MessageReceived
    | ChangeSaved
    | SaveDue
    | LeaderChecked
    | VolumesLost
    | TaskAbandoned
    | ProcessesKilled
)


# ----------------------------------------------------------------------------------- effects


@dataclass(frozen=True, slots=True)
class StartCall:
    """Call the task's engine.

    DRAIN, PRE_STOP, STOP and REMOVE first cancel every other call except WAIT and LEADER_PROBE.
    A probe runs the check `health`. REMOVE preserves `retained_volumes`. So does a PREPARE that
    `is_repeated`, which first removes what was prepared before.
    """

    call: Call
    assignment: Assignment
    health: HealthCheck | None = None
    retained_volumes: tuple[str, ...] = ()
    is_repeated: bool = False
    watch: PortWatch | None = None
    """The request of WATCH_PORTS, which replaces any earlier one."""


@dataclass(frozen=True, slots=True)
class ScheduleCall:
    """Send CallDue at monotonic time `due`, replacing any previous schedule for the call."""

    call: Call
    task_id: TaskId
    due: float


@dataclass(frozen=True, slots=True)
class LogTransition:
    """Log a task state transition."""

    task_id: TaskId
    old: TaskState
    new: TaskState
    reason: str


@dataclass(frozen=True, slots=True)
class ForgetTask:
    """Release all state held for a task."""

    task_id: TaskId


TaskEffect = StartCall | ScheduleCall | LogTransition | ForgetTask


@dataclass(frozen=True, slots=True)
class SaveChange:
    """Persist a change, then send ChangeSaved. Only one save is in progress at a time."""

    number: int
    change: Change


@dataclass(frozen=True, slots=True)
class SendBatch:
    """Report statuses to the leader, unless the session has closed."""

    session_id: SessionId
    batch: StatusBatch


@dataclass(frozen=True, slots=True)
class LeaveSession:
    """Close a session and register again."""

    session_id: SessionId
    reason: str


@dataclass(frozen=True, slots=True)
class RaiseTerm:
    """Reject leaders with a lower term from now on. The term has been persisted."""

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
    """Update the configs, secrets and registry credentials before any later engine call runs."""

    change: AssignmentSet


SessionCommand = SendBatch | LeaveSession | RaiseTerm
AgentEffect = (
    TaskEffect | SaveChange | SessionCommand | ScheduleSave | CheckLeader | UpdateDependencies
)
