"""Tests for kernel files that are kept open between reads."""

from __future__ import annotations

import contextlib
import os
import resource
from pathlib import Path

import pytest

from skep.worker.engine.adapters.kernelfiles import OpenFileCache


def open_files_in(directory: Path) -> list[str]:
    paths = []
    for fd in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            paths.append(Path(os.readlink(fd)))
    return sorted(path.name for path in paths if path.parent == directory)


def test_file_stays_open_while_read_every_round(tmp_path: Path) -> None:
    files = OpenFileCache()
    for name in "ab":
        (tmp_path / name).write_text("1")
        assert files.read(str(tmp_path / name)) == "1"
    files.close_unread()
    (tmp_path / "a").write_text("22")
    assert [files.read(str(tmp_path / name)) for name in "aac"] == ["22", "22", None]
    assert open_files_in(tmp_path) == ["a", "b"]
    files.close_unread()
    assert open_files_in(tmp_path) == ["a"]
    files.close_unread()
    assert open_files_in(tmp_path) == []


def test_unreadable_file_is_closed(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    assert OpenFileCache().read(str(tmp_path / "folder")) is None
    assert open_files_in(tmp_path) == []


def test_open_files_are_limited_to_fraction_of_descriptor_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (8, 8))
    files = OpenFileCache()
    for name in "abc":
        (tmp_path / name).write_text(name * 20_000)
        assert files.read(str(tmp_path / name)) == name * 20_000
    assert open_files_in(tmp_path) == ["a", "b"]
    files.close_unread()
    files.close_unread()
