"""Decides what a request that the router has counted shows about the task that served it."""

from __future__ import annotations

import enum

from skep.netproxy.router.core.progress import CHOSEN, Stage

GRPC = "grpc"
CLIENT_CLOSED = "499"
"""Traefik's status for a client that left before the response. A hanging task causes no 5xx."""
# Any client can provoke these, with an unknown method or protocol version.
_UNSUPPORTED = frozenset(("501", "505"))
# Traefik reports UNKNOWN for every call with its status in the trailers, and for every call that
# got no response. A client can provoke all other statuses, except UNAVAILABLE and DATA_LOSS.
_GRPC_OK, _GRPC_UNKNOWN, _GRPC_ERRORS = "0", "2", frozenset(("14", "15"))
# An accepted WebSocket has no status.
_UPGRADED, _NOT_MODIFIED = "0", "304"
_COMPLETE = (Stage.SENT.value, Stage.HANGING.value)


class Outcome(enum.IntEnum):
    """A class of requests, as in `BucketCounts`. The values are indexes into a list of counts."""

    SUCCESS = 0
    REDIRECT = 1
    REJECTED = 2
    ASSIGNED_ERROR = 3
    CHOSEN_ERROR = 4
    UNKNOWN = 5


def classify(protocol: str, code: str, progress: str | None) -> Outcome:
    """Return the class of the requests with these labels.

    Args:
        protocol: Traefik's `protocol` label.
        code: Traefik's `code` label.
        progress: The label from the `progress` plugin, or None to go by the status alone.
    """
    if protocol == GRPC and code == _GRPC_UNKNOWN:
        return Outcome.UNKNOWN
    is_status = len(code) == 3
    if code in (_UPGRADED, _GRPC_OK, _NOT_MODIFIED) or (is_status and code < "300"):
        return Outcome.SUCCESS
    if is_status and code < "400":
        return Outcome.REDIRECT
    if not _is_server_at_fault(code, Stage.SENT.value if progress is None else progress[:-1]):
        return Outcome.REJECTED
    is_chosen = progress is not None and progress.endswith(CHOSEN)
    return Outcome.CHOSEN_ERROR if is_chosen else Outcome.ASSIGNED_ERROR


def _is_server_at_fault(code: str, stage: str) -> bool:
    if code == CLIENT_CLOSED:
        return stage == Stage.HANGING.value
    if len(code) < 3:
        return code in _GRPC_ERRORS and stage in _COMPLETE
    is_reached = stage in _COMPLETE or stage == Stage.CONNECTING.value
    return code.startswith("5") and code not in _UNSUPPORTED and is_reached
