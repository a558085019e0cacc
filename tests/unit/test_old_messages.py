"""Tests that every release's rows, and the previous release's messages, can still be decoded.

See tests/data/README.md.
"""

from __future__ import annotations

import lzma
from pathlib import Path
from typing import Any

import msgspec
import pytest

from skep.api import codec
from skep.api.descriptors import list_reachable
from skep.domain.base import Struct
from skep.errors import Rejected
from skep.manager.database.store.core.tables import TABLES
from tests.support import baseline
from tests.support.release_samples import (
    CHANGED,
    CURRENT_MESSAGES,
    DATA,
    GONE,
    Samples,
    differences,
    list_kinds,
)


def read_samples(file: Path) -> Samples:
    return msgspec.msgpack.decode(lzma.decompress(file.read_bytes()), type=Samples)


def compare_row(kind: type[Struct], data: bytes, expected: Any) -> list[str]:
    """Return the values of a sample that are lost. Raises Rejected if it is unreadable."""
    return differences(expected, codec.decode(kind, data))


def compare_messages(kind: type[Struct], messages: list[tuple[bytes, Any]]) -> list[str]:
    """Return why a release with these samples could not exchange a type with the current code.

    Optional fields and enum values may have been removed.
    """
    # The first sample has only the required fields, and fields with defaults may not be sent.
    sent = {field.name for field in msgspec.structs.fields(kind) if field.required}
    problems = [
        f"{path}: the previous release requires it"
        for name in msgspec.msgpack.decode(messages[0][0])
        if name not in sent and (path := f"{kind.__name__}.{name}") not in CHANGED
    ]
    for data, expected in messages:
        try:
            problems += [text for text in compare_row(kind, data, expected) if GONE not in text]
        except Rejected as error:
            if "Invalid enum value" not in str(error):
                problems.append(f"{kind.__name__}: {error}")
    return problems


@pytest.mark.parametrize("file", sorted(DATA.glob("messages-*.xz")), ids=lambda path: path.name)
@pytest.mark.slow
def test_rows_of_every_release_decode_unchanged(file: Path) -> None:
    old = read_samples(file)
    assert {
        problem
        for kind in list_reachable(TABLES.values())
        if issubclass(kind, Struct)
        for data, expected in old.get(kind.__name__, ())
        for problem in compare_row(kind, data, expected)
    } == set()


@pytest.mark.slow
def test_messages_can_be_exchanged_with_the_previous_release() -> None:
    old = read_samples(DATA / f"messages-{baseline.get_previous()}.xz")
    kinds = (kind for kind in list_kinds() if kind.__name__ in old)
    assert {text for kind in kinds for text in compare_messages(kind, old[kind.__name__])} == set()


@pytest.mark.parametrize(
    ("fields", "is_readable", "is_exchangeable"),
    [
        ([("id", str), ("size", int, 0), ("new", int, 0)], True, True),
        ([("id", str)], False, True),
        ([("id", str), ("size", int, 1)], False, False),
        ([("id", str, ""), ("size", int, 0)], True, False),
    ],
    ids=["added", "removed", "new default", "no longer required"],
)
def test_changes_are_judged(fields: Any, is_readable: bool, is_exchangeable: bool) -> None:
    kind: Any = msgspec.defstruct("Row", fields, bases=(Struct,))
    sample = (msgspec.msgpack.encode({"id": "a"}), {"id": "a", "size": 0})
    assert (not compare_row(kind, *sample)) == is_readable
    assert (not compare_messages(kind, [sample])) == is_exchangeable


@pytest.mark.slow
def test_current_release_has_samples_of_all_messages() -> None:
    advice = "run `make samples`"
    assert CURRENT_MESSAGES.exists(), advice
    assert {kind.__name__ for kind in list_kinds()} <= set(read_samples(CURRENT_MESSAGES)), advice
