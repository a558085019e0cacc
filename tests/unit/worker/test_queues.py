"""Tests of parsing a queue length."""

from __future__ import annotations

import pytest

from skep.errors import Rejected
from skep.worker.core.queues import parse_length


def test_valid_lengths() -> None:
    assert [parse_length(text, "") for text in (b"0", b" 12\r\n", b"0.2", b"1e3")] == [
        0,
        12,
        1,
        1000,
    ]
    assert parse_length(b'{"queues": [{"messages": 7}]}', "queues.0.messages") == 7
    assert parse_length(b'{"value": "7"}', "value") == 7


@pytest.mark.parametrize(
    "output", [b"", b"-1", b"nan", b"1e99", b"1\n2", b"NOAUTH", b"\xff", b"{}"]
)
def test_other_output_is_not_an_empty_queue(output: bytes) -> None:
    with pytest.raises(Rejected, match="expected a non-negative number"):
        parse_length(output, "")


@pytest.mark.parametrize("output", [b"", b"{}", b"[]", b"3", b'{"n": null}', b'{"n": false}'])
def test_missing_field_is_not_an_empty_queue(output: bytes) -> None:
    with pytest.raises(Rejected):
        parse_length(output, "n")
