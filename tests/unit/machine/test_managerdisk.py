"""Whose the files are that commands write for a stopped manager."""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401 - the other user may not read this Python's files
import os
import tempfile
from pathlib import Path

import pytest

from skep.machine.managerdisk import manager_disk

NOBODY = 65534


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as others")
def test_root_leaves_a_manager_s_folder_to_its_user() -> None:
    # pytest's own folders are closed to others.
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        os.chown(folder, NOBODY, NOBODY)
        with manager_disk(folder):
            (folder / "written").touch()
        assert os.geteuid() == 0
        found = {(each.stat().st_uid, each.stat().st_gid) for each in folder.iterdir()}
        assert found == {(NOBODY, NOBODY)}
