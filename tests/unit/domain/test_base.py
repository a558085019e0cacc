"""Tests for behavior that all domain objects share."""

from __future__ import annotations

import msgspec
import pytest

from skep.domain.base import Struct, decoder, encode, lookup, pairs, replace
from skep.domain.spec.service import Port, Resources


def test_pairs_are_sorted_and_last_value_wins() -> None:
    assert pairs([("b", "1"), ("a", "2"), ("b", "3")]) == (("a", "2"), ("b", "3"))
    assert pairs({"b": "1", "a": "2"}) == (("a", "2"), ("b", "1"))
    assert (lookup((("a", "2"),), "a"), lookup((("a", "2"),), "b")) == ("2", None)


def test_objects_are_immutable_and_hash_by_value() -> None:
    port = Port(target=80)
    with pytest.raises(AttributeError):
        port.target = 81  # type: ignore[misc]
    assert replace(port, target=81) == Port(target=81)
    assert len({Port(target=80), Port(target=80), Port(target=81)}) == 2


def test_encoding_distinguishes_zero_from_unset() -> None:
    for value in (Resources(), Resources(cpu_nano=0), Resources(cpu_nano=5)):
        assert decoder(Resources)(encode(value)) == value


def test_decoder_skips_unknown_fields_and_defaults_missing_fields() -> None:
    class Newer(Struct, frozen=True, kw_only=True):
        target: int
        color: str = ""

    class Older(Struct, frozen=True, kw_only=True):
        target: int
        published: int = 7

    assert decoder(Older)(encode(Newer(target=1, color="red"))) == Older(target=1)


@pytest.mark.parametrize(
    "data", [b"", b"\xc1", b"\x80", msgspec.msgpack.encode({"target": "eighty"})]
)
def test_malformed_data_is_rejected(data: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        decoder(Port)(data)
