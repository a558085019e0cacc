"""Tests for extracting archives that a task controls."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path

import pytest

from skep.client import FailedPrecondition
from skep.client.adapters.archives import extract_archive

ROOT = ("data", tarfile.DIRTYPE, "")


@pytest.mark.parametrize(
    "entries",
    [
        [ROOT, ("data/../secret", tarfile.REGTYPE, "")],
        [ROOT, ("secret", tarfile.REGTYPE, "")],
        [ROOT, ("data/up", tarfile.SYMTYPE, ".."), ("data/up/secret", tarfile.REGTYPE, "")],
        [ROOT, ("data/link", tarfile.LNKTYPE, "secret")],
        [("data", tarfile.SYMTYPE, "secret")],
    ],
)
def test_entries_outside_the_destination_are_rejected(
    tmp_path: Path, entries: list[tuple[str, bytes, str]]
) -> None:
    (tmp_path / "secret").write_text("original")
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, kind, link in entries:
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = kind, link
            tar.addfile(entry)
    archive.seek(0)
    with pytest.raises((FailedPrecondition, OSError)):
        extract_archive(archive, str(tmp_path), "data", keep_owners=False)
    assert (tmp_path / "secret").read_text() == "original"
