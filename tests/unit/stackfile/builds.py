"""Loads stack files that contain `build:`."""

from __future__ import annotations

import pytest

from skep.stackfile import ParsedStack, ReadOptions, StackFileError, read
from tests.unit.stackfile.files import REFERENCED_FILES, texts

ENVIRON = {"RELEASE": "7", "TOKEN": "honey"}


def load(*files: str, name: str = "shop", engine: str = "process") -> ParsedStack:
    options = ReadOptions(
        ENVIRON,
        name=name,
        directory="/srv",
        open=REFERENCED_FILES.__getitem__,
        default_engine=engine,
        can_build=True,
    )
    return read(texts(*files), options)


def load_error(text: str, name: str = "shop") -> str:
    with pytest.raises(StackFileError) as caught:
        load(text, name=name)
    assert not caught.value.additional_errors
    return str(caught.value)
