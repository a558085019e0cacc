"""Recognizes check commands that did not start, from the errors of runtimes and shells."""

from __future__ import annotations

import re

from skep.errors import Retryable

# The last words of dash, BusyBox and bash when fork(2) fails.
_FORK_FAILED = re.compile(
    r"\S*sh: (?:\d+: |line \d+: )?(?:Cannot fork|can't fork.*|fork: [^:]*(?:unavailable|memory))"
)
_NOT_EXECUTABLE = re.compile(
    r"executable file not found|exec(?::| failed:| format error).*"
    r"(?:no such file or directory|permission denied|not found|is a directory)|exec format error",
    re.IGNORECASE,
)


class NotExecutable(str):
    """The error of a check that cannot start because its executable is missing or unusable."""

    __slots__ = ()


def classify_failure(output: str, *, is_started: bool) -> str:
    """Return the result for a failed check command.

    Args:
        output: The output of the command, or of the runtime or shell that tried to start it.
        is_started: False if the command is known not to have started.

    Raises:
        Retryable: The command did not start, for a reason that may be temporary.
    """
    if not is_started and _NOT_EXECUTABLE.search(output):
        return NotExecutable(output)
    if not is_started or _FORK_FAILED.fullmatch(output.rpartition("\n")[2]):
        raise Retryable(output)
    return output
