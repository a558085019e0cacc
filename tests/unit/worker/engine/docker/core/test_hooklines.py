"""Tests for the size limits and file format of hook output."""

from __future__ import annotations

import pytest

from skep.worker.engine.docker.core import hooklines
from skep.worker.engine.docker.core.hooklines import BoundedOutput, decode_lines, extend


@pytest.mark.parametrize("chunk", [b"y\n" * 16_000, b"y" * 32_000], ids=["lines", "no newline"])
def test_long_output_keeps_head_and_tail(chunk: bytes) -> None:
    output = BoundedOutput()
    texts = output.feed(b"first\n")
    for _ in range(100):
        texts += output.feed(chunk)
    texts += output.feed(b"\nlast") + output.finish()
    assert (texts[0], texts[-1], texts.count(hooklines.OMISSION)) == (b"first", b"last", 1)
    assert sum(len(text) + 1 for text in texts) < 2 * hooklines.HEAD_BYTES


def test_timestamps_are_monotonic_and_corrupt_lines_are_skipped() -> None:
    content = extend(b"5 a\n\0\0\n9 incomple", [(3, b"b c"), (3, b"")])
    lines = decode_lines(content, 5)
    assert [(line.time_ns, line.text) for line in lines] == [(6, b"b c"), (7, b"")]


def test_a_full_file_drops_its_oldest_lines() -> None:
    content = b""
    for time_ns in range(1, 41):
        content = extend(content, [(time_ns, b"x" * 60_000)])
        assert len(content) <= hooklines.FILE_LIMIT_BYTES
    times = [line.time_ns for line in decode_lines(content, 0)]
    assert times == list(range(times[0], 41))
