"""The kinds of errors, named by what the caller can do about them.

This module imports nothing slow: the command line loads it at every start.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping


class Retryable(Exception):
    """A temporary obstacle; the same request may succeed later."""


class Rejected(Exception):
    """The caller's mistake. The text is for a person: what is wrong, where, and what to do.

    `field` is the path of the offending field ("spec.ports[0].target") if there is one.
    """

    def __init__(self, message: str, *, field: str = "") -> None:
        super().__init__(message)
        self.field = field


class BudgetExceeded(Rejected):
    """A request needs more time or memory than it may use. Repeating it would not help."""


class Locked(Rejected):
    """Autolock has encrypted what is needed, and the unlock key has not been given."""


class Fatal(Exception):
    """A fault of Skep. The actor that raised it must not continue with its current state."""


class StreamBroken(Retryable):
    """A stream ended without being closed; the last frames may or may not have arrived."""


class ErrorKind(enum.Enum):
    """The reason that an operation failed. The CLI derives its exit code from it."""

    FAILED = enum.auto()
    """Any failure that has no more specific kind."""
    INVALID = enum.auto()
    """An argument or an input file is invalid."""
    TIMED_OUT = enum.auto()
    """The operation did not finish before its deadline."""
    UNREACHABLE = enum.auto()
    """A cluster, a machine or a container engine could not be reached."""
    REFUSED = enum.auto()
    """The current state or the caller's permissions do not allow the operation."""


class OperationError(Exception):
    """An operation such as a build or a machine setup failed. The message is meant for users."""

    def __init__(
        self, message: str, kind: ErrorKind = ErrorKind.FAILED, *, others: tuple[str, ...] = ()
    ) -> None:
        super().__init__(message)
        self.kind = kind
        self.others = others
        """Messages for additional problems that were detected at the same time."""


class Code(enum.Enum):
    """The kinds of failed calls; the names are gRPC's."""

    INVALID_ARGUMENT = "invalid_argument"
    NOT_FOUND = "not_found"
    ALREADY_EXISTS = "already_exists"
    FAILED_PRECONDITION = "failed_precondition"
    PERMISSION_DENIED = "permission_denied"
    ABORTED = "aborted"  # the object's version is not the one the caller read
    RESOURCE_EXHAUSTED = "resource_exhausted"
    UNAVAILABLE = "unavailable"  # nothing was done; try again
    UNKNOWN = "unknown"  # it may or may not have been done
    DEADLINE_EXCEEDED = "deadline_exceeded"
    UNIMPLEMENTED = "unimplemented"
    INTERNAL = "internal"


NEEDS_IDENTITY = "needs-identity"
"""The detail of errors of servers that ask for a certificate where the caller has none."""


class CallError(Exception):
    """A call that was answered with an error, or not answered at all (UNAVAILABLE, UNKNOWN).

    `details` are small machine-readable facts beside the text, such as the leader's address.
    """

    def __init__(self, code: Code, message: str, details: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.details = dict(details or {})


def refuse(field: str, problem: str) -> Rejected:
    """How a spec is refused: with the field, by its path, that the caller must change."""
    return Rejected(f"{field}: {problem}", field=field)
