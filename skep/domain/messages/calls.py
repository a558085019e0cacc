"""Messages of the `Control/StreamCalls` stream, which multiplexes many calls.

Messages are batched in both directions, because at high rates the per-frame overhead exceeds the
cost of the payload.
"""

from __future__ import annotations

from collections import deque
from typing import TypeVar

from skep.domain.base import Pairs, Struct

CONTROL = "skep.v1.Control/"
METHOD = f"{CONTROL}StreamCalls"

# Maximum total size of the messages that are batched into one frame.
FRAME_BYTES = 256 * 1024


class Call(Struct, frozen=True, kw_only=True):
    """One call on a multiplexed stream."""

    id: int
    """Chosen by the client and repeated in the response."""
    method: str
    """Method name, such as "GetNode". Methods outside the control API include their service:
    "skep.v1.Users/ListUsers".
    """
    data: bytes = b""
    """The encoded request."""
    caller: bytes = b""
    """The original caller, if a manager forwards the call."""


class CallBatch(Struct, frozen=True, kw_only=True):
    """Calls that are sent in one frame to reduce overhead. They run concurrently."""

    calls: tuple[Call, ...] = ()


class CallFailure(Struct, frozen=True, kw_only=True):
    """The error of a failed call. `code` is a gRPC status code name, such as "NOT_FOUND"."""

    code: str
    message: str = ""
    details: Pairs = ()


class CallResponse(Struct, frozen=True, kw_only=True):
    """The response to the call with this `id`: either `data` or `failure`."""

    id: int
    data: bytes = b""
    failure: CallFailure | None = None


class ResponseBatch(Struct, frozen=True, kw_only=True):
    """Responses that are sent in one frame, in any order."""

    responses: tuple[CallResponse, ...] = ()


def full_name(method: str) -> str:
    """Return the fully qualified name for the method name in a `Call`."""
    return method if "/" in method else CONTROL + method


M = TypeVar("M", Call, CallResponse)


def take_frame(queue: deque[M]) -> tuple[M, ...]:
    """Dequeue as many messages as fit into one frame.

    A message that is larger than a frame is returned by itself.
    """
    batch: list[M] = []
    size = 0
    while queue and (not batch or size + len(queue[0].data) <= FRAME_BYTES):
        size += len(queue[0].data)
        batch.append(queue.popleft())
    return tuple(batch)
