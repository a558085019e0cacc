"""The typed causes that engines attach to their errors and exit statuses."""

from __future__ import annotations

import re
from typing import NamedTuple

from skep.domain.base import pairs
from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.tasktext import PLACEHOLDER, Text, error_text, quote, reveal
from skep.errors import Rejected, Retryable

# Matches the wording of both runtimes and shells. Small images often do not include curl.
_NO_HEALTH_EXECUTABLE = re.compile(r"executable file not found|\w: (?:command )?not found")
_SUMMARIES = {
    ProblemCode.PORT_HELD: "a port is in use on the node",
    ProblemCode.NO_IMAGE: "image not found",
    ProblemCode.WRONG_PLATFORM: "the image does not support the node's platform",
    ProblemCode.NO_EXECUTABLE: "executable not found on the node",
    ProblemCode.NO_IMAGE_EXECUTABLE: "executable not found in the image",
    ProblemCode.OUT_OF_MEMORY: "out of memory",
    ProblemCode.OUT_OF_PROCESSES: "process limit reached",
    ProblemCode.INTERRUPTED: "stopped from outside Skep",
}


class TaskRejected(Rejected):
    """A task cannot run, for a reason that has a known remedy."""

    def __init__(self, message: Text, cause: Cause, *, field: str = "") -> None:
        super().__init__(message, field=field)
        self.cause = cause


class TaskBlocked(Retryable):
    """A task cannot start yet, for a reason that has a known remedy."""

    def __init__(self, message: str, cause: Cause) -> None:
        super().__init__(message)
        self.cause = cause


class Explanation(NamedTuple):
    """What is known about a task's exit, besides its exit code."""

    text: Text
    cause: Cause | None = None


def build_cause(code: ProblemCode, **details: object) -> Cause:
    """Return a cause with the details that are not None; see `ProblemCode`."""
    known = {name: str(value) for name, value in details.items() if value is not None}
    return Cause(code=code, details=pairs(known))


def cause_of(error: BaseException) -> Cause | None:
    """Return the cause of an engine's error, if it has one."""
    return error.cause if isinstance(error, TaskRejected | TaskBlocked) else None


def quote_error(error: BaseException, summary: str = PLACEHOLDER) -> Text:
    """Return the message of an error from work on a task or its files.

    Engines and tools quote commands, environment variables, paths and output without delimiting
    them. The whole message is therefore task text, unless it marks its quotations itself.

    Args:
        error: The error.
        summary: The message's summary, unless the error has a cause that is more specific.
    """
    return quote_with_cause(error_text(error) or type(error).__name__, cause_of(error), summary)


def quote_with_cause(text: Text, cause: Cause | None, summary: str = PLACEHOLDER) -> Text:
    """Mark an engine's text as task text, and summarize it by its cause if possible."""
    return quote(text, _SUMMARIES.get(cause.code, summary) if cause else summary)


def classify_health_failure(output: Text) -> Cause | None:
    """Return the cause of a failed health check, or None if its output is not recognized."""
    is_missing = _NO_HEALTH_EXECUTABLE.search(reveal(output)) is not None
    return Cause(code=ProblemCode.NO_HEALTH_EXECUTABLE) if is_missing else None


def last_line(output: str) -> str:
    """Return the last line of a command's output that is not blank, with normalized spacing."""
    return " ".join(output.rstrip().splitlines()[-1].split()) if output.strip() else ""


def describe_timeout(timeout_s: float, output: str = "") -> str:
    """Return the result of a check that timed out, with the last line of its output."""
    line = last_line(output)
    return f"timed out after {timeout_s:g} s" + (f": {line}" if line else "")
