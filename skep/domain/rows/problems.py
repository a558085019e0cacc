"""Structured service status and problems. `skep.explain.state` turns them into text.

To add a kind of problem, add it to `ProblemCode`, set it where the problem arises, and add a remedy
in `skep.explain.remedies`.
"""

from __future__ import annotations

import enum

from skep.domain.base import NodeId, Pairs, Struct
from skep.domain.tasktext import Text


class Phase(enum.Enum):
    """The phase of a service.

    STARTING means that tasks have yet to start or restart, and CONVERGED that no work remains.
    ROLLED_BACK means that it runs an earlier spec than the last requested one. GAVE_UP means that
    tasks are missing and the restart policy does not retry them. COMPLETED means that its one-time
    tasks have succeeded.

    A job has the phase of its latest run: RUNNING, COMPLETED or GAVE_UP. It is WAITING if it has no
    run or the run has not started.
    """

    STARTING = "starting"
    CONVERGED = "converged"
    COMPLETED = "completed"
    UPDATING = "updating"
    PAUSED = "paused"
    ROLLING_BACK = "rolling_back"
    ROLLBACK_PAUSED = "rollback_paused"
    ROLLED_BACK = "rolled_back"
    GAVE_UP = "gave_up"
    REMOVING = "removing"
    RUNNING = "running"
    WAITING = "waiting"


class TaskReason(enum.Enum):
    """Why a task is in its state. `skep.explain.conditions` turns it into text.

    `TaskStatus.message` holds the part that varies, such as the output of a check.
    """

    NONE = "none"
    """The state or the error says it all."""
    IN_PROGRESS = "in_progress"
    """The task is on its way to the next state. The message, if any, is a progress report."""
    AWAITING_NODE = "awaiting_node"
    NEVER_PLACED = "never_placed"
    RETRYING = "retrying"
    """An attempt to prepare or start the task failed with the error in the message."""
    BLOCKED = "blocked"
    """Another task on the node keeps it from starting, as the message describes."""
    PREPARED = "prepared"
    HOOK_RUNNING = "hook_running"
    """The message is the name of the hook."""
    CHECK_NOT_STARTED = "check_not_started"
    HEALTH_CHECK_FAILING = "health_check_failing"
    STARTED = "started"
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"
    READY = "ready"
    NOT_READY = "not_ready"
    EXIT_PENDING = "exit_pending"
    """The task has exited, and its outcome depends on an exit code that only its engine has."""
    NEVER_STARTED = "never_started"
    """The task was shut down before it started."""
    STOPPED = "stopped"
    KILLED = "killed"
    """The task was shut down, and did not exit within its stop grace period."""
    FINISHED = "finished"
    ABORTED = "aborted"
    """The worker stopped the task because of its error, so its exit code is not the cause."""
    OWNER_STOPPED = "owner_stopped"
    """The worker shut down a dependent, started or not, because a task that it is bound to has
    exited or is stopping. This is not a failure of the dependent; see `skep.domain.groups`.
    """


class ProblemCode(enum.Enum):
    """The kinds of problems that a user can act on.

    The details of a `Cause` depend on its code. NO_NODE has each scheduler filter with the number
    of nodes that it rejected. NO_ADDRESS has "network". PORT and PORT_HELD have "node", and the
    "ports" that other processes use there, such as "80,443". Codes for an unusable image have
    "image". Codes for an exceeded limit have "limit", in bytes or processes. PROCESSES_KILLED has
    "processes", the number that were OOM-killed while their tasks kept running. Details never
    contain task text.
    """

    OTHER = "other"
    NO_NODE = "no_node"
    NO_ADDRESS = "no_address"
    PORT = "port"
    PORT_HELD = "port_held"
    NOT_STARTED = "not_started"
    NO_IMAGE = "no_image"
    WRONG_PLATFORM = "wrong_platform"
    NO_EXECUTABLE = "no_executable"
    NO_IMAGE_EXECUTABLE = "no_image_executable"
    NO_HEALTH_EXECUTABLE = "no_health_executable"
    OUT_OF_MEMORY = "out_of_memory"
    OUT_OF_PROCESSES = "out_of_processes"
    PROCESSES_KILLED = "processes_killed"
    INTERRUPTED = "interrupted"
    """The task was stopped from outside Skep, or by a shutdown of its engine."""
    HELD = "held"
    """An operation keeps the service's slots stopped."""
    DATA = "data"
    """A node has reported a copy of the service's storage as missing, replaced or diverged."""
    DEGRADED = "degraded"
    """Running tasks can no longer be confirmed to serve, so the service is not converged."""
    ENGINE_UNAVAILABLE = "engine_unavailable"
    """The tasks' engine is unavailable on their node. Those that are running still serve."""
    OWNER = "owner"
    """A dependent cannot start until the service in the detail "owner" has a healthy task."""


class Cause(Struct, frozen=True, kw_only=True):
    """The reason why a task is waiting or has failed."""

    code: ProblemCode = ProblemCode.OTHER
    details: Pairs = ()
    data_node_ids: tuple[NodeId, ...] = ()
    """With NO_NODE, the nodes that have the task's node-local data."""
    is_data_lost: bool = False
    """With NO_NODE, whether the task waits for data that no node has."""


class Problem(Struct, frozen=True, kw_only=True):
    """A condition that prevents a service from converging."""

    cause: Cause = Cause()
    slots: tuple[str, ...] = ()
    """The first few affected slots, such as "web.1"."""
    text: Text = ""
    """The error message of the engine or other component that encountered the problem."""
    restarts: int = 0
    """For crash-looping tasks, the number of restarts."""
    nodes: tuple[str, ...] = ()
    """For a global service, the nodes that lag behind the rest: they do not yet run the service or
    its latest revision.
    """
    is_unready: bool = False
    """Whether the slots are healthy but not ready, for the reason in `text`."""
