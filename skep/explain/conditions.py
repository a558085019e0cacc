"""Turns the typed reason of a task's status into text."""

from __future__ import annotations

from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.problems import TaskReason
from skep.domain.tasktext import Text, join_text

_TEMPLATES = {
    TaskReason.NONE: "{message}",
    TaskReason.IN_PROGRESS: "{message}",
    TaskReason.AWAITING_NODE: "waiting for a node",
    TaskReason.NEVER_PLACED: "never placed",
    TaskReason.RETRYING: "{message}",
    TaskReason.BLOCKED: "{message}",
    TaskReason.PREPARED: "prepared",
    TaskReason.HOOK_RUNNING: "{message} is running",
    TaskReason.CHECK_NOT_STARTED: "{message}",
    TaskReason.HEALTH_CHECK_FAILING: "health check failing: {message}",
    TaskReason.STARTED: "started",
    TaskReason.HEALTHY: "healthy",
    TaskReason.UNHEALTHY: "unhealthy: {message}",
    TaskReason.READY: "ready",
    TaskReason.NOT_READY: "not ready: {message}",
    TaskReason.EXIT_PENDING: "exited; waiting for the container engine to report the exit code",
    TaskReason.NEVER_STARTED: "never started",
    TaskReason.STOPPED: "stopped",
    TaskReason.KILLED: "killed: did not exit within its stop grace period after the stop signal",
    TaskReason.FINISHED: "finished",
    TaskReason.ABORTED: "",
    TaskReason.OWNER_STOPPED: "stopped together with the owner of its namespaces",
}


def describe_status(status: TaskStatus) -> Text:
    """Return why a task is in its state, apart from its error. The result may be empty."""
    is_in_progress = status.reason is TaskReason.IN_PROGRESS
    return describe_delay(status) or (status.state.value if is_in_progress else "")


def describe_delay(status: TaskStatus) -> Text:
    """Return `describe_status`, or "" if that only repeats the state."""
    return join_text(status.message, _TEMPLATES[status.reason].split("{message}"))


def explain_status(status: TaskStatus) -> Text:
    """Return a task's error, or else the reason for its state, or else the state."""
    return status.error or describe_status(status) or status.state.value


def omits_exit_code(status: TaskStatus) -> bool:
    """Return whether a task has an exit code that its error does not state.

    This is the case if the worker stopped the task, rather than the task exiting on its own.
    """
    stops = (TaskReason.STOPPED, TaskReason.KILLED, TaskReason.ABORTED)
    return status.exit_code is not None and status.reason in stops
