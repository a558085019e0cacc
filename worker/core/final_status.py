"""The final state of a task.

A task that was stopped on request is SHUTDOWN, however its process ended. A task that ended without
a request is COMPLETE with exit code 0, else FAILED. If it ended before its first successful health
test it has failed whatever its exit code, since updates wait for it to become healthy. So has one
that `docker stop` or the end of the Docker engine has stopped: a job isn't done by that, and a
service that restarts on failure has to go on.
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
# One line, for tables and error messages.
GIST_LIMIT = 200
_NO_ANSWER = re.compile(r"no answer within [^:]*: ")


class StopCause(enum.Enum):
    """Why a task is being stopped."""

    WANTED = "wanted"
    UNHEALTHY = "unhealthy"
    UNABLE = "can't go on"
    HOOK = "a hook failed"
    BROKEN = "broken"  # the engine could not start it; part of it may run all the same
    UNPREPARED = "can't be prepared here"


@dataclass(frozen=True, slots=True)
class Stop:
    """A stop under way, with the error to report where the task itself is the cause."""

    cause: StopCause
    error: str = ""


@dataclass(frozen=True, slots=True)
class Ending:
    """The contents of a task's last status; `why` is for the log."""

    state: TaskState
    why: str
    message: str = ""
    error: str = ""
    exit_code: int | None = None
    cause: Cause | None = None


# Explains to users why an update took so long.
FORCED = "killed: it had not ended by its stop signal within its stop grace period"
NEVER_STARTED = Ending(TaskState.SHUTDOWN, "wanted stopped", wire_text.NEVER_STARTED_MESSAGE)


def ending(state: TaskState, stop: Stop | None, exit_: Exit | None, lost: str = "") -> Ending:
    """How a task ends that is in `state` when its last process has ended.

    `exit_` is None if it is unknown how the process ended; `lost` then says why.
    """
    code = exit_.exit_code if exit_ else None
    if stop is not None and stop.cause is StopCause.WANTED:
        if order(state) < order(TaskState.STARTING):
            return NEVER_STARTED
        message = FORCED if code == EXIT_KILLED else wire_text.STOPPED_MESSAGE
        return Ending(TaskState.SHUTDOWN, "stopped", message, lost, code)
    if stop is not None and stop.cause is StopCause.UNPREPARED:
        cause = causes.of_failure(stop.error, is_started=False)
        return Ending(TaskState.REJECTED, stop.cause.value, error=stop.error, cause=cause)
    if stop is not None:
        return Ending(TaskState.FAILED, stop.cause.value, "", stop.error, code, _cause(stop))
    if exit_ is None:
        return Ending(TaskState.FAILED, "lost", "", lost or "how it ended is unknown")
    if state is TaskState.STARTING:
        why = "ended before it was healthy"
        cause = causes.of_failure(exit_.reason, is_started=True)
        return Ending(TaskState.FAILED, why, "", f"{why}: {describe(exit_)}", code, cause)
    if code == 0 and not exit_.is_interrupted:
        return Ending(TaskState.COMPLETE, "process ended", wire_text.FINISHED_MESSAGE, exit_code=0)
    cause = causes.of_failure(exit_.reason, is_started=True)
    return Ending(TaskState.FAILED, "process ended", "", describe(exit_), code, cause)


def _cause(stop: Stop) -> Cause | None:
    if stop.cause is StopCause.HOOK:
        return None  # It may be anything, whatever words its output has.
    if stop.cause is StopCause.UNHEALTHY:
        return causes.of_health_test(stop.error)
    return causes.of_failure(stop.error, is_started=stop.cause is not StopCause.BROKEN)


def gist(complaint: str) -> str:
    """A failed health test's output in one line: its last one, where a traceback has its error. A
    test that exceeded its timeout keeps that notice before it."""
    lines = [" ".join(line.split()) for line in complaint.splitlines() if line.strip()]
    if not lines:
        return ""
    found = lines[-1]
    timeout = _NO_ANSWER.match(lines[0])
    if timeout and len(lines) > 1:
        found = timeout[0] + found
    return found if len(found) <= GIST_LIMIT else f"{found[: GIST_LIMIT - 1]}…"


def describe(exit_: Exit) -> str:
    """An exit in Docker Swarm's words, followed by what else is known of it."""
    code = exit_.exit_code
    text = f"task: non-zero exit ({code})" if code else f"{wire_text.EXIT_CODE} 0"
    more = exit_.reason.removeprefix(f"{wire_text.EXIT_CODE} {code}").removeprefix(": ")
    return f"{text}: {more}"[:ERROR_LIMIT] if more else text
