"""Determines the final status of a task.

A task that was stopped on request is SHUTDOWN, regardless of how its process exited. A task that
exits on its own is COMPLETE if its exit code is 0, and FAILED otherwise. A task that exits before
its first successful health check is always FAILED, because updates wait for it to become healthy. A
task stopped by `docker stop` or a Docker engine shutdown is also FAILED: a job has not completed in
that case, and a service that restarts on failure must be restarted. A dependent that stops
because of its owner is SHUTDOWN.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from skep.domain.messages.session import Assignment
from skep.domain.rows.problems import Cause, ProblemCode, TaskReason
from skep.domain.rows.states import TaskState, order
from skep.domain.spec.service import RestartCondition
from skep.domain.tasktext import Text, edit_text
from skep.worker.engine.core.causes import last_line, quote_with_cause
from skep.worker.engine.core.exits import EXIT_KILLED, describe_signal
from skep.worker.engine.protocol import Exit

ERROR_LIMIT = 1000
# Keeps a summary to one line in tables and error messages.
SUMMARY_LIMIT = 200
NOT_STARTED = Cause(code=ProblemCode.NOT_STARTED)


class StopCause(enum.Enum):
    """The reason a task is being stopped."""

    WANTED = "wanted"
    UNHEALTHY = "unhealthy"
    UNABLE = "can't go on"
    HOOK = "a hook failed"
    BROKEN = "broken"  # The engine failed to start the task, but part of it may still be running.
    UNPREPARED = "can't be prepared here"
    UNATTEMPTED = "can't be started"  # The agent has not even asked the engine.
    OWNER = "its owner stopped"


@dataclass(frozen=True, slots=True)
class Stop:
    """A task shutdown in progress. `error` is reported if a task failure triggered it."""

    cause: StopCause
    error: Text = ""
    error_cause: Cause | None = None


@dataclass(frozen=True, slots=True)
class FinalStatus:
    """The contents of a task's final status. `why` is used only for logging."""

    state: TaskState
    why: str
    reason: TaskReason = TaskReason.NONE
    error: Text = ""
    exit_code: int | None = None
    cause: Cause | None = None


NEVER_STARTED = FinalStatus(TaskState.SHUTDOWN, "stop requested", TaskReason.NEVER_STARTED)


def needs_exit_code(assignment: Assignment) -> bool:
    """Return whether a task may have finished its work, which must then not be repeated.

    Any other task is replaced without waiting for an unavailable engine to report how it exited.
    """
    spec, run = assignment.spec, assignment.spec.task.run
    if assignment.task.run or assignment.task.origin is not None or spec.may_complete:
        return True
    has_check = run.ready is not None or (run.health and run.health.test != ("NONE",))
    is_server = spec.ports or spec.exposed or spec.routes or has_check
    return spec.task.restart.condition is not RestartCondition.ANY and not is_server


def blame_owner(stop: Stop | None, exit_: Exit | None) -> Stop | None:
    """Return why a task has stopped, given that its owner's exit may have killed it.

    The agent may learn of the owner's exit only afterward, or after a check has failed.
    """
    if exit_ is None or not exit_.has_lost_owner or (stop and stop.cause is StopCause.WANTED):
        return stop
    return stop if exit_.exit_code == 0 and not exit_.is_interrupted else Stop(StopCause.OWNER)


def final_status(
    state: TaskState, stop: Stop | None, exit_: Exit | None, lost: Text, *, is_overdue: bool
) -> FinalStatus:
    """Return the final status of a task that is in `state` when its last process exits.

    `exit_` is None if the exit status is unknown, in which case `lost` gives the reason.
    `is_overdue` is whether the stop grace period has ended. The exit code alone does not show that
    Skep killed a task: it may have run out of memory, or exited with that code.
    """
    code = exit_.exit_code if exit_ else None
    if stop is not None and stop.cause is StopCause.WANTED:
        if order(state) < order(TaskState.STARTING):
            return NEVER_STARTED
        is_killed = is_overdue and code == EXIT_KILLED
        reason = TaskReason.KILLED if is_killed else TaskReason.STOPPED
        return FinalStatus(TaskState.SHUTDOWN, "stopped", reason, lost, code)
    if stop is not None and stop.cause is StopCause.OWNER:
        return FinalStatus(TaskState.SHUTDOWN, stop.cause.value, TaskReason.OWNER_STOPPED, "", code)
    if stop is not None:
        return _after_failure(stop, code)
    if exit_ is None:
        return FinalStatus(TaskState.FAILED, "lost", error=lost or "exit status unknown")
    why, error = "process exited", describe_exit(exit_)
    if state is TaskState.STARTING:
        why = "exited before becoming healthy"
        error = f"{why}: " + error
    elif code == 0 and not exit_.is_interrupted:
        return FinalStatus(TaskState.COMPLETE, why, TaskReason.FINISHED, exit_code=0)
    return FinalStatus(TaskState.FAILED, why, error=error, exit_code=code, cause=exit_.cause)


def _after_failure(stop: Stop, code: int | None) -> FinalStatus:
    """Return the final status of a task that the agent stopped because of a failure."""
    why, cause = stop.cause.value, stop.error_cause
    if stop.cause is StopCause.UNPREPARED:
        return FinalStatus(TaskState.REJECTED, why, error=stop.error, cause=cause or NOT_STARTED)
    if stop.cause is StopCause.UNATTEMPTED:
        reason = TaskReason.NEVER_STARTED
        return FinalStatus(TaskState.FAILED, why, reason, stop.error, cause=cause or NOT_STARTED)
    if stop.cause is StopCause.HOOK:
        # The error has the hook's exit code, and a remedy for the task would not apply to a hook.
        return FinalStatus(TaskState.FAILED, why, error=stop.error, exit_code=code)
    if stop.cause is StopCause.BROKEN:
        cause = cause or NOT_STARTED
    return FinalStatus(TaskState.FAILED, why, TaskReason.ABORTED, stop.error, code, cause)


def summarize_output(output: Text) -> Text:
    """Summarize a failed health check's output in one line.

    Uses the last line, which is where a traceback has its error.
    """
    return edit_text(output, _shorten)


def _shorten(output: str) -> str:
    line = last_line(output)
    return line if len(line) <= SUMMARY_LIMIT else f"{line[: SUMMARY_LIMIT - 1]}…"


def describe_exit(exit_: Exit) -> Text:
    """Describe an exit using Docker Swarm's wording, followed by any other details."""
    code = exit_.exit_code
    text = f"task: non-zero exit ({code})" if code else "exit code 0"
    text = "exit status unknown" if code is None else text
    details = quote_with_cause(exit_.reason, exit_.cause) or describe_signal(code or 0)
    return (f"{text}: " + details)[:ERROR_LIMIT] if details else text
