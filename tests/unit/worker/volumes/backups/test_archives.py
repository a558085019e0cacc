"""Staging and exporting tar archives, using real subprocesses."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import tarfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from skep.domain.messages.backups import BackupAction
from skep.domain.tasktext import reveal
from skep.errors import Rejected
from skep.runtime.space import SpaceGuard
from skep.worker.volumes.adapters.backups import files
from tests.unit.worker.engine.process.adapters.harness import eventually
from tests.unit.worker.volume_jobs import (
    LARGE,
    backup_job,
    create_archive,
    create_jobs,
    import_archive,
    read_until_exit,
)

pytestmark = pytest.mark.process


def extract(directory: Path, chunks: Iterable[bytes]) -> Path:
    (parent := directory / str(len(os.listdir(directory)))).mkdir()
    files.extract_archive(chunks, str(parent), SpaceGuard(str(parent)))
    return parent / "data"


@pytest.mark.slow
def test_import_retains_the_previous_files_which_can_be_exported(tmp_path: Path) -> None:
    """`tar -cf FILE *` creates archives without an entry for the root."""
    (volume := tmp_path / "volumes/data").mkdir(parents=True)
    volume.chmod(0o751)
    (volume / "old").write_bytes(LARGE)
    (volume / "old").chmod(0o640)
    (tmp_path / "new").write_bytes(LARGE)

    async def body() -> bytes:
        await import_archive(tmp_path, create_archive(tmp_path, "new"))
        jobs = create_jobs(tmp_path)
        missing = await jobs.start(backup_job(BackupAction.EXPORT_RETAINED, "other"))
        assert "no longer exists" in reveal((await read_until_exit(missing))[1].problem)
        export = await jobs.start(backup_job(BackupAction.EXPORT_RETAINED, "op"))
        archive, end = await read_until_exit(export)
        assert end.exit_code == 0
        return archive

    previous = extract(tmp_path, [asyncio.run(body())])
    assert (os.listdir(volume), (volume / "new").read_bytes()) == (["new"], LARGE)
    assert (previous / "old").read_bytes() == LARGE
    modes = [path.stat().st_mode & 0o7777 for path in (volume, previous, previous / "old")]
    assert modes == [0o751, 0o751, 0o640]


def test_abandoned_upload_is_not_taken_for_a_whole_archive(tmp_path: Path) -> None:
    (volume := tmp_path / "volumes/data").mkdir(parents=True)
    (tmp_path / "new").touch()

    async def body() -> None:
        staging = await create_jobs(tmp_path).start(backup_job(BackupAction.STAGE_ARCHIVE))
        padding = bytes(io.DEFAULT_BUFFER_SIZE + (1 << 16))  # Pushes the file through to tar.
        await staging.send(create_archive(tmp_path, "new") + padding)
        await staging.receive()
        await eventually(lambda: any(volume.parent.rglob("new")))
        await staging.close()
        await eventually(lambda: os.listdir(volume.parent) == ["data"])

    asyncio.run(body())


@pytest.mark.slow
def test_incomplete_archives_are_rejected(tmp_path: Path) -> None:
    (volume := tmp_path / "volume").mkdir()
    (volume / "a").write_bytes(b"x" * 512 + bytes(7168))
    (volume / "b").write_bytes(b"b" * 9000)
    foreign, buffer = create_archive(volume, "--format=gnu", "a", "b"), io.BytesIO()
    files.create_archive(str(volume), buffer.write)
    own = buffer.getvalue()
    cut = own.index(b"b" * 9000) + 4500
    for archive, reason in (
        (b"", "tar: "),
        (own[:cut], "tar: "),
        (foreign[:8192], "is truncated"),
        (bytes(20480), "has no entries"),
        (own[:cut].ljust(len(own), b"\0"), "last entries are missing"),
        (bytes(8192) + foreign[8192:], "data follows a zeroed header"),
    ):
        with pytest.raises(Rejected, match=reason):
            extract(tmp_path, [archive])
    for archive in (foreign, create_archive(volume, "--xattrs", "--acls", "--sparse", "."), own):
        assert sorted(os.listdir(extract(tmp_path, [archive]))) == ["a", "b"]
    with tarfile.open(fileobj=io.BytesIO(own)) as plain:
        assert set(plain.getnames()) == {".", "./a", "./b"}


@pytest.mark.host("root")
def test_symlink_cannot_redirect_an_extraction(tmp_path: Path) -> None:
    """In a mount point, root in a container can modify the staged files."""
    (outside := tmp_path / "outside").mkdir()
    (source := tmp_path / "source/directory").mkdir(parents=True)
    for name in ("one", "two"):
        (source / name).write_bytes(LARGE)
    archive = create_archive(source.parent, "directory")

    def chunks() -> Iterator[bytes]:
        yield archive[: len(archive) // 4]
        (staged,) = tmp_path.glob("*/data/directory")
        staged.rename(staged.with_name("moved"))
        staged.symlink_to(outside)
        yield archive[len(archive) // 4 :]

    with contextlib.suppress(Rejected):
        extract(tmp_path, chunks())
    assert any(tmp_path.glob("*/data/moved"))
    assert not os.listdir(outside)
