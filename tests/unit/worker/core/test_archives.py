"""Tests for detecting the end of an archive in each tar format."""

from __future__ import annotations

import subprocess
import tarfile
from pathlib import Path
from typing import Literal

import pytest

from skep.worker.core.archives import (
    BLOCK_BYTES,
    MARKER_BYTES,
    PADDING_LIMIT_BYTES,
    ArchiveChecker,
)


def check_archive(archive: bytes) -> str:
    checker = ArchiveChecker()
    checker.feed(archive)
    return checker.why_incomplete()


@pytest.mark.process
@pytest.mark.parametrize(
    "options",
    [
        "--format=gnu",
        "--format=gnu --sparse",
        "--format=posix --sparse-version=0.0",
        "--format=posix --sparse-version=0.1",
        "--format=posix --sparse-version=1.0",
    ],
)
def test_archive_is_complete_only_after_last_byte(tmp_path: Path, options: str) -> None:
    (tmp_path / ("long" * 50)).write_bytes(b"x" + bytes(4096))
    (tmp_path / "link").symlink_to("long" * 50)
    (tmp_path / "hard").hardlink_to(tmp_path / ("long" * 50))
    with (tmp_path / "sparse").open("wb") as file:
        # More regions than a GNU header and one more block can list.
        for region in range(30):
            file.seek(region * 8192)
            file.write(b"x")
    command = ("tar", "-C", str(tmp_path), "-c", "-b1", *options.split(), ".")
    archive = subprocess.run(command, capture_output=True, check=True).stdout
    checker = ArchiveChecker()
    for start in range(0, len(archive), 100):
        assert checker.why_incomplete()
        checker.feed(archive[start : start + 100])
    assert not checker.why_incomplete()


@pytest.mark.parametrize("format_", [tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
def test_size_too_large_for_octal_field_is_parsed(format_: Literal[1, 2]) -> None:
    entry, chunk = tarfile.TarInfo("large"), bytes(1 << 20)
    entry.size = 8 << 30
    checker = ArchiveChecker()
    checker.feed(entry.tobuf(format_))
    for _ in range(entry.size // len(chunk)):
        checker.feed(chunk)
        assert checker.why_incomplete() == "the archive is truncated"
    checker.feed(bytes(MARKER_BYTES))
    assert not checker.why_incomplete()


def test_zeros_in_place_of_entries_are_detected() -> None:
    entry = tarfile.TarInfo("file").tobuf()
    assert not check_archive(entry + bytes(PADDING_LIMIT_BYTES))
    assert "bytes of zeros" in check_archive(entry + bytes(2 * PADDING_LIMIT_BYTES))
    for format_ in (tarfile.GNU_FORMAT, tarfile.PAX_FORMAT):
        long_name = tarfile.TarInfo("long" * 50).tobuf(format_)[:-BLOCK_BYTES]
        assert "truncated" in check_archive(entry + long_name + bytes(MARKER_BYTES))
    assert "invalid header" in check_archive(b"not an archive" * 100)
