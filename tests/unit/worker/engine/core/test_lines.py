"""Tests for splitting bytes into lines."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from skep.worker.engine.core.lines import (
    PIECE_BYTES,
    Line,
    LineSplitter,
    format_position,
    parse_position,
)


@given(
    st.lists(st.sampled_from((b"a", b"bc\n", b"\n", b"", b"d\ne")), max_size=30), st.integers(0, 9)
)
def test_lines_do_not_depend_on_how_bytes_arrive(parts: list[bytes], at: int) -> None:
    data = b"".join(parts)
    splitter = LineSplitter(at)
    lines: list[Line] = []
    for part in parts:
        lines += splitter.feed(splitter.offset, part)
    lines += splitter.flush()
    assert lines == LineSplitter(at).feed(at, data) + (
        [Line(at + len(data), data.rpartition(b"\n")[2])]
        if not data.endswith(b"\n") and data
        else []
    )
    ending = b"\n" if data.endswith(b"\n") else b""
    assert b"\n".join(line.text for line in lines) + ending == data


def test_only_lines_over_limit_are_split_into_chunks() -> None:
    fits = b"x" * PIECE_BYTES + b"\n"
    assert [len(line.text) for line in LineSplitter(0).feed(0, fits)] == [PIECE_BYTES]
    splitter = LineSplitter(0)
    long = b"x" * (2 * PIECE_BYTES + 10)
    assert [line.end for line in splitter.feed(0, long)] == [PIECE_BYTES, 2 * PIECE_BYTES]
    assert splitter.feed(len(long), b"y\n") == [Line(len(long) + 2, b"x" * 10 + b"y")]


def test_an_incomplete_line_ends_where_bytes_are_lost() -> None:
    splitter = LineSplitter(0)
    assert splitter.feed(0, b"abc") == []
    assert splitter.feed(10, b"de\nf") == [Line(3, b"abc"), Line(13, b"de")]
    assert splitter.flush() == [Line(14, b"f")]


def test_position_round_trip() -> None:
    assert parse_position(format_position((0, 17))) == (0, 17)
    for text in ("", "1", ".", "1.", "-1.2", "1.2.3", "a.b", "9" * 30 + "." + "9" * 30):
        assert parse_position(text) is None
