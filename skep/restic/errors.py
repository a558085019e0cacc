"""Classifies restic's failures by their messages, because version 0.14 exits with 1 for all."""

from __future__ import annotations

import enum
import re

from skep.domain.tasktext import quote


class Failure(enum.Enum):
    """The cause of a failed restic command."""

    NOT_INSTALLED = "not-installed"
    """A tool is missing, or the kernel feature that confines it."""
    MISSING = "missing"
    """The repository does not exist."""
    LOCKED = "locked"
    WRONG_PASSWORD = "wrong-password"
    DENIED = "denied"
    """The server rejected the credentials or the operation, or failed to prove its identity."""
    FULL = "full"
    DAMAGED = "damaged"
    """The repository exists, but a snapshot or its data is missing or corrupt."""
    UNREACHABLE = "unreachable"
    INCOMPLETE = "incomplete"
    """The data to back up could not be read in full."""
    OTHER = "other"


_SUMMARIES = {
    Failure.MISSING: "the backup repository does not exist",
    Failure.LOCKED: "the backup repository is locked",
    Failure.WRONG_PASSWORD: "wrong password for the backup repository",
    Failure.DENIED: "access denied",
    Failure.FULL: "out of space",
    Failure.DAMAGED: "the backup is damaged",
    Failure.UNREACHABLE: "the backup destination is unreachable",
    Failure.INCOMPLETE: "the backup is incomplete",
    Failure.OTHER: "restic failed",
}
# In order of precedence. restic suggests that the repository is missing whatever prevented it from
# opening it, and a network error must never be mistaken for damage.
_PATTERNS = {
    Failure.FULL: r"no space left|insufficient storage|\(507\)|quota ?exceeded|exceeds? .*quota"
    r"|storage ?full|minimum free (disk|drive)|no (more )?(free|writable) (space|volumes)"
    # SFTP has no status code for a full disk.
    r"|Write: sftp: .*SSH_FX_FAILURE",
    Failure.DENIED: r"access ?denied|permission denied|forbidden|unauthorized|\(40[13]\)|x509:"
    r"|access key id|signature ?(we calculated|does ?not ?match)|host key verification failed",
    Failure.LOCKED: r"repository is already locked",
    Failure.UNREACHABLE: r"connection (refused|reset|closed|lost|timed out)|no such host|dial tcp"
    r"|no route to host|is unreachable|timeout|could not resolve|broken pipe|\(5\d\d\)"
    r"|internal (server )?error|reduce your request rate|too many requests"
    r"|service unavailable|bad gateway|ssh command exited|unable to start the sftp|\": EOF",
    Failure.WRONG_PASSWORD: r"wrong password or no key found",
    Failure.MISSING: r"repository does not exist"
    r"|unable to open config file.*(not exist|no such file|not found)",
    Failure.DAMAGED: r"ciphertext verification failed|invalid data returned|wrong data returned"
    r"|hash does not match|not found in (repository|index)|no matching id|unknown blob"
    r"|(<|\b)(data|index|snapshot)/[0-9a-f]+>.*(not exist|too[ -]short|range|EOF)"
    r"|(ReadFull|ReadAt|StreamPack).*(EOF|not exist)|decompressing blob|repository contains errors",
}


class ResticError(Exception):
    """A restic command failed. The message is a single bounded line without credentials."""

    def __init__(self, failure: Failure, detail: str) -> None:
        summary = _SUMMARIES.get(failure)
        super().__init__(f"{summary}: " + quote(detail) if summary else detail)
        self.failure = failure
        self.detail = detail
        self.summary = summary or detail
        """The message without restic's output, which may contain file names and addresses."""
        self.output = quote(detail) if summary else ""


def classify(*lines: str) -> ResticError:
    """Return the error that best explains the given lines of restic's stderr."""
    for failure, pattern in _PATTERNS.items():
        for line in reversed(lines):
            if re.search(pattern, line, re.IGNORECASE):
                return ResticError(failure, line.removeprefix("Fatal: "))
    # A stack trace or an error count may follow the cause.
    causes = [line for line in lines if line.startswith(("Fatal: ", "ignoring error"))]
    return ResticError(Failure.OTHER, (causes or lines)[0].removeprefix("Fatal: "))
