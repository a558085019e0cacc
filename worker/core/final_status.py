"""Determines the final status of a task.

A task that was stopped on request is SHUTDOWN, regardless of how its process exited. A task that
exits on its own is COMPLETE if its exit code is 0, and FAILED otherwise. A task that exits before
its first successful health check is always FAILED, because updates wait for it to become healthy. A
task stopped by `docker stop` or a Docker engine shutdown is also FAILED: a job has not completed in
that case, and a service that restarts on failure must be restarted.
"""

from __future__ import annotations

import enum
import re
from dataclasses import dataclass

from skep.domain import wire_text
from skep.domain.rows.problems import Cause
from skep.domain.rows.states import TaskState, order
from skep.worker.engine.core import causes
from skep.worker.engine.core.exits import EXIT_KILLED
from skep.worker.engine.protocol import Exit

ERROR_LIMIT = 1000
# Keeps a summary to one line in tables and error messages.
SUMMARY_LIMIT = 200
_NO_ANSWER = re.compile(r"timed out after [^:]*: ")


class StopCause(enum.Enum):
    """The reason a task is being stopped."""

    WANTED = "wanted"
    UNHEALTHY = "unhealthy"
    UNABLE = "can't go on"
    HOOK = "a hook failed"
    BROKEN = "broken"  # The engine failed to start the task, but part of it may still be running.
    UNPREPARED = "can't be prepared here"


@dataclass(frozen=True, slots=True)
class Stop:
    """A task shutdown in progress. `error` is reported if a task failure triggered it."""

    cause: StopCause
    error: str = ""


@dataclass(frozen=True, slots=True)
class FinalStatus:
    """The contents of a task's final status. `reason` is used only for logging."""

    state: TaskState
    reason: str
    message: str = ""
    error: str = ""
    exit_code: int | None = None
    cause: Cause | None = None


# Explains to users why an update took so long.
KILLED_MESSAGE = "killed: did not exit within its stop grace period after the stop signal"
NEVER_STARTED = FinalStatus(TaskState.SHUTDOWN, "stop requested", wire_text.NEVER_STARTED_MESSAGE)


def final_status(
    state: TaskState, stop: Stop | None, exit_: Exit | None, lost: str, *, is_overdue: bool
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
        message = KILLED_MESSAGE if is_killed else wire_text.STOPPED_MESSAGE
        return FinalStatus(TaskState.SHUTDOWN, "stopped", message, lost, code)
    if stop is not None and stop.cause is StopCause.UNPREPARED:
        cause = causes.classify_failure(stop.error, is_started=False)
        return FinalStatus(TaskState.REJECTED, stop.cause.value, error=stop.error, cause=cause)
    if stop is not None:
        return FinalStatus(TaskState.FAILED, stop.cause.value, "", stop.error, code, _cause(stop))
    if exit_ is None:
        return FinalStatus(TaskState.FAILED, "lost", "", lost or "exit status unknown")
    if state is TaskState.STARTING:
        reason = "exited before becoming healthy"
        cause = causes.classify_failure(exit_.reason, is_started=True)
        return FinalStatus(
            TaskState.FAILED, reason, "", f"{reason}: {describe_exit(exit_)}", code, cause
        )
    if code == 0 and not exit_.is_interrupted:
        return FinalStatus(
            TaskState.COMPLETE, "process exited", wire_text.FINISHED_MESSAGE, exit_code=0
        )
    cause = causes.classify_failure(exit_.reason, is_started=True)
    return FinalStatus(TaskState.FAILED, "process exited", "", describe_exit(exit_), code, cause)


def _cause(stop: Stop) -> Cause | None:
    if stop.cause is StopCause.HOOK:
        return None  # A hook can fail for any reason, so its output is not classified.
    if stop.cause is StopCause.UNHEALTHY:
        return causes.classify_health_failure(stop.error)
    return causes.classify_failure(stop.error, is_started=stop.cause is not StopCause.BROKEN)


def summarize_output(output: str) -> str:
    """Summarize a failed health check's output in one line.

    Uses the last line, which is where a traceback has its error. If the check timed out, the
    timeout notice is kept as a prefix.
    """
    lines = [" ".join(line.split()) for line in output.splitlines() if line.strip()]
    if not lines:
        return ""
    summary = lines[-1]
    timeout = _NO_ANSWER.match(lines[0])
    if timeout and len(lines) > 1:
        summary = timeout[0] + summary
    return summary if len(summary) <= SUMMARY_LIMIT else f"{summary[: SUMMARY_LIMIT - 1]}…"


def describe_exit(exit_: Exit) -> str:
    """Describe an exit using Docker Swarm's wording, followed by any other details."""
    code = exit_.exit_code
    text = f"task: non-zero exit ({code})" if code else f"{wire_text.EXIT_CODE} 0"
    details = exit_.reason.removeprefix(f"{wire_text.EXIT_CODE} {code}").removeprefix(": ")
    return f"{text}: {details}"[:ERROR_LIMIT] if details else text
