"""Frames round-trip through the codec, and invalid input is rejected."""

from __future__ import annotations

import pickle

import msgspec
import pytest

from skep.manager.database.raft.core import codec

FRAMES: tuple[codec.AnyFrame, ...] = (
    codec.Hello(1, "c", 2**62),
    codec.Refused("why"),
    codec.Ping(),
    codec.Append(3, 2, 1, 0, (codec.Entry(1, b"x"), codec.Entry(3, b""))),
    codec.Heartbeat(3),
    codec.AppendResponse(3, 9, matched=True, reset=False),
    codec.VoteRequest(3, 2, 1, pre=True),
    codec.VoteResponse(3, pre=False),
    codec.HigherTerm(4),
    codec.TimeoutNow(4),
    codec.ReadProbe(4, 1),
    codec.ReadResponse(4, 1),
    codec.SnapshotChunk(4, 9, 3, 5, 0, b"hello"),
    codec.SnapshotResponse(4, 9, installed=True),
)


@pytest.mark.parametrize("frame", FRAMES, ids=lambda frame: type(frame).__name__)
def test_every_frame_round_trips(frame: codec.AnyFrame) -> None:
    assert codec.decode(codec.encode(frame)) == frame


@pytest.mark.slow
@pytest.mark.parametrize("frame", FRAMES, ids=lambda frame: type(frame).__name__)
def test_every_truncated_frame_is_rejected(frame: codec.AnyFrame) -> None:
    data = codec.encode(frame)
    for size in range(len(data)):
        with pytest.raises(codec.FrameInvalid):
            codec.decode(data[:size])


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"\x91" * 5_000,
        pickle.dumps({"kind": "ping"}),
        msgspec.msgpack.encode({"kind": "no such"}),
        msgspec.msgpack.encode({"kind": "heartbeat", "term": -1}),
        msgspec.msgpack.encode({"kind": "heartbeat", "term": 2**63}),
        msgspec.msgpack.encode({"kind": "heartbeat", "term": "1"}),
        msgspec.msgpack.encode({"kind": "heartbeat"}),
        codec.encode(codec.Ping()) + b"x",
    ],
    ids=range(10),
)
def test_invalid_frame_is_rejected(data: bytes) -> None:
    with pytest.raises(codec.FrameInvalid):
        codec.decode(data)


def test_a_newer_peer_may_add_fields() -> None:
    data = msgspec.msgpack.encode({"kind": "heartbeat", "term": 3, "mood": "good"})
    assert codec.decode(data) == codec.Heartbeat(3)


def test_sizes_are_bounded() -> None:
    with pytest.raises(codec.FrameInvalid, match="frame is too large"):
        codec.decode(bytes(codec.FRAME_LIMIT_BYTES + 1))
    entries = [{"term": 1, "command": b""}] * (codec.ENTRIES_LIMIT + 1)
    with pytest.raises(codec.FrameInvalid):
        codec.decode(
            msgspec.msgpack.encode(
                {
                    "kind": "append",
                    "term": 1,
                    "commit": 1,
                    "prev_index": 1,
                    "prev_term": 1,
                    "entries": entries,
                }
            )
        )


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (codec.Hello(codec.VERSION, "other", 7), "belongs to cluster 'other'"),
        (codec.Hello(codec.VERSION, "c", 8), "unexpected Raft ID 8"),
        (codec.Hello(codec.VERSION, "c", 1), "unexpected Raft ID 1"),
        (codec.Hello(codec.VERSION + 1, "c", 7), "protocol version 4"),
        (codec.Hello(1, "c", 7), "a Skep release before 0.4.0"),
        (codec.Ping(), "expected a hello"),
        (codec.Refused("go away"), "go away"),
    ],
)
def test_invalid_hello_is_rejected_with_reason(frame: codec.AnyFrame, reason: str) -> None:
    with pytest.raises(codec.FrameInvalid, match=reason):
        codec.validate_hello(frame, "c", me=1, expected=7)


def test_a_valid_hello_is_accepted() -> None:
    hello = codec.Hello(codec.VERSION, "c", 7)
    assert codec.validate_hello(hello, "c", me=1, expected=7) == hello
    assert codec.validate_hello(hello, "c", me=1, expected=None) == hello


@pytest.mark.parametrize(
    ("frame", "expected"),
    [
        (codec.VoteRequest(1, 2, 1, pre=False), True),
        (codec.VoteRequest(1, 2, 1, pre=True), False),
        (codec.VoteResponse(1, pre=False), True),
        (codec.VoteResponse(1, pre=True), False),
        (codec.AppendResponse(1, 3, matched=True, reset=False), True),
        (codec.AppendResponse(1, 3, matched=False, reset=True), True),
        (codec.AppendResponse(1, 0, matched=False, reset=False), False),
        (codec.SnapshotResponse(1, 3, installed=True), True),
        (codec.Append(1, 1, 1, 1, ()), False),
        (codec.Heartbeat(1), False),
    ],
)
def test_which_frames_require_durability(frame: codec.AnyFrame, expected: bool) -> None:
    assert codec.requires_durability(frame) is expected
