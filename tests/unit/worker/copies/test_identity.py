"""The identity and the history of copies, with real directories in the layout of an engine."""

from __future__ import annotations

import asyncio
import dataclasses
import shutil
import subprocess
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from skep.api import codec
from skep.domain.base import TaskId, VolumeId, replace
from skep.domain.messages.backups import BackupAction, BackupJob, BackupResult
from skep.domain.messages.execution import ExecOutput, TransferStep, VolumeAction
from skep.domain.principal import CLUSTER_PRINCIPAL, Principal
from skep.domain.rows.copies import ExpectedCopy, LocalCopy
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import Mount
from skep.errors import Rejected, Retryable
from skep.runtime.disk import RealDisk
from skep.worker.adapters import copies as stores
from skep.worker.copies import jobs
from skep.worker.copies.inventory import Inventory, Unreadable
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.protocol import Execution
from skep.worker.storage.adapters import markers
from skep.worker.storage.core.copies import ForeignMount, FoundCopy, Marker
from tests.support.principals import DEPLOYER_PRINCIPAL
from tests.unit.worker.engine.process.adapters.harness import new_env

TASK = TaskId("t1")


class Node:
    """An agent's inventory of an engine with its data root in `root`."""

    def __init__(self, directory: Path) -> None:
        self.root = directory / "root"
        self.disk = RealDisk(directory / "agent")
        self.running: set[TaskId] = set()
        self.is_accessible = True
        self.foreign: list[ForeignMount] = []
        self.data.mkdir(parents=True)
        (self.data / "file").touch()
        self._env = dataclasses.replace(new_env(), disk=self.disk)
        self.restart()

    @property
    def data(self) -> Path:
        return self.root / "data/_data"

    def restart(self, boot_id: str = "first") -> None:
        store = stores.DiskCopies(self._env, self, boot_id)
        self.inventory = Inventory(self._env, DOCKER, store, lambda: self.running, lambda _: None)
        self.jobs = jobs.CheckedJobs({DOCKER: self.inventory})

    async def find(self, names: Collection[str], *, is_complete: bool) -> Sequence[FoundCopy]:
        base = self.root if self.is_accessible else self.root / "elsewhere"
        present = (path.name for path in self.root.iterdir())
        return [
            FoundCopy(name=name, directory=str(base / name / "_data"))
            for name in present
            if is_complete or name in names
        ]

    async def list_foreign_mounts(self, volumes: Collection[str]) -> Sequence[ForeignMount]:
        return self.foreign

    async def create(self, mount: Mount) -> None:
        (self.root / mount.source / "_data").mkdir(parents=True)

    async def look(self, name: str = "data") -> LocalCopy:
        await self.inventory.scan((name,))
        return self.inventory.copies.get(name, LocalCopy(name="missing", engine=DOCKER))

    async def claim(self, name: str = "data", *writers: TaskId) -> str:
        await self.inventory.scan((name,))
        marker = await self.inventory.claim(name)
        assert marker is not None
        await self.inventory.write(name, marker, writers=writers)
        self.running.update(writers)
        return marker.id

    async def stop_task(self, name: str = "data") -> None:
        self.running.clear()
        await self.inventory.release(name, (TASK,))

    def copy_root(self, *command: str) -> Path:
        target = self.root.with_name("copy")
        subprocess.run((*command, f"{self.root}/", target), check=True)
        return target

    async def run_job(
        self,
        action: BackupAction,
        work: Callable[[], object] = tuple,
        saved: str = "",
        principal: Principal = CLUSTER_PRINCIPAL,
        **keys: Any,
    ) -> BackupResult:
        async def run(stdin: AsyncIterator[bytes]) -> Outputs:
            work()
            yield ExecOutput(data=codec.encode(BackupResult(snapshot_id=saved)), exit_code=0)

        async def start(job: object) -> Execution:
            return GeneratorExecution(run)

        job = BackupJob(action=action, operation_id="op", volume="data", engine=DOCKER, **keys)
        output = await (await self.jobs.start_backup_job(start, job, principal)).receive()
        if output.problem:
            raise Rejected(output.problem)
        return codec.decode(BackupResult, output.data)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path)
    yield node
    node.disk.close()


def replace_directory(path: Path) -> None:
    """Put an empty directory in place, however coarse the file system's clock is."""
    new = path.with_name("new")
    new.mkdir()
    while markers.read_fingerprint(str(new)) == markers.read_fingerprint(str(path)):
        new.rmdir()
        new.mkdir()
    shutil.rmtree(path)
    new.rename(path)


def run(check: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        await check()

    asyncio.run(main())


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


def test_a_bind_mount_is_its_directory(node: Node) -> None:
    async def check() -> None:
        path, away = str(node.data), node.data.with_name("away")
        copy_id = await node.claim(path, TASK)
        node.data.rename(away)
        assert (await node.look(path)).live_directory == path
        await node.stop_task(path)
        assert (await node.look(path)).name == "missing"
        away.rename(node.data)
        node.restart()
        assert (await node.look(path)).id == copy_id
        replace_directory(node.data)
        assert (await node.look(path)).id == ""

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
    released, inspect = threading.Event(), markers.inspect_directory

    def hang(found: FoundCopy, marker_path: Path | None) -> FoundCopy:
        if found.name == "data":
            released.wait()
        return inspect(found, marker_path)

    async def check() -> None:
        copy_id = await node.claim()
        monkeypatch.setattr(markers, "inspect_directory", hang)
        monkeypatch.setattr(stores, "READ_DEADLINE_S", 0.01)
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
    markers.write_marker(path, None, first)
    with pytest.raises(Retryable):
        markers.write_marker(path, None, second)
    markers.write_marker(path, first, second)
    markers.write_marker(path, second, third)
    assert markers.inspect_directory(found, path).marker == third
    path.write_bytes(path.read_bytes().replace(b'"generation":2', b'"generation":9'))
    assert markers.inspect_directory(found, path).marker == second


def test_every_job_has_a_rule() -> None:
    assert jobs._ACCESS.keys() == {*BackupAction, *VolumeAction, *TransferStep}
