"""Maps Skep errors to the HTTP statuses and messages of the Docker API.

Clients print the message and act on the status: on 404 they try another object type, and 409 tells
them that a name is in use.
"""

from __future__ import annotations

from skep.domain.options.service import SERVICE
from skep.errors import NEW_STORAGE_ADVICE, CallError, Code, Rejected, Retryable, relabel_field

OUT_OF_SEQUENCE = "update out of sequence"
"""The text that clients match to detect that an object changed since they read it."""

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
# Service fields without a corresponding option, and fields of networks, configs and secrets.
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
# Pairs of Skep spec path and Docker field name. Longest first, because some paths are prefixes of
# others.
_DOCKER_NAMES = sorted(
    (
        *((option.field, option.docker) for option in SERVICE if option.docker),
        *_OTHER_NAMES.items(),
    ),
    key=lambda names: len(names[0]),
    reverse=True,
)
_SPEC = "spec."


class OutOfSequence(CallError):
    """The version in a Docker client's request is not the object's current version."""

    def __init__(self) -> None:
        super().__init__(Code.ABORTED, OUT_OF_SEQUENCE)


def error_status(error: CallError | Rejected | Retryable) -> tuple[int, str]:
    """Return the HTTP status and message for an error, using Docker's field names."""
    if isinstance(error, CallError):
        message = _translate_field(error.message, error.details.get("field", ""))
        message = message.replace(NEW_STORAGE_ADVICE, "; for x-members, use the skep CLI")
        if error.code is Code.ABORTED and not isinstance(error, OutOfSequence):
            message = f"{OUT_OF_SEQUENCE}: {message}"
        return _STATUSES[error.code], message
    if isinstance(error, Rejected):
        return 400, _translate_field(str(error), error.field)
    return 503, str(error)


def _translate_field(message: str, field: str) -> str:
    """Replace the Skep field name at the start of a message with Docker's name for it."""
    path = field.removeprefix(_SPEC)
    if path == field:
        return message
    for skep_name, docker_name in _DOCKER_NAMES:
        if path.startswith(skep_name):
            return relabel_field(message, field, docker_name + path[len(skep_name) :])
    return message
