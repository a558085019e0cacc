"""Tests for splitting a log stream into frames and lines, from any position."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import SECOND_NS
from skep.domain.messages.logs import LogStream
from skep.errors import Fatal
from skep.worker.engine.core.lines import PIECE_BYTES
from skep.worker.engine.docker.core.frames import (
    SPLIT_BYTES,
    FrameDecoder,
    Message,
    TerminalDecoder,
)
from skep.worker.engine.docker.core.loglines import REORDER_WINDOW_NS, LineAssembler, LogPosition
from skep.worker.engine.docker.core.state import parse_time_ns

PART = "x" * SPLIT_BYTES
OUT, ERR = LogStream.STDOUT, LogStream.STDERR
# 2026-01-01T00:00:00Z
EPOCH_NS = 1_767_225_600 * SECOND_NS


def stamp(ns: int) -> bytes:
    seconds, rest = divmod(ns, SECOND_NS)
    assert seconds < 60
    return f"2026-01-01T00:00:{seconds:02}.{rest:09}Z ".encode()


def log_message(ns: int, text: str, stream: LogStream = OUT) -> Message:
    return stream, stamp(ns) + text.encode()


def frame(message: Message) -> bytes:
    stream, data = message
    number = 1 if stream is OUT else 2
    return bytes([number, 0, 0, 0]) + len(data).to_bytes(4) + data


# --------------------------------------------------------------------------------------- frames


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.sampled_from([OUT, ERR]), st.binary(max_size=40)), max_size=8),
    st.lists(st.integers(1, 30), max_size=30),
)
def test_frames_are_parsed_regardless_of_chunking(messages: list[Message], cuts: list[int]) -> None:
    data = b"".join(map(frame, messages))
    frames = FrameDecoder()
    parsed: list[Message] = []
    for cut in cuts:
        parsed += frames.feed(data[:cut])
        data = data[cut:]
    assert parsed + frames.feed(data) == messages


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\n", b"\x01\0\0\0\xff\xff\xff\xff"])
def test_invalid_stream_is_rejected(data: bytes) -> None:
    with pytest.raises(Fatal):
        FrameDecoder().feed(data)


def test_engine_error_frames_are_skipped() -> None:
    assert FrameDecoder().feed(b"\x03\0\0\0\0\0\0\x01x" + frame((ERR, b"y\n"))) == [(ERR, b"y\n")]


@given(st.lists(st.integers(1, 20_000), max_size=20))
def test_tty_messages_are_delimited_by_newlines_and_timestamps(cuts: list[int]) -> None:
    messages = [
        stamp(1) + b"short\r\n",
        stamp(2) + b"\r\n",
        # A line of 33,000 characters, as split by the log driver.
        stamp(3) + PART.encode(),
        stamp(3) + PART.encode(),
        stamp(4) + b"rest\r\n",
        # A driver that omits the last newline.
        stamp(5) + PART.encode(),
        stamp(5) + b"rest\r",
        stamp(6) + b"2026-01-01T00:00:00Z is a time\r\n",
        stamp(7) + b"last",
    ]
    data = b"".join(messages)
    frames = TerminalDecoder()
    parsed: list[Message] = []
    for cut in cuts:
        parsed += frames.feed(data[:cut])
        data = data[cut:]
    parsed += frames.feed(data) + frames.flush()
    plain = [message.rstrip(b"\r\n") for message in messages]
    assert parsed == [
        (OUT, message if message.endswith(b"xxx") else message + b"\n") for message in plain
    ]


# ---------------------------------------------------------------------------------------- lines


def lines_after(mark: LogPosition, *messages: Message, is_final: bool = True) -> list[str]:
    lines = LineAssembler(mark)
    lines.restart()
    for message in messages:
        lines.feed(message)
    lines.finish(is_final=is_final)
    return texts(lines)


def texts(lines: LineAssembler) -> list[str]:
    result = []
    while lines.ready:
        result.append(lines.pop().text.decode())
    return result


def test_lines_have_their_times_and_streams() -> None:
    lines = LineAssembler(LogPosition())
    lines.feed(log_message(5, "one\n"))
    lines.feed(log_message(7, "two\n", ERR))
    parsed = [lines.pop(), lines.pop()]
    assert [(line.time_ns - EPOCH_NS, line.stream, line.text) for line in parsed] == [
        (5, OUT, b"one"),
        (7, ERR, b"two"),
    ]
    assert lines.mark == LogPosition(EPOCH_NS + 7, 1)


def test_the_parts_of_a_split_line_are_joined() -> None:
    messages = [
        log_message(1, PART),
        log_message(2, "X\n", ERR),
        log_message(3, PART),
        log_message(4, "c\n"),
    ]
    assert lines_after(LogPosition(), *messages) == ["X", f"{PART}{PART}c"]
    # A driver that omits the newline of split lines.
    messages = [log_message(1, PART), log_message(1, "c"), log_message(2, "d\n")]
    assert lines_after(LogPosition(), *messages) == [f"{PART}c", "d"]


def test_short_chunks_are_joined_when_line_ends_are_marked() -> None:
    lines = LineAssembler(LogPosition(), ends_are_marked=True)
    for text in ("12", "345\n", "6", "\n", "7"):
        lines.feed(log_message(1, text))
    assert texts(lines) == ["12345", "6"]
    lines.finish(is_final=True)
    assert texts(lines) == ["7"]


def test_partial_line_is_flushed_only_at_final_end() -> None:
    assert lines_after(LogPosition(), log_message(1, PART)) == [PART]
    assert lines_after(LogPosition(), log_message(1, PART), is_final=False) == []


def test_unterminated_line_is_split_into_chunks() -> None:
    lines = LineAssembler(LogPosition())
    for number in range(9):
        lines.feed(log_message(number, PART))
    assert [len(text) for text in texts(lines)] == [PIECE_BYTES, PIECE_BYTES]
    lines.feed(log_message(10, "end\n"))
    assert texts(lines) == [f"{PART}end"]
    # A driver that doesn't split lines.
    huge = "y" * (2 * PIECE_BYTES + 5)
    assert [len(text) for text in lines_after(LogPosition(), log_message(1, huge + "\n"))] == [
        PIECE_BYTES,
        PIECE_BYTES,
        5,
    ]


# Messages are timestamped before they are queued, so 40 precedes 30 and two share a timestamp.
STORED = [
    log_message(10, "a\n"),
    log_message(20, "b\n"),
    log_message(20, "c\n", ERR),
    log_message(40, "d\n"),
    log_message(30, "e\n", ERR),
    log_message(50, "f\n"),
    log_message(2 * REORDER_WINDOW_NS, "g\n"),
    log_message(2 * REORDER_WINDOW_NS + 1, "h\n"),
]


@pytest.mark.parametrize("read", range(len(STORED) + 1))
def test_a_reader_resumes_exactly_at_a_position(read: int) -> None:
    first = LineAssembler(LogPosition())
    for message in STORED:
        first.feed(message)
    before = [first.pop().text for _ in range(read)]
    # The engine sends messages starting at this time.
    since = first.mark.since_ns
    sent = [
        stored for stored in STORED if (parse_time_ns(stored[1].split()[0].decode()) or 0) >= since
    ]
    after = lines_after(first.mark, *sent)
    assert [text.decode() for text in before] + after == list("abcdefgh")


def test_all_newer_messages_are_returned_if_marked_message_was_rotated() -> None:
    mark = LogPosition(EPOCH_NS + 20, 2)
    assert lines_after(
        mark, log_message(15, "old\n"), log_message(30, "e\n"), log_message(50, "f\n")
    ) == ["e", "f"]
    # In a followed stream, the lines are released once no earlier message can arrive.
    lines = LineAssembler(mark)
    lines.restart()
    lines.feed(log_message(30, "e\n"))
    assert not lines.ready
    lines.feed(log_message(30 + REORDER_WINDOW_NS, "f\n"))
    assert texts(lines) == ["e", "f"]


def test_mark_without_count_includes_all_messages_at_its_timestamp() -> None:
    assert lines_after(LogPosition(EPOCH_NS + 20), *STORED[:4]) == ["b", "c", "d"]


def test_stream_may_start_among_messages_with_same_timestamp() -> None:
    """A `tail` query may start in the middle of messages that share a timestamp."""
    messages = [log_message(5, f"{n}\n") for n in range(1, 6)] + [log_message(6, "later\n")]
    lines = LineAssembler(LogPosition())
    lines.restart()
    for message in messages[3:]:
        lines.feed(message)
    lines.set_start(LogPosition(EPOCH_NS + 5, 3))
    assert lines_after(lines.mark, *messages) == ["4", "5", "later"]
    assert lines.pop().text == b"4"
    assert lines_after(lines.mark, *messages) == ["5", "later"]
    assert texts(lines) == ["5", "later"]
    assert lines_after(lines.mark, *messages) == []


def test_reopened_stream_neither_repeats_nor_loses_lines() -> None:
    messages = [
        log_message(1, PART),
        log_message(2, "one\n", ERR),
        log_message(3, "half\n"),
        log_message(4, "two\n", ERR),
    ]
    lines = LineAssembler(LogPosition())
    for message in messages[:2]:
        lines.feed(message)
    assert lines.pop().text == b"one"
    lines.finish(is_final=False)
    lines.restart()
    for message in messages:
        lines.feed(message)
    # The first part came before the mark and is buffered until the second arrives.
    assert texts(lines) == [f"{PART}half", "two"]


@given(st.binary(max_size=60))
def test_any_input_is_split_into_lines(data: bytes) -> None:
    lines = LineAssembler(LogPosition())
    lines.feed((OUT, data))
    lines.finish(is_final=True)
    while lines.ready:
        lines.pop()
