"""Tests that the files of each release can still be read. See tests/data/README.md."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.release_samples import (
    CURRENT_FILES,
    DATA,
    differences,
    read_archive,
    unpack,
)


@pytest.mark.slow
@pytest.mark.parametrize(
    "archive", sorted(DATA.glob("release-*.tar.xz")), ids=lambda path: path.name
)
def test_old_objects_decode_unchanged(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    written = json.loads((tmp_path / "objects.json").read_text())
    assert all(written["database"][table] for table in ("service", "task", "secret", "user"))
    assert differences(written, read_archive(tmp_path)) == []


def test_current_release_has_an_archive() -> None:
    assert CURRENT_FILES.exists(), "run `make samples`"
