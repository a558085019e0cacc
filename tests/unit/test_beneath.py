"""Tests for walking directories that tasks modify concurrently."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from skep.runtime.beneath import walk_beneath


@pytest.mark.parametrize("replacement", ["link", "fifo"])
def test_a_replaced_directory_is_not_entered(tmp_path: Path, replacement: str) -> None:
    volume, outside = tmp_path / "volume", tmp_path / "outside"
    for directory in (volume / "swapped", volume / "kept/inner", volume / "skip", outside / "mark"):
        directory.mkdir(parents=True)
    names = []
    for entry in walk_beneath(volume, lambda path: path in ("skip", "inner")):
        names.append(entry.name)
        if entry.name == "swapped":
            (volume / "swapped").rmdir()
            if replacement == "link":
                (volume / "swapped").symlink_to(outside)
            else:
                os.mkfifo(volume / "swapped")
    assert sorted(names) == ["inner", "kept", "swapped"]
