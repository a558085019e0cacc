"""Cleanup after a canceled upload, using real subprocesses."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.messages.backups import BackupAction
from skep.errors import Rejected
from skep.runtime.beneath import open_beneath
from skep.worker.storage.core.driver import MountSource
from skep.worker.volumes.adapters.backups import helper, staging
from skep.worker.volumes.adapters.backups.helper import HelperRequest
from skep.worker.volumes.adapters.backups.staging import Workspace
from skep.worker.volumes.core.jobs import (
    Location,
    Stage,
)
from tests.unit.worker.volume_jobs import backup_job, create_archive

pytestmark = pytest.mark.process


def stage(volume: Path, archive: Iterator[bytes]) -> None:
    location = Location(
        source=MountSource(device=str(volume)),
        shared_directory="",
        state_directory="",
        reservations_directory="",
    )
    request = HelperRequest(
        job=backup_job(BackupAction.STAGE_ARCHIVE), location=location, environment={}
    )
    with contextlib.ExitStack() as stack:
        parent = stack.enter_context(open_beneath(volume.parent, ""))
        assert isinstance(request.job.action, Stage)
        helper.stage(request, request.job.action, Workspace(stack, parent, volume.name), archive)


@pytest.mark.parametrize("is_deleted", [False, True], ids=["before-deletion", "after-deletion"])
def test_interrupt_during_the_cleanup_of_a_canceled_upload_leaves_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_deleted: bool
) -> None:
    """Closing the helper's input fails the read, and another thread then sends one SIGINT."""
    (volume := tmp_path / "volumes/data").mkdir(parents=True)
    (volume / "old").touch()
    (tmp_path / "new").touch()
    interrupts, delete = [KeyboardInterrupt()], staging.delete_tree

    def upload() -> Iterator[bytes]:
        yield create_archive(tmp_path, "new")
        raise Rejected("the upload was interrupted")

    def delete_tree(directory: str, name: str) -> None:
        if is_deleted or not interrupts:
            delete(directory, name)
        if interrupts:
            raise interrupts.pop()

    monkeypatch.setattr("skep.worker.volumes.adapters.backups.staging.delete_tree", delete_tree)
    with pytest.raises(KeyboardInterrupt):
        stage(volume, upload())
    assert sorted(volume.parent.rglob("*")) == [volume, volume / "old"]
