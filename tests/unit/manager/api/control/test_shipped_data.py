"""Deploys and rollbacks of writable mounts that must not lose data, or ignore a difference."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from skep.errors import CallError
from tests.unit.manager.api.control.shipping import Site, read_files, write_files
from tests.unit.manager.api.control.test_shipped_files import FIRST, deploy_directory


def test_data_that_a_developer_has_copied_remains_data(tmp_path: Path) -> None:
    site = deploy_directory(tmp_path, is_in_git=False)
    data, first, written = site.data("conf"), site.stack().spec, {"a": "app", "upload": "app"}
    write_files(data, written)
    site.edit({f"conf/{name}": text for name, text in written.items()})
    site.deploy(start=False)
    site.start()
    site.edit({"conf/upload": "developer"})
    with pytest.raises(CallError, match=r"\./conf/upload changed both"):
        site.deploy()
    with pytest.raises(CallError, match=r"\./conf/a, \./conf/upload changed both"):
        site.roll_back(first)
    site.fail("web")
    site.start()
    assert read_files(data) == FIRST | written
