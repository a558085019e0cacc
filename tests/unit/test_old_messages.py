"""Tests that the messages and rows of each release can still be decoded.

See tests/data/README.md.
"""

from __future__ import annotations

import enum
import lzma
import typing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from skep import __version__
from skep.api import codec
from skep.api.codec import unwrap_type
from skep.api.descriptors import api_types
from skep.domain.base import Pairs, Struct
from skep.manager.database.store.core.tables import TABLES
from tests.support.domain import minimal_instance
from tests.unit.test_old_files import DATA, differences, to_plain_json

Samples = dict[str, list[tuple[bytes, Any]]]
"""Encoded messages of each type, with the values of all their fields, including defaults."""

CURRENT = DATA / f"messages-{__version__}.xz"
SIMPLE: dict[Any, Any] = {int: 1 << 40, float: 0.5, str: "é", bytes: b"\xff"}


def list_kinds() -> list[type[Struct]]:
    """Return the types of all messages and rows."""
    kinds = dict.fromkeys((*api_types(), *TABLES.values()))
    return [kind for kind in kinds if issubclass(kind, Struct)]


def samples() -> Samples:
    """Return, for each type, a minimal object and enough full objects to cover every enum value."""
    return {
        kind.__name__: [
            (codec.encode(sample), to_plain_json(sample))
            for sample in (
                minimal_instance(kind),
                *(full(kind, variant) for variant in range(_variant_count(kind))),
            )
        ]
        for kind in list_kinds()
    }


def _variant_count(kind: type[Struct]) -> int:
    kinds = (unwrap_type(field.type) for field in msgspec.structs.fields(kind))
    return max(
        (len(field_type) for field_type in kinds if isinstance(field_type, enum.EnumMeta)),
        default=1,
    )


def full(kind: type[Struct], variant: int = 0, parents: tuple[type, ...] = ()) -> Any:
    """Return an object in which every field has a non-default value, if its type has one.

    Recursive types are not nested.
    """

    def value(field_type: Any, default: Any) -> Any:
        field_type = unwrap_type(field_type)
        if field_type == Pairs:
            return (("key", "value"),)
        if typing.get_origin(field_type) is tuple:
            inner = unwrap_type(typing.get_args(field_type)[0])
            return () if inner in (kind, *parents) else (value(inner, None),)
        if field_type is bool:
            return default is not True
        if isinstance(field_type, enum.EnumMeta):
            return list(field_type)[variant % len(field_type)]
        if field_type in SIMPLE:
            return SIMPLE[field_type]
        return (
            None if field_type in (kind, *parents) else full(field_type, parents=(*parents, kind))
        )

    fields = msgspec.structs.fields(kind)
    return kind(**{field.name: value(field.type, field.default) for field in fields})


@pytest.mark.parametrize("file", sorted(DATA.glob("messages-*.xz")), ids=lambda path: path.name)
def test_old_messages_decode_unchanged(file: Path) -> None:
    kinds = {kind.__name__: kind for kind in list_kinds()}
    old = msgspec.msgpack.decode(lzma.decompress(file.read_bytes()), type=Samples)
    changes = [
        difference
        for name, messages in old.items()
        for data, expected in messages
        for difference in differences(
            expected, to_plain_json(codec.decode(kinds[name], data)), name
        )
    ]
    assert changes == []


def test_current_release_has_samples_of_all_messages() -> None:
    advice = "run `make samples`"
    assert CURRENT.exists(), advice
    stored = msgspec.msgpack.decode(lzma.decompress(CURRENT.read_bytes()), type=Samples)
    assert {kind.__name__ for kind in list_kinds()} <= set(stored), advice


def write_samples() -> None:
    """Write the samples of the current version."""
    CURRENT.write_bytes(lzma.compress(msgspec.msgpack.encode(samples())))
