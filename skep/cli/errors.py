"""CLI errors and exit codes."""

from __future__ import annotations

import enum

from skep.errors import LOGIN_FAILED, ErrorKind, Locked, OperationError, Rejected, relabel_field


class Exit(enum.IntEnum):
    """Exit codes. Scripts rely on them."""

    OK = 0
    ERROR = 1
    USAGE = 2
    TIMED_OUT = 3
    UNREACHABLE = 4
    REFUSED = 5
    ROLLED_BACK = 6
    PAUSED = 7
    CHANGES = 8
    NO_EVIDENCE = 9
    INTERRUPTED = 130


_EXIT_CODES = {
    ErrorKind.FAILED: Exit.ERROR,
    ErrorKind.INVALID: Exit.USAGE,
    ErrorKind.TIMED_OUT: Exit.TIMED_OUT,
    ErrorKind.UNREACHABLE: Exit.UNREACHABLE,
    ErrorKind.REFUSED: Exit.REFUSED,
}


class Failure(Exception):
    """A command failure, with a one-line message and an exit code.

    Attributes:
        code: The exit code.
        others: Additional error messages.
        evidence: Lines that show the cause, such as task logs.
        steps: Suggested next commands, each with a description.
        conclusion: The last line, for a command that has succeeded in part.
    """

    def __init__(
        self, message: str, code: Exit = Exit.ERROR, *, others: tuple[str, ...] = ()
    ) -> None:
        super().__init__(message)
        self.code = code
        self.others = others
        self.evidence: tuple[str, ...] = ()
        self.steps: tuple[tuple[str, str], ...] = ()
        self.conclusion = ""

    def detail_lines(self) -> list[str]:
        """Return the diagnostic details and next steps to print after the error messages."""
        width = max((len(command) for command, _ in self.steps), default=0)
        steps = [f"  {command.ljust(width)}   {description}" for command, description in self.steps]
        conclusion = [self.conclusion] if self.conclusion else []
        return [*self.evidence, *(["next steps:"] if steps else []), *steps, *conclusion]


def as_failure(error: BaseException) -> Failure | None:
    """Convert an error to a `Failure`, or return None if it indicates a bug in Skep."""
    if isinstance(error, Failure):
        return error
    if isinstance(error, OperationError):
        return Failure(str(error), _EXIT_CODES[error.kind], others=error.others)
    if isinstance(error, Rejected):
        return Failure(str(error), Exit.REFUSED if isinstance(error, Locked) else Exit.USAGE)
    if isinstance(error, OSError):
        prefix = f"{error.filename}: " if error.filename else ""
        return Failure(f"{prefix}{error.strerror or error}")
    # Only commands that call a cluster import the client.
    from skep.client import errors

    codes: tuple[tuple[type[errors.ClientError], Exit], ...] = (
        (errors.InvalidArgument, Exit.USAGE),
        (errors.RolledBack, Exit.ROLLED_BACK),
        (errors.NoEvidence, Exit.NO_EVIDENCE),
        (errors.UpdatePaused, Exit.PAUSED),
        (errors.Superseded, Exit.REFUSED),
        (errors.NotConverged, Exit.TIMED_OUT),
        (errors.Unavailable, Exit.UNREACHABLE),
        (errors.OutcomeUnknown, Exit.UNREACHABLE),
        (errors.AlreadyExists, Exit.REFUSED),
        (errors.Conflict, Exit.REFUSED),
        (errors.FailedPrecondition, Exit.REFUSED),
        (errors.PermissionDenied, Exit.REFUSED),
        (errors.ClientError, Exit.ERROR),
    )
    for kind, code in codes:
        if isinstance(error, kind):
            return Failure(_with_hint(str(error), error), code)
    return None


def failure_with_message(error: Exception, message: str) -> Failure:
    """Return the failure for a client error, with a reworded message."""
    failure = as_failure(error)
    assert failure is not None, error
    return Failure(_with_hint(message, error), failure.code)


def _with_hint(text: str, error: BaseException) -> str:
    from skep.client import errors

    # Request field paths are not meaningful to users.
    field = error.field if isinstance(error, errors.ClientError | Rejected) else ""
    text = relabel_field(text, field, "" if field == "spec.name" else field.removeprefix("spec."))

    advice: dict[type[BaseException], str] = {
        errors.Unavailable: (
            "check that the managers are running with 'skep local ls', or with 'systemctl status "
            "skep-manager' on their machines"
        ),
        errors.OutcomeUnknown: (
            "check the current state before retrying: skep service ls, skep node ls"
        ),
        errors.Conflict: "review the current state and try again",
    }
    hint = advice.get(type(error))
    if isinstance(error, errors.Unavailable) and error.reachable and not error.unreachable:
        # All managers are running but cannot serve requests, for example because of full disks.
        hint = "check the managers with 'skep cluster status'"
    if isinstance(error, errors.Unavailable) and LOGIN_FAILED in error.details:
        return text
    return f"{text}; {hint}" if hint else text
