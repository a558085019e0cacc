"""Client errors, classified by how the caller should handle them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from skep.domain.messages.control import ServiceView
from skep.errors import NEW_STORAGE, PUBLIC_PORTS, CallError, Code

if TYPE_CHECKING:
    from skep.domain.rows.operations import Operation


class ClientError(Exception):
    """Base class for client errors. `message` is human-readable and `details` is
    machine-readable.
    """

    def __init__(self, message: str, details: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.details = dict(details or {})
        self.others: tuple[ClientError, ...] = ()
        """For a plan or a deploy of a stack, the other errors that were found."""
        self.warnings: tuple[str, ...] = ()
        """For a plan or a deploy of a stack, what would not work even without the errors."""

    @property
    def is_rejection(self) -> bool:
        """Whether a manager has checked the request and rejected it."""
        kinds = InvalidArgument, NotFound, AlreadyExists, FailedPrecondition, PermissionDenied
        return isinstance(self, kinds)

    @property
    def field(self) -> str:
        """The path of the offending field, such as "spec.ports[0].target", or an empty string."""
        return self.details.get("field", "")


class InvalidArgument(ClientError):
    """The request is invalid. `field` identifies the invalid field, if known."""


class NotFound(ClientError):
    """The object does not exist."""


class AlreadyExists(ClientError):
    """The name or the published port is already in use."""


class Conflict(ClientError):
    """The object has changed since it was read. Read it again and retry."""


class FailedPrecondition(ClientError):
    """The cluster's current state does not allow the request. The message explains why."""

    @property
    def needs_confirmation(self) -> bool:
        """Whether the request was rejected because it did not set `accept_new_storage`."""
        return NEW_STORAGE in self.details

    @property
    def opens_database(self) -> bool:
        """Whether the request was rejected because it did not set `accept_public_ports`."""
        return PUBLIC_PORTS in self.details


class PermissionDenied(ClientError):
    """The caller is not authorized to make the request."""


class Unavailable(ClientError):
    """No manager could serve the request before the deadline. Nothing was changed; retry later."""

    @property
    def reachable(self) -> str:
        """The address of a manager that responded but could not serve the request, if any."""
        return self.details.get("answered", "")

    @property
    def unreachable(self) -> tuple[str, ...]:
        """Addresses of the managers that could not be reached. Only set along with `reachable`."""
        return tuple(filter(None, self.details.get("unreachable", "").split(",")))


class OutcomeUnknown(ClientError):
    """The request may or may not have been applied.

    The response was lost, and no manager could be reached again before the deadline. Check the
    current state before retrying.
    """


class Unsupported(ClientError):
    """The cluster runs an older version that does not support this call."""


class ServerError(ClientError):
    """An internal error occurred on a manager. See the manager's logs for details."""


class BuildFailed(ClientError):
    """An image could not be built or exported on this machine. Nothing was deployed."""


class OperationFailed(FailedPrecondition):
    """An operation has failed or was canceled.

    Attributes:
        operation: The finished operation.
    """

    def __init__(self, message: str, operation: Operation) -> None:
        super().__init__(message)
        self.operation = operation


class WaitError(ClientError):
    """A wait for convergence failed.

    `views` holds the last observed state of the services, and `failed` holds the services that
    caused the error.
    """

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
    """The wait timed out."""


class TasksFailed(WaitError):
    """Tasks failed and will not be restarted under the restart policy.

    Fix the spec or force an update.
    """


class RolledBack(WaitError):
    """The update failed and was rolled back, or is being rolled back."""


class UpdatePaused(WaitError):
    """The update or its rollback failed and is paused. Resume it, deploy a fix, or roll back."""


class NoEvidence(UpdatePaused):
    """An automatic release is paused because no requests show that it works. It has not failed."""


class Superseded(WaitError):
    """The service was updated again or removed before the awaited revision converged."""


_TYPES: dict[Code, type[ClientError]] = {
    Code.INVALID_ARGUMENT: InvalidArgument,
    Code.NOT_FOUND: NotFound,
    Code.ALREADY_EXISTS: AlreadyExists,
    Code.FAILED_PRECONDITION: FailedPrecondition,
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
    """Convert a client error to a CallError.

    Managers use this when they make API calls on behalf of a user.
    """
    code = next(
        (code for code, error_type in _TYPES.items() if error_type is type(error)), Code.UNKNOWN
    )
    return CallError(code, str(error), error.details)


def from_call(error: CallError) -> ClientError:
    """Convert a CallError to the matching ClientError subclass."""
    return _TYPES[error.code](error.message, error.details)
