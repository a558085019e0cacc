"""Tests that messages from earlier releases can still be decoded.

`tests/data/messages-*` contain samples of every message. Generate the samples for a new release
with `python -m tests.unit.test_old_messages`, and regenerate them if a message changes before the
release. At release time, copy `messages-unreleased.xz` to `messages-VERSION.xz`, which must never
change afterward.
"""

from __future__ import annotations

import enum
import lzma
import typing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from skep.api import codec
from skep.api.codec import unwrap_type
from skep.api.descriptors import api_types
from skep.domain.base import Pairs, Struct, get_wire_name
from tests.support.domain import all_structs, least
from tests.unit.test_old_files import DATA, differences, plain

Samples = dict[str, list[tuple[bytes, Any]]]
"""Encoded messages of each type, with the values of all their fields, including defaults."""

PRESENT = DATA / "messages-unreleased.xz"
SIMPLE: dict[Any, Any] = {int: 1 << 40, float: 0.5, str: "é", bytes: b"\xff"}


def samples() -> Samples:
    """Return, for each type, a minimal object and enough full objects to cover every enum value."""
    return {
        get_wire_name(kind): [
            (codec.encode(sample), plain(sample))
            for sample in (least(kind), *(full(kind, variant) for variant in range(_turns(kind))))
        ]
        for kind in api_types()
        if issubclass(kind, Struct)
    }


def _turns(kind: type[Struct]) -> int:
    kinds = (unwrap_type(field.type) for field in msgspec.structs.fields(kind))
    return max(
        (len(field_type) for field_type in kinds if isinstance(field_type, enum.EnumMeta)),
        default=1,
    )


def full(kind: type[Struct], turn: int = 0, within: tuple[type, ...] = ()) -> Any:
    """Return an object in which every field has a non-default value, if its type has one.

    Recursive types are not nested.
    """

    def value(of: Any, default: Any) -> Any:
        of = unwrap_type(of)
        if of == Pairs:
            return (("key", "value"),)
        if typing.get_origin(of) is tuple:
            inner = unwrap_type(typing.get_args(of)[0])
            return () if inner in (kind, *within) else (value(inner, None),)
        if of is bool:
            return default is not True
        if isinstance(of, enum.EnumMeta):
            return list(of)[turn % len(of)]
        if of in SIMPLE:
            return SIMPLE[of]
        return None if of in (kind, *within) else full(of, within=(*within, kind))

    fields = msgspec.structs.fields(kind)
    return kind(**{field.name: value(field.type, field.default) for field in fields})


@pytest.mark.parametrize("file", sorted(DATA.glob("messages-*.xz")), ids=lambda path: path.name)
def test_old_messages_decode_unchanged(file: Path) -> None:
    kinds = {get_wire_name(kind): kind for kind in all_structs()}
    old = msgspec.msgpack.decode(lzma.decompress(file.read_bytes()), type=Samples)
    changes = [
        difference
        for name, messages in old.items()
        for data, expected in messages
        for difference in differences(expected, plain(codec.decode(kinds[name], data)), name)
    ]
    assert changes == []


def test_current_release_has_samples_of_all_messages() -> None:
    advice = "run `python -m tests.unit.test_old_messages`"
    assert PRESENT.exists(), advice
    stored = msgspec.msgpack.decode(lzma.decompress(PRESENT.read_bytes()), type=Samples)
    assert {get_wire_name(kind) for kind in api_types() if issubclass(kind, Struct)} <= set(
        stored
    ), advice


if __name__ == "__main__":
    PRESENT.write_bytes(lzma.compress(msgspec.msgpack.encode(samples())))
