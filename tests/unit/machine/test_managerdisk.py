"""Tests for the ownership of files that commands write for a stopped manager."""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401 - the other user may not read this Python's files
import os
import tempfile
from pathlib import Path

import pytest

from skep.machine.managerdisk import manager_disk

NOBODY = 65534


@pytest.mark.host("root")
def test_root_writes_files_as_the_owner_of_the_manager_directory() -> None:
    # Other users cannot access pytest's temporary directories.
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        os.chown(directory, NOBODY, NOBODY)
        with manager_disk(directory):
            (directory / "written").touch()
        assert os.geteuid() == 0
        owners = {(path.stat().st_uid, path.stat().st_gid) for path in directory.iterdir()}
        assert owners == {(NOBODY, NOBODY)}
