"""The errors of calls to the cluster, one type for each thing that a caller can do next."""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.messages.control import ServiceView
from skep.errors import CallError, Code


class ClientError(Exception):
    """Base of all. The message is for people; `details` are machine-readable facts."""

    def __init__(self, message: str, details: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.details = dict(details or {})


class InvalidArgument(ClientError):
    """The request itself is wrong; `field` is the path of the wrong field, where there is one."""

    @property
    def field(self) -> str:
        """Such as "spec.ports[0].target"; empty if the server named none."""
        return self.details.get("field", "")


class NotFound(ClientError):
    """There is no such object."""


class AlreadyExists(ClientError):
    """The name, or the published port, is taken."""


class Conflict(ClientError):
    """The object was changed since it was read. Read it again and decide again."""


class Refused(ClientError):
    """The cluster's state forbids this; the message says what must change first."""


class PermissionDenied(ClientError):
    """The caller may not do this."""


class Unavailable(ClientError):
    """No manager could take the call before the deadline. Nothing was done; try again later."""

    @property
    def answered(self) -> str:
        """The address of a manager that answers, though it can't take the call; empty if none."""
        return self.details.get("answered", "")

    @property
    def unreachable(self) -> tuple[str, ...]:
        """Addresses of the managers that could not be reached. Only set along with `answered`."""
        return tuple(filter(None, self.details.get("unreachable", "").split(",")))


class OutcomeUnknown(ClientError):
    """The call may or may not have been done: an answer was lost, and no manager could be asked
    again before the deadline. Look before you repeat it."""


class Unsupported(ClientError):
    """The cluster runs an older release that doesn't have this call."""


class ServerError(ClientError):
    """A bug in the managers; their logs say more."""


class BuildFailed(ClientError):
    """An image could not be built or exported on this machine. Nothing was deployed."""


class WaitError(ClientError):
    """A wait for convergence that failed. `views` are the services as last seen, and `failed` those
    of them that it is about."""

    def __init__(
        self,
        message: str,
        views: tuple[ServiceView, ...] = (),
        failed: tuple[ServiceView, ...] = (),
    ) -> None:
        super().__init__(message)
        self.views = views
        self.failed = failed


class NotConverged(WaitError):
    """The wait took too long."""


class GivenUp(WaitError):
    """Tasks failed, and the restart policy doesn't start them again. Change the spec, or force an
    update."""


class RolledBack(WaitError):
    """The update failed, and the spec before it runs again, or is being brought back."""


class UpdatePaused(WaitError):
    """The update failed and waits for an operator: update again (also without a change), or roll
    back."""


class Superseded(WaitError):
    """The service got a newer spec, or was removed, before the awaited one ran."""


_TYPES: dict[Code, type[ClientError]] = {
    Code.INVALID_ARGUMENT: InvalidArgument,
    Code.NOT_FOUND: NotFound,
    Code.ALREADY_EXISTS: AlreadyExists,
    Code.FAILED_PRECONDITION: Refused,
    Code.PERMISSION_DENIED: PermissionDenied,
    Code.ABORTED: Conflict,
    Code.RESOURCE_EXHAUSTED: Unavailable,
    Code.UNAVAILABLE: Unavailable,
    Code.UNKNOWN: OutcomeUnknown,
    Code.DEADLINE_EXCEEDED: OutcomeUnknown,
    Code.UNIMPLEMENTED: Unsupported,
    Code.INTERNAL: ServerError,
}


def to_call(error: ClientError) -> CallError:
    """The error with which a manager answers a call that has made others."""
    code = next((code for code, kind in _TYPES.items() if kind is type(error)), Code.UNKNOWN)
    return CallError(code, str(error), error.details)


def from_call(error: CallError) -> ClientError:
    """The typed form of a call's error."""
    return _TYPES[error.code](error.message, error.details)
