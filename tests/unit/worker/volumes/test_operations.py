"""Tests for exporting, measuring and deleting volumes, using real subprocesses."""

from __future__ import annotations

import asyncio
import io
import os
import stat
import tarfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest import mock

import pytest

from skep.domain.base import ServiceId, TaskId, VolumeId, pairs, replace
from skep.domain.messages.execution import ExecOutput, VolumeAction
from skep.domain.messages.session import Assignment, NodeDirective, VolumeDeleted
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.rows.objects import Task
from skep.domain.spec.service import DOCKER, PROCESS, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.tasktext import reveal
from skep.errors import Rejected, Retryable
from skep.worker.storage.adapters.directories import restore_workspace
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from skep.worker.volumes.adapters.operations import VolumeOperations
from skep.worker.volumes.runner import VolumeRemovals
from tests.unit.worker.engine.process.adapters.harness import new_env
from tests.unit.worker.volume_jobs import LARGE, read_until_exit, volume_job

pytestmark = pytest.mark.process


def run_with_volumes(directory: Path, body: Callable[[VolumeOperations], Awaitable[None]]) -> None:
    (directory / "volumes/data").mkdir(parents=True)

    async def go() -> None:
        storage = Storage(DriverPlaces(str(directory), str(directory)))
        await body(VolumeOperations(new_env(), storage, {}, ""))

    asyncio.run(go())


@pytest.mark.slow
def test_export_and_size_omit_the_workspace_of_a_mount_point(tmp_path: Path) -> None:
    volume = tmp_path / "volumes/data"

    async def body(volumes: VolumeOperations) -> None:
        for name in (".skep-restore", "a/.skep-restore"):
            (volume / name).mkdir(parents=True)
            (volume / name / "file").write_bytes(LARGE)
        archive, end = await read_until_exit(await volumes.start(volume_job(VolumeAction.EXPORT)))
        assert end == ExecOutput(exit_code=0)
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            assert [entry.name for entry in tar if entry.isfile()] == ["./a/.skep-restore/file"]
        size, _ = await read_until_exit(await volumes.start(volume_job(VolumeAction.MEASURE)))
        assert len(LARGE) <= int(size) < 2 * len(LARGE)

    run_with_volumes(tmp_path, body)


@pytest.mark.parametrize("replaced", ["volumes", "volumes/data"])
def test_symlink_in_place_of_shared_volume_is_not_followed(tmp_path: Path, replaced: str) -> None:
    canary = tmp_path / "host/volumes/data/canary"
    canary.parent.mkdir(parents=True)
    canary.touch()

    async def body(volumes: VolumeOperations) -> None:
        (tmp_path / replaced).rename(tmp_path / "moved")
        (tmp_path / replaced).symlink_to(tmp_path / "host" / replaced)
        for action in (VolumeAction.EXPORT, VolumeAction.MEASURE):
            work = await volumes.start(volume_job(action))
            output, end = await read_until_exit(work)
            assert output == b""
            assert "is reached through a symbolic link" in reveal(end.problem)
        assert os.listdir(canary.parent) == ["canary"]

    run_with_volumes(tmp_path, body)


@pytest.mark.parametrize("spared", ["files", "retained", "nothing"])
def test_removal_deletes_the_files_and_the_retained_copies(tmp_path: Path, spared: str) -> None:
    volume = tmp_path / "volumes/data"
    retained = volume.with_name(restore_workspace("data")) / "_kept-op"

    async def body(volumes: VolumeOperations) -> None:
        (volume / "file").touch()
        retained.mkdir(parents=True)
        removed = RemovedVolume(
            id=VolumeId("v"), name="data", engine=PROCESS, principal=CLUSTER_PRINCIPAL
        )
        remove = volumes.remove_retained if spared == "files" else volumes.remove
        await remove(replace(removed, spares_retained=spared == "retained"))
        assert (volume / "file").exists() == (spared == "files")
        assert retained.exists() == (spared == "retained")

    run_with_volumes(tmp_path, body)


def test_removed_volume_is_deleted_by_engine_that_owned_it(
    tmp_path: Path,
) -> None:
    volume = tmp_path / "volumes/data"

    async def body(volumes: VolumeOperations) -> None:
        removed = RemovedVolume(
            id=VolumeId("v"), name="data", engine=DOCKER, principal=CLUSTER_PRINCIPAL
        )
        # Docker is not available in this test.
        with pytest.raises(Retryable):
            await volumes.remove(removed)
        assert volume.exists()
        await volumes.remove(replace(removed, engine=PROCESS))
        assert not volume.exists()

    run_with_volumes(tmp_path, body)


@pytest.mark.host("root")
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
        _, end = await read_until_exit(await volumes.start(volume_job(VolumeAction.EXPORT)))
        assert end == ExecOutput(exit_code=0)
        monkeypatch.setattr("skep.worker.volumes.adapters.operations._EXPORT", probe)
        opened, _ = await read_until_exit(await volumes.start(volume_job(VolumeAction.EXPORT)))
        assert opened == b"file\n"

    run_with_volumes(tmp_path, body)


def test_only_shared_volumes_are_deleted(tmp_path: Path) -> None:
    async def body(volumes: VolumeOperations) -> None:
        _, end = await read_until_exit(
            await volumes.start(volume_job(VolumeAction.DELETE, driver=""))
        )
        assert "not a shared volume" in reveal(end.problem)
        done = await volumes.start(volume_job(VolumeAction.DELETE))
        assert (await done.receive()).exit_code == 0
        assert not (tmp_path / "volumes/data").exists()
        with pytest.raises(Rejected, match="has no data on this node"):
            await volumes.start(volume_job(VolumeAction.EXPORT))

    run_with_volumes(tmp_path, body)


@pytest.mark.host("root")
def test_volume_with_device_is_mounted_temporarily(tmp_path: Path) -> None:
    async def body(volumes: VolumeOperations) -> None:
        options = pairs({"type": "tmpfs", "device": "tmpfs", "o": "size=1m"})
        measured = volume_job(VolumeAction.MEASURE, "a", "", driver_options=options)
        size, end = await read_until_exit(await volumes.start(measured))
        assert (size, end.exit_code) == (b"0\n", 0)
        assert " /mnt " not in Path("/proc/mounts").read_text()

    run_with_volumes(tmp_path, body)


def test_removed_volume_with_invalid_name_is_confirmed_without_deletion() -> None:
    remove = mock.AsyncMock()

    async def go() -> None:
        reports: asyncio.Queue[VolumeDeleted] = asyncio.Queue()
        removals = VolumeRemovals(
            new_env(), remove, lambda: mock.Mock(tasks=()), reports.put_nowait
        )
        removed = RemovedVolume(id=VolumeId("v"), name="a/../data", principal=CLUSTER_PRINCIPAL)
        removals.apply_directive(mock.Mock(NodeDirective, removed_volumes=(removed,)))
        running = asyncio.create_task(removals.run())
        assert await reports.get() == VolumeDeleted(id=removed.id)
        running.cancel()

    asyncio.run(go())
    assert not remove.mock_calls


@pytest.mark.parametrize(
    ("name", "problem"), [("db-1", "task db.1 has not exited yet"), ("db-2", "")]
)
def test_deletion_waits_only_for_the_slot_that_mounts_the_volume(name: str, problem: str) -> None:
    mount = Mount(kind=MountKind.VOLUME, source="db-{{.Task.Slot}}", target="/data")
    spec = ServiceSpec(name="db", task=TaskSpec(run=RunSpec(mounts=(mount,))))
    task = Task(id=TaskId("t"), service_id=ServiceId("s"), service_name="db", revision=1, slot=1)
    assignment = Assignment(task=task, spec=spec, principal=CLUSTER_PRINCIPAL)
    core = mock.Mock(tasks=[mock.Mock(assignment=assignment, is_finished=False)])

    async def go() -> None:
        reports: asyncio.Queue[VolumeDeleted] = asyncio.Queue()
        removals = VolumeRemovals(new_env(), mock.AsyncMock(), lambda: core, reports.put_nowait)
        removed = RemovedVolume(id=VolumeId("v"), name=name, principal=CLUSTER_PRINCIPAL)
        removals.apply_directive(mock.Mock(NodeDirective, removed_volumes=(removed,)))
        running = asyncio.create_task(removals.run())
        assert (await reports.get()).problem == problem
        running.cancel()

    asyncio.run(go())


def test_agent_that_cannot_mount_rejects_volume_with_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("skep.worker.volumes.adapters.operations.can_mount", lambda: False)
    options = pairs({"type": "tmpfs", "device": str(tmp_path)})

    async def body(volumes: VolumeOperations) -> None:
        for action in (VolumeAction.EXPORT, VolumeAction.MEASURE):
            with pytest.raises(Rejected, match="must be mounted"):
                await volumes.start(volume_job(action, driver="", driver_options=options))

    run_with_volumes(tmp_path, body)
