"""Tests for volume backup and restore, using real subprocesses."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import stat
import subprocess
import tarfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest import mock

import pytest

from skep.domain.base import VolumeId, pairs, replace
from skep.domain.messages.execution import ExecOutput, VolumeAction, VolumeJob
from skep.domain.messages.session import NodeDirective, VolumeDeleted
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.service import DOCKER, PROCESS
from skep.errors import Rejected, Retryable
from skep.worker.adapters.removals import VolumeRemovals
from skep.worker.adapters.volumes import _SCRIPTS, VolumeOperations, VolumeProcess
from skep.worker.engine.protocol import Execution
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from tests.unit.worker.engine.process.adapters.harness import eventually, new_env

pytestmark = pytest.mark.process
# Larger than any pipe or stream buffer.
LARGE = os.urandom(3 << 20)


def run_with_volumes(directory: Path, body: Callable[[VolumeOperations], Awaitable[None]]) -> None:
    (directory / "volumes/data").mkdir(parents=True)

    async def go() -> None:
        storage = Storage(DriverPlaces(str(directory), str(directory)))
        await body(VolumeOperations(new_env(), storage, None, ""))

    asyncio.run(go())


def job(action: VolumeAction, name: str = "data", driver: str = "shared") -> VolumeJob:
    return VolumeJob(action=action, name=name, driver=driver)


async def read_until_exit(work: Execution) -> tuple[bytes, ExecOutput]:
    """Return all output and the final message, then close the execution."""
    data = b""
    try:
        while True:
            output = await work.receive()
            data += output.data
            if output.exit_code is not None or output.problem:
                return data, output
    finally:
        await work.close()


async def restore(volumes: VolumeOperations, archive: bytes) -> ExecOutput:
    restoring = await volumes.start(job(VolumeAction.IMPORT))
    await restoring.send(archive)
    await restoring.end_input()
    return (await read_until_exit(restoring))[1]


def create_archive(directory: Path, *arguments: str) -> bytes:
    command = ("tar", "-C", str(directory), "-c", *arguments)
    return subprocess.run(command, capture_output=True, check=True).stdout


def test_backup_and_restore_preserve_contents_and_modes(tmp_path: Path) -> None:
    volume = tmp_path / "volumes/data"

    async def body(volumes: VolumeOperations) -> None:
        (volume / "file").write_bytes(LARGE)
        (volume / "file").chmod(0o640)
        (volume / ".hidden").mkdir(0o711)
        volume.chmod(0o770)
        archive, end = await read_until_exit(await volumes.start(job(VolumeAction.EXPORT)))
        assert end == ExecOutput(exit_code=0)
        (volume / "file").unlink()
        (volume / "newer").touch()
        volume.chmod(0o700)

        restoring = await volumes.start(job(VolumeAction.IMPORT))
        await restoring.send(archive)
        await restoring.end_input()
        assert (await read_until_exit(restoring))[1] == ExecOutput(exit_code=0)
        assert sorted(os.listdir(volume)) == [".hidden", "file"]
        assert (volume / "file").read_bytes() == LARGE
        modes = [path.stat().st_mode & 0o777 for path in (volume, volume / "file")]
        assert modes == [0o770, 0o640]
        size, _ = await read_until_exit(await volumes.start(job(VolumeAction.MEASURE)))
        assert int(size) >= len(LARGE)

    run_with_volumes(tmp_path, body)


def test_archive_without_root_entry_preserves_volume_owner_and_mode(tmp_path: Path) -> None:
    """`tar -cf FILE *` creates such archives."""
    volume, file = tmp_path / "volumes/data", tmp_path / "file"
    file.write_text("restored")

    async def body(volumes: VolumeOperations) -> None:
        volume.chmod(0o751)
        before = volume.stat()
        assert await restore(volumes, create_archive(tmp_path, "file")) == ExecOutput(exit_code=0)
        assert os.listdir(volume) == ["file"]
        after = volume.stat()
        assert (after.st_mode, after.st_uid) == (before.st_mode, before.st_uid)

    run_with_volumes(tmp_path, body)


@pytest.mark.parametrize("replaced", ["volumes", "volumes/data"])
def test_symlink_in_place_of_shared_volume_is_not_followed(tmp_path: Path, replaced: str) -> None:
    canary = tmp_path / "host/volumes/data/canary"
    canary.parent.mkdir(parents=True)
    canary.touch()

    async def body(volumes: VolumeOperations) -> None:
        (tmp_path / replaced).rename(tmp_path / "moved")
        (tmp_path / replaced).symlink_to(tmp_path / "host" / replaced)
        for action in (VolumeAction.EXPORT, VolumeAction.MEASURE, VolumeAction.IMPORT):
            work = await volumes.start(job(action))
            await work.send(archive_of("marker"))
            await work.end_input()
            output, end = await read_until_exit(work)
            assert output == b""
            assert "is reached through a symbolic link" in end.problem
        assert os.listdir(canary.parent) == ["canary"]

    run_with_volumes(tmp_path, body)


def test_truncated_archive_leaves_volume_unchanged(tmp_path: Path) -> None:
    volume = tmp_path / "volumes/data"

    async def body(volumes: VolumeOperations) -> None:
        (volume / "file").write_bytes(LARGE)
        archive, _ = await read_until_exit(await volumes.start(job(VolumeAction.EXPORT)))
        (volume / "file").write_text("newer")
        truncated = await volumes.start(job(VolumeAction.IMPORT))
        await truncated.send(archive[: len(archive) // 2])
        await truncated.end_input()
        assert "tar: " in (await read_until_exit(truncated))[1].problem
        # A client disconnect must not be treated as the end of the archive.
        abandoned = await volumes.start(job(VolumeAction.IMPORT))
        await abandoned.send(archive[:-4096])
        await abandoned.close()
        assert (volume / "file").read_text() == "newer"

    run_with_volumes(tmp_path, body)


def test_zeros_are_not_mistaken_for_end_of_archive(tmp_path: Path) -> None:
    volume = tmp_path / "volumes/data"

    async def body(volumes: VolumeOperations) -> None:
        (volume / "a").write_bytes(b"x" * 512 + bytes(7168))
        (volume / "b").write_bytes(b"b" * 9000)
        foreign = create_archive(volume, "--format=gnu", "a", "b")
        backup, _ = await read_until_exit(await volumes.start(job(VolumeAction.EXPORT)))
        # An archive that was not written by Skep has no end marker.
        unmarked = create_archive(volume, "--xattrs", "--acls", "--sparse", ".")
        (volume / "newer").touch()
        cut = backup.index(b"b" * 9000) + 4500
        for archive, reason in (
            (foreign[:8192], "is truncated"),
            (bytes(20480), "has no entries"),
            (backup[:cut].ljust(len(backup), b"\0"), "last entries are missing"),
            (bytes(8192) + foreign[8192:], "data follows a zeroed header"),
        ):
            end = await restore(volumes, archive)
            assert (reason in end.problem, end.is_partial) == (True, False), end
            assert sorted(os.listdir(volume)) == ["a", "b", "newer"]
        for archive in (foreign, unmarked, backup):
            assert await restore(volumes, archive) == ExecOutput(exit_code=0)
            assert sorted(os.listdir(volume)) == ["a", "b"]
        with tarfile.open(fileobj=io.BytesIO(backup)) as plain:
            assert set(plain.getnames()) == {".", "./a", "./b"}

    run_with_volumes(tmp_path, body)


def archive_of(*names: str) -> bytes:
    """Return an archive of empty files, one block each."""
    return b"".join(tarfile.TarInfo(name).tobuf() for name in names) + bytes(tarfile.RECORDSIZE)


@pytest.mark.parametrize("size", [0, tarfile.BLOCKSIZE])
def test_archive_truncated_between_entries_leaves_volume_unchanged(
    tmp_path: Path, size: int
) -> None:
    volume = tmp_path / "volumes/data"

    async def body(volumes: VolumeOperations) -> None:
        (volume / "old").touch()
        restoring = await volumes.start(job(VolumeAction.IMPORT))
        await restoring.send(archive_of("one", "two")[:size])
        await restoring.end_input()
        _, end = await read_until_exit(restoring)
        assert (bool(end.problem), end.is_partial) == (True, False)
        assert os.listdir(volume) == ["old"]

    run_with_volumes(tmp_path, body)


@pytest.mark.parametrize("size", [tarfile.BLOCKSIZE, None])
def test_restore_that_outlives_agent_leaves_volume_unchanged(
    tmp_path: Path, size: int | None
) -> None:
    volume = tmp_path / "volumes/data"

    async def body(volumes: VolumeOperations) -> None:
        (volume / "old").touch()
        restoring = await volumes.start(job(VolumeAction.IMPORT))
        await restoring.send(archive_of("one", "two")[:size])
        # When the agent dies, the script only sees its stdin close.
        assert isinstance(restoring, VolumeProcess)
        assert restoring._streams.stdin is not None
        restoring._streams.stdin.close()
        await read_until_exit(restoring)
        assert os.listdir(volume) == ["old"]

    run_with_volumes(tmp_path, body)


def test_restore_skips_staging_directory_in_backup(tmp_path: Path) -> None:
    async def body(volumes: VolumeOperations) -> None:
        restoring = await volumes.start(job(VolumeAction.IMPORT))
        await restoring.send(archive_of(".skep-restoring/half", "one"))
        await restoring.end_input()
        assert (await read_until_exit(restoring))[1] == ExecOutput(exit_code=0)
        assert os.listdir(tmp_path / "volumes/data") == ["one"]

    run_with_volumes(tmp_path, body)


def test_a_failure_while_files_are_replaced_is_reported_as_partial(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    failing = _SCRIPTS[VolumeAction.IMPORT].replace("-exec mv ", "-exec false ")
    monkeypatch.setitem(_SCRIPTS, VolumeAction.IMPORT, failing)

    async def body(volumes: VolumeOperations) -> None:
        restoring = await volumes.start(job(VolumeAction.IMPORT))
        await restoring.send(archive_of("one"))
        await restoring.end_input()
        assert (await read_until_exit(restoring))[1].is_partial

    run_with_volumes(tmp_path, body)


def test_task_cannot_redirect_restore_with_symlink(tmp_path: Path) -> None:
    volume, outside = tmp_path / "volumes/data", tmp_path / "other"
    outside.mkdir()

    async def body(volumes: VolumeOperations) -> None:
        (volume / "file").write_text("saved")
        archive, _ = await read_until_exit(await volumes.start(job(VolumeAction.EXPORT)))
        restoring = await volumes.start(job(VolumeAction.IMPORT))
        await eventually((volume / ".skep-restoring").exists)
        # While the restore waits for input, a task replaces the staging directory with a symlink.
        (volume / ".skep-restoring").rename(volume / "moved")
        (volume / ".skep-restoring").symlink_to(outside)
        await restoring.send(archive)
        await restoring.end_input()
        await read_until_exit(restoring)
        assert list(outside.iterdir()) == []

    run_with_volumes(tmp_path, body)


def test_removed_volume_is_deleted_by_engine_that_owned_it(
    tmp_path: Path,
) -> None:
    volume = tmp_path / "volumes/data"

    async def body(volumes: VolumeOperations) -> None:
        removed = RemovedVolume(id=VolumeId("v"), name="data", engine=DOCKER)
        # Docker is not available in this test.
        with pytest.raises(Retryable):
            await volumes.remove(removed)
        assert volume.exists()
        for engine in (PROCESS, ""):
            (volume / "file").write_text("old")
            await volumes.remove(replace(removed, engine=engine))
            assert not volume.exists()
            volume.mkdir()

    run_with_volumes(tmp_path, body)


def replace_with_symlink(directory: Path, target: Path) -> None:
    """Replace a directory with a symlink, retrying if it is recreated concurrently."""
    for number in range(1000):
        directory.rename(directory.with_name(f"moved-{number}"))
        with contextlib.suppress(FileExistsError):
            directory.symlink_to(target)
            return
    raise AssertionError(f"{directory} was recreated on every attempt")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can access other users' files")
def test_symlink_inside_volume_cannot_escape_it(tmp_path: Path) -> None:
    """Root in a container, or a file server, can modify the files during extraction."""
    volume, outside = tmp_path / "volumes/data", tmp_path / "other"
    outside.mkdir()

    async def body(volumes: VolumeOperations) -> None:
        (volume / "folder").mkdir()
        for name in ("one", "two"):
            (volume / "folder" / name).write_bytes(LARGE)
        archive, _ = await read_until_exit(await volumes.start(job(VolumeAction.EXPORT)))
        restoring = await volumes.start(job(VolumeAction.IMPORT))
        half = len(archive) // 2
        await restoring.send(archive[:half])
        staging = volume / ".skep-restoring"
        await eventually((staging / "folder").exists)
        replace_with_symlink(staging / "folder", outside)
        await restoring.send(archive[half:])
        await restoring.end_input()
        await read_until_exit(restoring)
        assert list(outside.iterdir()) == []

    run_with_volumes(tmp_path, body)


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting requires root")
def test_volume_commands_cannot_access_devices_or_host_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The probe simulates a tar process that a task has tricked into opening these entries."""
    volume = tmp_path / "volumes/data"
    probe = 'for name in file device link; do if head -c0 "$name"; then echo "$name"; fi; done'

    async def body(volumes: VolumeOperations) -> None:
        (volume / "file").touch()
        os.mknod(volume / "device", stat.S_IFCHR | 0o600, os.stat("/dev/null").st_rdev)
        os.mkfifo(volume / "fifo")
        (volume / "link").symlink_to("/etc/debian_version")
        _, end = await read_until_exit(await volumes.start(job(VolumeAction.EXPORT)))
        assert end == ExecOutput(exit_code=0)
        monkeypatch.setitem(_SCRIPTS, VolumeAction.EXPORT, probe)
        opened, _ = await read_until_exit(await volumes.start(job(VolumeAction.EXPORT)))
        assert opened == b"file\n"

    run_with_volumes(tmp_path, body)


def test_only_shared_volumes_are_deleted(tmp_path: Path) -> None:
    async def body(volumes: VolumeOperations) -> None:
        with pytest.raises(Rejected, match="not a shared volume"):
            await volumes.start(job(VolumeAction.DELETE, driver=""))
        done = await volumes.start(job(VolumeAction.DELETE))
        assert (await done.receive()).exit_code == 0
        assert not (tmp_path / "volumes/data").exists()
        with pytest.raises(Rejected, match="has no data on this node"):
            await volumes.start(job(VolumeAction.EXPORT))

    run_with_volumes(tmp_path, body)


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting requires root")
def test_volume_with_device_is_mounted_temporarily(tmp_path: Path) -> None:
    async def body(volumes: VolumeOperations) -> None:
        options = pairs({"type": "tmpfs", "device": "tmpfs", "o": "size=1m"})
        measured = VolumeJob(action=VolumeAction.MEASURE, name="a", driver_options=options)
        size, end = await read_until_exit(await volumes.start(measured))
        assert (size, end.exit_code) == (b"0\n", 0)
        assert " /mnt " not in Path("/proc/mounts").read_text()

    run_with_volumes(tmp_path, body)


@pytest.mark.parametrize("action", VolumeAction)
def test_request_with_invalid_name_never_reaches_engine(
    tmp_path: Path, action: VolumeAction
) -> None:
    docker = mock.AsyncMock()

    async def go() -> None:
        volumes = VolumeOperations(new_env(), Storage(DriverPlaces(str(tmp_path))), docker, "")
        with pytest.raises(Rejected, match="not a valid volume name"):
            await volumes.start(job(action, "a/../data", driver=""))

    asyncio.run(go())
    assert not docker.mock_calls


def test_removed_volume_with_invalid_name_is_confirmed_without_deletion() -> None:
    remove = mock.AsyncMock()

    async def go() -> None:
        reports: asyncio.Queue[VolumeDeleted] = asyncio.Queue()
        removals = VolumeRemovals(
            new_env(), remove, lambda: mock.Mock(tasks=()), reports.put_nowait
        )
        removed = RemovedVolume(id=VolumeId("v"), name="a/../data")
        removals.apply_directive(mock.Mock(NodeDirective, removed_volumes=(removed,)))
        running = asyncio.create_task(removals.run())
        assert await reports.get() == VolumeDeleted(id=removed.id)
        running.cancel()

    asyncio.run(go())
    assert not remove.mock_calls


def test_agent_that_cannot_mount_rejects_volume_with_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("skep.worker.adapters.volumes.can_mount", lambda: False)
    options = pairs({"type": "tmpfs", "device": str(tmp_path)})

    async def body(volumes: VolumeOperations) -> None:
        for action in (VolumeAction.EXPORT, VolumeAction.IMPORT, VolumeAction.MEASURE):
            with pytest.raises(Rejected, match="must be mounted"):
                await volumes.start(replace(job(action, driver=""), driver_options=options))

    run_with_volumes(tmp_path, body)
