"""The identity and the history of copies, with real directories in the layout of an engine."""

from __future__ import annotations

import shutil
import threading
from pathlib import Path

import pytest

from skep.domain.base import VolumeId, replace
from skep.domain.messages.backups import BackupAction
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.copies import ExpectedCopy, LocalCopy
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.service import DOCKER
from skep.errors import Rejected, Retryable
from skep.worker.storage.core.copies import FoundCopy, Marker
from skep.worker.volumes.adapters import disks
from skep.worker.volumes.inventory import Unreadable
from tests.support.principals import DEPLOYER_PRINCIPAL
from tests.unit.worker.volumes.inventory import TASK, Node, node, replace_directory, run

__all__ = ["node"]


def test_an_id_is_outside_the_volume_and_the_agent(node: Node) -> None:
    async def check() -> None:
        assert (await node.look()).id == ""
        copy_id = await node.claim()
        assert [path.name for path in node.data.iterdir()] == ["file"]
        node.disk.remove("copies")
        node.restart()
        assert (await node.look()).id == copy_id
        replace_directory(node.data)
        assert await node.look() == LocalCopy(
            name="data", engine=DOCKER, is_empty=True, directory=str(node.data)
        )
        node.data.rmdir()
        assert (await node.look()).name == "missing"

    run(check)


@pytest.mark.parametrize("is_stopped", [True, False])
def test_a_data_root_is_stale_if_it_was_copied_under_a_task(node: Node, is_stopped: bool) -> None:
    async def check() -> None:
        copy_id, original, live = await node.claim("data", TASK), node.root, str(node.data)
        if is_stopped:
            await node.stop_task()
        copied = node.copy_root("cp", "-a")
        # The task may even exit before the engine is pointed at the copy.
        await node.stop_task()
        node.root = copied
        node.restart()
        copy = await node.look()
        assert (copy.id, copy.live_directory) == (copy_id, "" if is_stopped else live)
        node.root = original
        assert (await node.look()).live_directory == ""

    run(check)


@pytest.mark.parametrize(
    ("boot_id", "disk", "has_same_path", "is_stale"),
    [
        ("second", "copy", True, False),
        ("second", "copy", False, True),
        ("second", "original", True, True),
        ("first", "copy", True, True),
    ],
)
def test_only_a_copy_of_the_whole_machine_may_list_writers(
    node: Node, boot_id: str, disk: str, has_same_path: bool, is_stale: bool
) -> None:
    def copy_data_root() -> None:
        copied, born = node.copy_root("cp", "-a"), disks.read_fingerprint(str(node.data))
        while disks.read_fingerprint(str(copied / "data")) == born:  # The clock is coarse.
            shutil.rmtree(copied)
            node.copy_root("cp", "-a")
        shutil.rmtree(node.root)
        node.root = copied.rename(node.root) if has_same_path else copied

    async def check() -> None:
        await node.claim("data", TASK)
        copy_data_root()
        node.restart(boot_id, disk)
        await node.stop_task()
        assert bool((await node.look()).live_directory) is is_stale
        if not is_stale:
            await node.claim("data", TASK)
            copy_data_root()
            node.restart("third", disk)
            assert (await node.look()).live_directory

    run(check)


def test_a_disk_that_was_mounted_late_can_be_copied(node: Node) -> None:
    async def check() -> None:
        await node.claim("data", TASK)
        away = node.root.rename(node.root.with_name("away"))
        await node.stop_task()
        away.rename(node.root)
        await node.look()
        node.root = node.copy_root("cp", "-a")
        assert (await node.look()).live_directory == ""

    run(check)


def test_a_stale_copy_allows_only_dumps(node: Node) -> None:
    async def check() -> None:
        expected = ExpectedCopy(name="data", id=await node.claim("data", TASK))
        node.root = node.copy_root("cp", "-a")
        for action in (BackupAction.SAVE_FILES, BackupAction.STAGE, BackupAction.SWAP):
            with pytest.raises(Rejected, match="is stale"):
                await node.run_job(action, copy=expected)
        result = await node.run_job(BackupAction.SAVE_DUMP, saved="s1", copy=expected)
        assert (result.copy_id, (await node.look()).backup_ids) == (expected.id, ())

    run(check)


def test_a_restore_keeps_the_id_and_a_revert_the_history(node: Node) -> None:
    async def check() -> None:
        copy = ExpectedCopy(name="data", id=await node.claim())
        for saved in ("s1", "s2"):
            await node.run_job(BackupAction.SAVE_FILES, saved=saved, copy=copy)
        await node.run_job(BackupAction.STAGE, snapshot_id="s1", copy=copy)

        def crash() -> None:
            node.data.rename(node.data.with_name("old"))
            raise Rejected("interrupted")

        with pytest.raises(Rejected, match="interrupted"):
            await node.run_job(BackupAction.SWAP, crash, copy=copy)
        assert ((await node.look()).id, (await node.look()).backup_ids) == (copy.id, ())
        await node.run_job(BackupAction.SWAP, node.data.mkdir, copy=copy)
        assert ((await node.look()).id, (await node.look()).backup_ids) == (copy.id, ("s1",))
        await node.run_job(BackupAction.REVERT, lambda: replace_directory(node.data), copy=copy)
        assert ((await node.look()).id, (await node.look()).backup_ids) == (copy.id, ("s1", "s2"))
        with pytest.raises(Rejected, match="replaced while it was being read"):
            await node.run_job(BackupAction.SAVE_FILES, lambda: replace_directory(node.data))
        with pytest.raises(Rejected, match="has been replaced"):
            await node.run_job(BackupAction.SAVE_FILES, copy=copy)

    run(check)


def test_unknown_files_are_neither_deleted_nor_read_by_deployers(node: Node) -> None:
    async def delete(volume: RemovedVolume) -> None:
        shutil.rmtree(node.data.parent)

    async def check() -> None:
        removed = RemovedVolume(
            id=VolumeId("v"), name="data", engine=DOCKER, principal=CLUSTER_PRINCIPAL
        )
        with pytest.raises(Rejected, match="only admins"):
            await node.run_job(BackupAction.SAVE_FILES, principal=DEPLOYER_PRINCIPAL)
        await node.jobs.remove(delete, removed)
        copy = ExpectedCopy(name="data", id=await node.claim())
        await node.jobs.remove(delete, replace(removed, copy=replace(copy, id="other")))
        assert node.data.exists()
        await node.jobs.remove(delete, replace(removed, copy=copy))
        assert (node.data.exists(), node.inventory.copies) == (False, {})

    run(check)


def test_a_volume_without_access_must_never_be_missing(node: Node) -> None:
    async def check() -> None:
        node.is_accessible = False
        copy_id = await node.claim()
        node.restart()
        assert (await node.look()).id == copy_id
        shutil.rmtree(node.data.parent)
        assert (await node.look()).name == "missing"
        node.data.mkdir(parents=True)
        assert (await node.look()).id == ""

    run(check)


def test_a_hung_disk_is_not_a_loss(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    released, inspect = threading.Event(), disks.inspect_directory

    def hang(found: FoundCopy, marker_path: Path | None) -> FoundCopy:
        if found.name == "data":
            released.wait()
        return inspect(found, marker_path)

    async def check() -> None:
        copy_id = await node.claim()
        monkeypatch.setattr(disks, "inspect_directory", hang)
        monkeypatch.setattr(disks, "READ_DEADLINE_S", 0.01)
        node.restart()
        assert (await node.look()).id == copy_id
        with pytest.raises(Unreadable):
            node.inventory.find("data")

    try:
        run(check)
    finally:
        released.set()


def test_a_marker_survives_a_torn_write_and_detects_other_writers(tmp_path: Path) -> None:
    path, found = tmp_path / "marker", FoundCopy(name="data", directory=str(tmp_path))
    first, second, third = (Marker(id="id", generation=number) for number in range(3))
    disks.write_marker(path, None, first)
    with pytest.raises(Retryable):
        disks.write_marker(path, None, second)
    disks.write_marker(path, first, second)
    disks.write_marker(path, second, third)
    assert disks.inspect_directory(found, path).marker == third
    path.write_bytes(path.read_bytes().replace(b'"generation":2', b'"generation":9'))
    assert disks.inspect_directory(found, path).marker == second
