"""Skep's errors as the status and message of Docker's answers.

Clients print the message, and decide by the status: after 404 they look for another kind of object,
after 409 they know that a name is taken.
"""

from __future__ import annotations

from skep.domain.options.service import SERVICE
from skep.errors import CallError, Code, Rejected, Retryable

OUT_OF_SEQUENCE = "update out of sequence"
"""The words by which clients know that an object has changed since they read it."""

NO_LEADER = (
    "The swarm does not have a leader. It's possible that too few managers are online. Make sure "
    "more than half of the managers are online."
)

_STATUSES = {
    Code.INVALID_ARGUMENT: 400,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.FAILED_PRECONDITION: 400,
    Code.PERMISSION_DENIED: 403,
    Code.ABORTED: 500,
    Code.RESOURCE_EXHAUSTED: 503,
    Code.UNAVAILABLE: 503,
    Code.UNKNOWN: 500,
    Code.DEADLINE_EXCEEDED: 504,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
}
# Of services that have no option of their own, and of networks, configs and secrets.
_OTHER_NAMES = {
    "name": "Name",
    "mode": "Mode",
    "replicas": "Mode.Replicated.Replicas",
    "driver": "Driver",
    "subnet": "IPAM.Config[0].Subnet",
    "gateway": "IPAM.Config[0].Gateway",
    "is_encrypted": "Options.encrypted",
    "data": "Data",
}
# By their paths in Skep's specs. Longer ones first, since some begin like others.
_DOCKER_NAMES = sorted(
    (
        *((option.field, option.docker) for option in SERVICE if option.docker),
        *_OTHER_NAMES.items(),
    ),
    key=lambda names: len(names[0]),
    reverse=True,
)
_SPEC = "spec."


def status_of(error: CallError | Rejected | Retryable) -> tuple[int, str]:
    """The HTTP status and the message for an error. Fields have their names in Docker's API."""
    if isinstance(error, CallError):
        message = _renamed(error.message, error.details.get("field", ""))
        if error.code is Code.ABORTED and OUT_OF_SEQUENCE not in message:
            message = f"{OUT_OF_SEQUENCE}: {message}"
        return _STATUSES[error.code], message
    if isinstance(error, Rejected):
        return 400, _renamed(str(error), error.field)
    return 503, str(error)


def _renamed(message: str, field: str) -> str:
    """The message with the field's name in Docker's API, where it begins with Skep's."""
    path = field.removeprefix(_SPEC)
    if path == field or not message.startswith(field):
        return message
    for ours, theirs in _DOCKER_NAMES:
        if path.startswith(ours):
            return f"{theirs}{path[len(ours) :]}{message[len(field) :]}"
    return message
