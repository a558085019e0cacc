"""Messages of earlier releases can still be read: `tests/data/messages-*` have samples of all. Make
those of a new release by

    python -m tests.unit.test_old_messages

and again if a message changes before the release is out. At the release, copy
`messages-unreleased.xz` to `messages-VERSION.xz`, which then never changes.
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
"""For each type some messages, and what they say: the values of all fields, defaults included."""

PRESENT = DATA / "messages-unreleased.xz"
SIMPLE: dict[Any, Any] = {int: 1 << 40, float: 0.5, str: "é", bytes: b"\xff"}


def samples() -> Samples:
    """Of each type, an object with nothing but what it must have, and enough of those that have
    everything for each value of its enums."""
    return {
        get_wire_name(kind): [
            (codec.encode(each), plain(each))
            for each in (least(kind), *(full(kind, turn) for turn in range(_turns(kind))))
        ]
        for kind in api_types()
        if issubclass(kind, Struct)
    }


def _turns(kind: type[Struct]) -> int:
    kinds = (unwrap_type(field.type) for field in msgspec.structs.fields(kind))
    return max((len(of) for of in kinds if isinstance(of, enum.EnumMeta)), default=1)


def full(kind: type[Struct], turn: int = 0, within: tuple[type, ...] = ()) -> Any:
    """An object with a value in each field, which isn't the default unless the type has only that.
    Types that contain their own kind end there."""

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
def test_every_message_is_read_as_it_was_meant(file: Path) -> None:
    kinds = {get_wire_name(kind): kind for kind in all_structs()}
    old = msgspec.msgpack.decode(lzma.decompress(file.read_bytes()), type=Samples)
    found = [
        difference
        for name, messages in old.items()
        for data, meant in messages
        for difference in differences(meant, plain(codec.decode(kinds[name], data)), name)
    ]
    assert found == []


def test_this_release_has_samples_of_all_its_messages() -> None:
    advice = "run `python -m tests.unit.test_old_messages`"
    assert PRESENT.exists(), advice
    kept = msgspec.msgpack.decode(lzma.decompress(PRESENT.read_bytes()), type=Samples)
    assert {get_wire_name(kind) for kind in api_types() if issubclass(kind, Struct)} <= set(kept), (
        advice
    )


if __name__ == "__main__":
    PRESENT.write_bytes(lzma.compress(msgspec.msgpack.encode(samples())))
