"""Error types, classified by how the caller should handle them.

The CLI loads this module on every run, so it must not import anything slow.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from skep.domain.tasktext import Text


class Retryable(Exception):
    """A transient failure. The same request may succeed later."""


class Rejected(Exception):
    """An invalid request. The message tells the user what is wrong, where, and how to fix it.

    `field` is the path of the offending field, such as "spec.ports[0].target", if there is one.
    """

    def __init__(self, message: Text, *, field: str = "") -> None:
        super().__init__(message)
        self.field = field

    @property
    def problem(self) -> str:
        """The message without the path of the field."""
        return relabel_field(str(self), self.field, "")


class BudgetExceeded(Rejected):
    """A request exceeded its time or memory limit. Retrying will not help."""


class Locked(Rejected):
    """The data is encrypted by autolock, and the unlock key has not been provided."""


class PortClosed(Rejected):
    """Nothing listens on the port of a task to which a connection is forwarded."""


class Fatal(Exception):
    """An internal error. The actor that raised it must not continue with its current state."""


class StreamBroken(Retryable):
    """A stream ended without being closed. The last frames may or may not have been delivered."""

    def __init__(self, reason: str, *, peer: str = "") -> None:
        super().__init__(f"{peer}: {reason}" if peer else reason)
        self.reason = reason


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
    """The status code of a failed call. The names match gRPC's."""

    INVALID_ARGUMENT = "invalid_argument"
    NOT_FOUND = "not_found"
    ALREADY_EXISTS = "already_exists"
    FAILED_PRECONDITION = "failed_precondition"
    PERMISSION_DENIED = "permission_denied"
    ABORTED = "aborted"  # the object has changed since the caller read it
    RESOURCE_EXHAUSTED = "resource_exhausted"
    UNAVAILABLE = "unavailable"  # the call had no effect and can be retried
    UNKNOWN = "unknown"  # the call may or may not have taken effect
    DEADLINE_EXCEEDED = "deadline_exceeded"
    UNIMPLEMENTED = "unimplemented"
    INTERNAL = "internal"


WAITING = "waiting-for-registry"
"""The detail of an error for a call that must be repeated, because its lookup of an image is still
in progress. The lookup has its own deadline."""

NEEDS_IDENTITY = "needs-identity"
"""The error detail that is set when a server requires a client certificate and none was given."""

LOGIN_FAILED = "login-failed"
"""The error detail that is set when SSH failed for a reason that retrying will not fix."""

FAILED_ADDRESS = "failed-address"
"""The error detail that is set when a connection failed, rather than a handler. Its value is the
peer's address, and is preserved when a manager forwards the error.
"""

NODE_NOT_CONNECTED = "node-not-connected"
"""The error detail that is set when a request needs a node that has no session with the leader."""

PORT_CLOSED = "port-closed"
"""The error detail that is set when a task refused a forwarded connection."""

NEW_STORAGE = "new-storage"
"""The error detail of a change that is only made with `accept_new_storage`."""
NEW_STORAGE_ADVICE = "; if this is intended, confirm it with accept_new_storage"
"""Ends the message of that error. Front ends that can ask the user omit it."""

PUBLIC_PORTS = "public-ports"
"""The error detail of a change that is only made with `accept_public_ports`."""
PUBLIC_PORTS_ADVICE = "; if this is intended, confirm it with accept_public_ports"
"""Ends the message of that error. Front ends that can ask the user omit it."""

DUPLICATE = "duplicate"
"""The error detail indicating that the calling machine is a duplicate of a node. Its value is
`skep.domain.messages.joining.FORMER_NODE` if the machine previously acted as that node.
"""


class CallError(Exception):
    """A call returned an error, or no response at all (UNAVAILABLE, UNKNOWN).

    `details` holds machine-readable information, such as the leader's address. `message`, and
    thus the response, omits task text; see `skep.domain.tasktext.error_text`.
    """

    def __init__(self, code: Code, message: Text, details: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.message = str(message)
        self.details = dict(details or {})


def invalid_field(field: str, problem: str) -> Rejected:
    """Return a validation error for the spec field at the given path."""
    return Rejected(f"{field}: {problem}", field=field)


def port_details(field: str, service: str, indexes: Iterable[int]) -> dict[str, str]:
    """Return the details of an error about ports that a service cannot publish.

    `indexes` are their positions in the service's `ports`.
    """
    return {"field": field, "service": service, "ports": " ".join(map(str, indexes))}


def relabel_field(message: str, field: str, label: str) -> str:
    """Return a validation error's message with `label`, or nothing, in place of its field's path.

    Decide on the label using the error's `field`. A message that omits the path is unchanged.
    """
    problem = message.removeprefix(f"{field}: ") if field else message
    return f"{label}: {problem}" if label and problem != message else problem


def connection_error(
    code: Code, address: str, reason: str, details: Mapping[str, str] | None = None
) -> CallError:
    """Return the error for a call that failed because of the connection to `address`."""
    return CallError(code, f"{address}: {reason}", {**(details or {}), FAILED_ADDRESS: address})
