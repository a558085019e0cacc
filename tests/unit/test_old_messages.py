"""Tests that the messages and rows of each release can still be decoded.

See tests/data/README.md.
"""

from __future__ import annotations

import lzma
from pathlib import Path

import msgspec
import pytest

from skep.api import codec
from tests.support.release_samples import (
    CURRENT_MESSAGES,
    DATA,
    Samples,
    differences,
    list_kinds,
    to_plain_json,
)


@pytest.mark.slow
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
    assert CURRENT_MESSAGES.exists(), advice
    stored = msgspec.msgpack.decode(lzma.decompress(CURRENT_MESSAGES.read_bytes()), type=Samples)
    assert {kind.__name__ for kind in list_kinds()} <= set(stored), advice
