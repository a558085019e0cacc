"""The stream handshake, in which a node identifies itself and its cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from skep.domain.base import ClusterId
from skep.domain.identity import current_caller
from skep.domain.messages.endpoints import FollowRequest
from skep.domain.messages.execution import ExecHeader
from skep.domain.messages.session import LogsHeader, RegisterRequest
from skep.errors import CallError, Code, StreamBroken
from skep.manager.database.rpc.errors import failed_precondition
from skep.runtime.env import Env, Stream

HANDSHAKE_DEADLINE_S = 5.0

H = TypeVar("H", RegisterRequest, FollowRequest, ExecHeader, LogsHeader)


async def receive_handshake(
    env: Env, stream: Stream, read: Callable[[bytes], H | None], format_: int, cluster: ClusterId
) -> H:
    """Receive and validate a stream's first message, which `read` extracts from the first frame.

    Raises:
        CallError: The handshake timed out, or has the wrong format, cluster, or node ID.
        StreamBroken: The stream closed before the handshake.
        Rejected: The frame cannot be decoded.
    """
    try:
        frame = await env.clock.within(HANDSHAKE_DEADLINE_S, stream.receive())
    except TimeoutError:
        raise CallError(Code.DEADLINE_EXCEEDED, "timed out waiting for the handshake") from None
    if frame is None:
        raise StreamBroken("stream closed before the handshake")
    message = read(frame)
    if message is None or message.format != format_:
        received = "a different message" if message is None else f"format {message.format}"
        raise failed_precondition(
            f"invalid handshake: this manager expects format {format_}, but got {received}"
        )
    if message.cluster_id != cluster:
        raise CallError(
            Code.PERMISSION_DENIED, f"this is cluster {cluster}, not {message.cluster_id}"
        )
    caller = current_caller.get()
    if caller is not None and caller.identity.name != message.node_id:
        raise CallError(
            Code.PERMISSION_DENIED,
            f"node {caller.identity.name} cannot act as {message.node_id}",
        )
    return message
