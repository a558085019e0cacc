"""A dump must end up in the mount that it stands for. These tests use real subprocesses."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from skep.domain.messages.backups import BackupAction
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected
from skep.manager.operations.restores.core.runs import watch_scratch
from tests.support.tasktext import raises_revealed
from tests.unit.worker.volume_jobs import backup_job, create_jobs, run_job

pytestmark = pytest.mark.process


@pytest.mark.slow
@pytest.mark.parametrize("path", ["", "pg"])
def test_mount_points_and_other_mounts_are_no_data(tmp_path: Path, path: str) -> None:
    (uploads := tmp_path / "volumes/data/pg/uploads").mkdir(parents=True)
    (uploads / "photo").write_text("photo")
    (uploads.parent / "mount-point").touch()
    check = backup_job(
        BackupAction.CHECK_LOAD, emptied_paths=(path,), mounted_paths=("pg/uploads",)
    )
    with raises_revealed(Rejected, match="wrote no data"):
        asyncio.run(run_job(create_jobs(tmp_path), check))
    (uploads.parent / "rows").write_text("rows")
    asyncio.run(run_job(create_jobs(tmp_path), check))


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("cat > own/rows; echo loaded > 'other mount/log' # a comment", 0),
        ("cd other*; tee file > ../own/rows; touch -d tomorrow file", 0),
        ("cat > /dev/null", 0),
        ("(exit 7); cat > own/rows", 7),
        # Timestamps are too coarse for a load that is this fast.
        ("cd other*; rm from*; cat > rows; touch -d tomorrow rows; echo > ../own/log; exit 0", 1),
    ],
)
def test_load_into_a_scratch_volume_fails(tmp_path: Path, command: str, code: int) -> None:
    for name in ("own", "other mount"):
        (tmp_path / name).mkdir()
    (tmp_path / "other mount/from-the-image").write_bytes(dump := bytes(range(256)) * 1000)
    scratch = Mount(kind=MountKind.VOLUME, target=f"{tmp_path}/other mount")
    script = watch_scratch(command, [f"{tmp_path}/own"], [scratch], len(dump))
    result = subprocess.run(("sh", "-ec", script), input=dump, capture_output=True, cwd=tmp_path)
    assert (result.returncode, b"was written to" in result.stderr) == (code, code == 1)
