"""Staging on a real ext4 file system that is nearly full. Requires root."""

from __future__ import annotations

import contextlib
import io
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from skep.domain.messages.backups import BackupAction
from skep.errors import Rejected
from skep.runtime.space import NoSpace, read_disk
from skep.worker.storage.core.driver import MountSource
from skep.worker.volumes.adapters.backups import helper
from skep.worker.volumes.adapters.backups.helper import HelperRequest
from skep.worker.volumes.core.jobs import Location, Stage
from tests.backups.node import mounted
from tests.unit.worker.volume_jobs import backup_job

MIB = 1 << 20
OLD_BYTES = 100 * MIB


@pytest.fixture(params=["89-directory", "99-directory", "99-mount-point"])
def volume(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """A volume with the file "old", on a disk of 2 GiB that is 89% or 99% full."""
    percent, kind = request.param.split("-", 1)
    subprocess.run(("mkfs.ext4", "-qm0", image := tmp_path / "image", "2G"), check=True)
    with contextlib.ExitStack() as stack:
        stack.callback(image.unlink)
        disk = stack.enter_context(mounted(tmp_path / "disk", str(image)))
        (volume := disk / "data").mkdir()
        allocate(volume / "old", OLD_BYTES)
        usage = read_disk(disk)
        allocate(disk / "other", usage.size_bytes * int(percent) // 100 - usage.used_bytes)
        if kind == "mount-point":
            stack.enter_context(mounted(volume, "--bind", str(volume)))
        yield volume


def allocate(path: Path, size_bytes: int) -> None:
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, size_bytes)


def restore(volume: Path, *, no_retain: bool = False, fails: bool = False, **fields: Any) -> None:
    """Import six bytes, in the leader's steps. `size_bytes` is the size that is announced."""
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as tar:
        (entry := tarfile.TarInfo("new")).size = 6
        tar.addfile(entry, io.BytesIO(b"orders"))
    location = Location(
        source=MountSource(str(volume)),
        shared_directory="",
        state_directory="",
        reservations_directory="",
    )

    def build(kind: BackupAction) -> tuple[HelperRequest, Stage]:
        job = backup_job(kind, **fields)
        assert isinstance(job.action, Stage)
        return HelperRequest(job=job, location=location, environment={}), job.action

    with contextlib.ExitStack() as stack:
        request, check = build(BackupAction.CHECK_SPACE)
        workspace = helper.open_workspace(stack, request)
        if no_retain:
            fields["discard_previous"] = helper.must_discard(request, check, workspace)
        data = archive.getvalue()[: 515 if fails else None]
        chunks = [data[:100], data[100:600], data[600:]]
        helper.stage(*build(BackupAction.STAGE_ARCHIVE), workspace, chunks)
        workspace.swap("op")
        workspace.commit("op", retain=not no_retain)


def test_data_that_fits_deletes_nothing_first(volume: Path) -> None:
    for size_bytes in (0, MIB):
        with pytest.raises(Rejected):
            restore(volume, no_retain=True, fails=True, size_bytes=size_bytes)
        assert os.listdir(volume) == ["old"]
    with pytest.raises(Rejected):
        restore(volume, discard_previous=True, fails=True, size_bytes=MIB)
    assert os.listdir(volume) == ["old"]
    restore(volume, size_bytes=MIB)
    assert (volume / "new").read_text() == "orders"
    assert list(volume.parent.rglob("old/old"))


def test_no_retain_is_suggested_and_deletes_only_if_that_helps(volume: Path) -> None:
    free_bytes = shutil.disk_usage(volume).free
    for flags in ({}, {"no_retain": True}, {"discard_previous": True}):
        with pytest.raises(NoSpace, match=r"free some space$"):
            restore(volume, size_bytes=free_bytes + OLD_BYTES, **flags)
    with pytest.raises(NoSpace, match=r"free some space$"):
        restore(volume, size_bytes=free_bytes, can_discard=False)
    with pytest.raises(NoSpace, match=r"--node$"):
        restore(volume.with_name("copy"), size_bytes=free_bytes, requires_empty=True, driver="")
    with pytest.raises(NoSpace, match="pass --no-retain"):
        restore(volume, size_bytes=free_bytes)
    assert os.listdir(volume) == ["old"]
    restore(volume, size_bytes=free_bytes, no_retain=True)
    assert os.listdir(volume) == ["new"]
