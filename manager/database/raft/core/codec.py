"""The frames exchanged between managers, which are typed, versioned, and limited in size.

Structs are encoded as maps keyed by field name. A new field must have a default, and older releases
ignore it. A frame that cannot be decoded closes the link.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any

import msgspec

from skep.domain.compatibility import EarlierRelease
from skep.errors import Rejected

VERSION = 3
OLDEST_VERSION = 3

# An append carries up to 2 MiB of commands, plus the command that crosses that limit (1.5 MiB).
FRAME_LIMIT_BYTES = 4 * 1024 * 1024
# Bounds the overhead that the field names of many tiny entries add to a frame.
ENTRIES_LIMIT = 4096

Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class FrameInvalid(Rejected):
    """A peer sent an invalid frame."""


class Frame(msgspec.Struct, frozen=True, tag_field="kind", forbid_unknown_fields=False):
    """The base class of all frames."""


class Hello(Frame, frozen=True, tag="hello"):
    """The first frame in each direction, with the sender's cluster, Raft and journal IDs."""

    version: Number
    cluster: str
    raft_id: Number
    journal: str = ""


class Refused(Frame, frozen=True, tag="refused"):
    """The response to a rejected hello. The peer logs the reason.

    If `is_final` is set, the rejection is permanent for the peer's current disk.
    """

    reason: str
    is_final: bool = False


class Ping(Frame, frozen=True, tag="ping"):
    """A keepalive on an idle link."""


class Entry(msgspec.Struct, frozen=True):
    """One entry of an append. Its index is implied by its position."""

    term: Number
    command: bytes


class Append(Frame, frozen=True, tag="append"):
    """An AppendEntries request. `entries` follow the entry (prev_index, prev_term)."""

    term: Number
    commit: Number
    prev_index: Number
    prev_term: Number
    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=ENTRIES_LIMIT)]


class Heartbeat(Frame, frozen=True, tag="heartbeat"):
    """A keepalive for a follower that is waiting for a snapshot. It carries no log information."""

    term: Number


class AppendResponse(Frame, frozen=True, tag="append_response"):
    """The response to Append and Heartbeat.

    If `matched` is set, all entries before `next_index` are durable on the sender and match the
    leader of `term`. If `reset` is set, the leader should resume from `next_index`. If neither is
    set, the frame is only a keepalive.
    """

    term: Number
    next_index: Number
    matched: bool
    reset: bool


class VoteRequest(Frame, frozen=True, tag="vote_request"):
    """A RequestVote request or, if `pre` is set, a PreVote request."""

    term: Number
    last_index: Number
    last_term: Number
    pre: bool


class VoteResponse(Frame, frozen=True, tag="vote_response"):
    """A granted vote. A denied vote has no response."""

    term: Number
    pre: bool


class HigherTerm(Frame, frozen=True, tag="higher_term"):
    """The response to a frame from an earlier term."""

    term: Number


class TimeoutNow(Frame, frozen=True, tag="timeout_now"):
    """A leadership transfer request: the recipient should start an election immediately."""

    term: Number


class ReadProbe(Frame, frozen=True, tag="read_probe"):
    """A ReadIndex request to confirm that the sender is still the leader."""

    term: Number
    round: Number


class ReadResponse(Frame, frozen=True, tag="read_response"):
    """A ReadIndex confirmation that the sender has not seen a higher term."""

    term: Number
    round: Number


class SnapshotChunk(Frame, frozen=True, tag="snapshot_chunk"):
    """A chunk of the snapshot file for entry (index, index_term), which has `size` bytes in all."""

    term: Number
    index: Number
    index_term: Number
    size: Number
    offset: Number
    data: bytes


class SnapshotResponse(Frame, frozen=True, tag="snapshot_response"):
    """The response to a snapshot transfer.

    If `installed` is set, everything up to `index` is durable on the sender. Otherwise, the
    snapshot must be resent.
    """

    term: Number
    index: Number
    installed: bool


AnyFrame = (
    Hello
    | Refused
    | Ping
    | Append
    | Heartbeat
    | AppendResponse
    | VoteRequest
    | VoteResponse
    | HigherTerm
    | TimeoutNow
    | ReadProbe
    | ReadResponse
    | SnapshotChunk
    | SnapshotResponse
)

Send = Callable[[int, AnyFrame], None]
"""Sends a frame to the peer with the given Raft ID."""

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(AnyFrame)


def encode(frame: AnyFrame) -> bytes:
    """Encode a frame."""
    data = _encoder.encode(frame)
    assert len(data) <= FRAME_LIMIT_BYTES, f"{type(frame).__name__} of {len(data)} bytes"
    return data


def decode(data: bytes) -> AnyFrame:
    """Decode a frame. Raises FrameInvalid if it is malformed or too large."""
    if len(data) > FRAME_LIMIT_BYTES:
        raise FrameInvalid(f"frame is too large: {len(data)} bytes (limit: {FRAME_LIMIT_BYTES})")
    try:
        frame: AnyFrame = _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise FrameInvalid(f"invalid frame: {error}") from error
    return frame


def requires_durability(frame: AnyFrame) -> bool:
    """Return whether the sender's state must be durable before this frame is sent."""
    match frame:
        case VoteRequest(pre=pre) | VoteResponse(pre=pre):
            return not pre
        case AppendResponse(matched=matched, reset=reset):
            return matched or reset
    return isinstance(frame, SnapshotResponse)


def validate_hello(frame: AnyFrame, cluster: str, me: int, expected: int | None) -> Hello:
    """Validate a peer's first frame and return it.

    The peer's Raft ID must be `expected` or, if that is None, any ID other than `me`.

    Raises:
        FrameInvalid: The peer is not allowed to connect.
    """
    if isinstance(frame, Refused):
        raise FrameInvalid(f"rejected by the peer: {frame.reason}")
    if not isinstance(frame, Hello):
        raise FrameInvalid(f"expected a hello, got {type(frame).__name__}")
    if frame.version < OLDEST_VERSION:
        raise FrameInvalid(str(EarlierRelease("the peer runs")))
    if frame.version > VERSION:
        raise FrameInvalid(
            f"unsupported Raft protocol version {frame.version} (expected {VERSION})"
        )
    if frame.cluster != cluster:
        raise FrameInvalid(f"belongs to cluster {frame.cluster!r}, not {cluster!r}")
    if frame.raft_id == me or expected not in (None, frame.raft_id):
        raise FrameInvalid(f"unexpected Raft ID {frame.raft_id}")
    return frame
