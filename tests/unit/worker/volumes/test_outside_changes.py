"""Copies whose directories are moved, recreated or unmounted outside of Skep."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.rows.copies import LocalCopy
from skep.explain import volume_recovery as explain
from skep.worker.engine.process.adapters import proc
from skep.worker.volumes.adapters import disks
from tests.support.ledger import copy_on
from tests.unit.worker.volumes.inventory import TASK, Node, node, replace_directory, run

__all__ = ["node"]


def shell(script: str, directory: Path) -> None:
    subprocess.run(("sh", "-ec", script), cwd=directory, check=True)


@contextlib.contextmanager
def mounted(point: Path, *arguments: str | Path) -> Iterator[None]:
    point.mkdir(parents=True, exist_ok=True)
    subprocess.run(("mount", *arguments, point), check=True)
    try:
        yield
    finally:
        subprocess.run(("umount", point), check=True)


@contextlib.contextmanager
def container(source: Path, target: Path) -> Iterator[None]:
    """Run a process that has `source` mounted in a namespace of its own."""
    target.mkdir()
    script = f"mount --bind {source} {target}; echo ready; exec cat"
    command = ("unshare", "--mount", "sh", "-ec", script)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        yield


def list_copy_commands(copy: LocalCopy) -> list[str]:
    record = copy_on(
        "n1",
        "db",
        engine=copy.engine,
        directory=copy.directory,
        live_directory=copy.live_directory,
        is_live_empty=copy.is_live_empty,
    )
    return [line for line in explain._advise_copying(record, "n1") if line.startswith(" ")]


@pytest.mark.host("rsync")
@pytest.mark.parametrize(
    "move",
    [
        "rsync -aI --remove-source-files root/data/_data/ copy/data/_data/",
        "cp -a root/data/_data/. copy/data/_data; rm -r root",
    ],
)
def test_the_remedy_for_a_moved_data_root_cannot_destroy_data(
    node: Node, tmp_path: Path, move: str
) -> None:
    async def check() -> None:
        await node.claim("data", TASK)
        old, node.root = node.data, node.copy_root("cp", "-a")
        shell("mkdir base; echo live > base/table", old)
        (command,) = list_copy_commands(await node.look())
        shell(command, tmp_path)
        assert (node.data / "base/table").read_text() == "live\n"

        shell(move, tmp_path)
        assert (await node.look()).live_directory == str(old)
        assert list_copy_commands(await node.look()) == []
        # The command was printed before the move, and is even repeated over a new database.
        old.mkdir(parents=True, exist_ok=True)
        shell(f"{command}; mkdir -p base; echo new > base/table; {command}", node.data)
        kept = {path.read_text() for path in node.data.parent.glob(".replaced-*/base/table")}
        assert kept == {"live\n", "new\n"}

    run(check)


@pytest.mark.host("root")
def test_a_node_in_a_container_reboots_without_its_kernel() -> None:
    script = f"import {proc.__name__} as proc; print(proc.read_startup_id(), end='')"
    command = ("unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-c", script)
    assert subprocess.check_output(command, text=True) != proc.read_startup_id()


@pytest.mark.host("root")
def test_a_task_is_kept_for_a_renamed_directory_but_not_a_deleted_one(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "data"
    monkeypatch.setattr(disks, "READ_DEADLINE_S", 30.0)

    async def check() -> None:
        await node.claim(name, TASK)
        away = node.data.rename(tmp_path / "away")
        assert (await node.look(name)).live_directory == str(node.data)
        shutil.rmtree(away)
        assert (await node.look(name)).name == "missing"
        node.data.mkdir()
        copy = await node.look(name)
        assert (copy.id, copy.live_directory) == ("", "")

    with container(node.data, tmp_path / "target"):
        run(check)


@pytest.mark.host("root")
@pytest.mark.parametrize("level", ["data", "data/_data"])
def test_a_host_path_needs_its_mount_point_but_not_its_device(node: Node, level: str) -> None:
    async def check() -> None:
        with mounted(node.root / level, "-t", "tmpfs", "disk"):
            node.data.mkdir(exist_ok=True)
            copy_id = await node.claim(str(node.data))
        assert (await node.look(str(node.data))).id == ""
        assert f"'{node.root / level}' is no" in node.inventory.find_path_problem(str(node.data))
        with mounted(node.root / level, "-t", "tmpfs", "another"):
            node.data.mkdir(exist_ok=True)
            assert (await node.look(str(node.data))).id == copy_id

    run(check)


def test_a_host_path_only_has_to_exist(node: Node) -> None:
    async def check() -> None:
        # Like the records of 0.4.0, this one has a fingerprint and a writer.
        path = str(node.data)
        usable = LocalCopy(name=path, engine="docker", id=await node.claim(path, TASK))
        replace_directory(node.data)
        assert await node.look(path) == usable
        node.data.rmdir()
        node.restart()
        assert (await node.look(path)).name == "missing"
        node.data.mkdir()
        assert await node.look(path) == usable

    run(check)


def test_a_reboot_may_clear_tmp(node: Node) -> None:
    async def check() -> None:
        with tempfile.TemporaryDirectory(dir="/tmp") as path:
            copy_id = await node.claim(path)
        assert (await node.look(path)).name == "missing"
        node.restart("second")
        assert (await node.look(path)).id == copy_id

    run(check)


@pytest.mark.host("root")
@pytest.mark.parametrize("is_bind", [True, False])
def test_a_disk_below_a_copy_is_part_of_it(node: Node, tmp_path: Path, is_bind: bool) -> None:
    name, point, disk = str(node.data) if is_bind else "data", node.data / "p g", tmp_path / "disk"
    disk.mkdir()
    if subprocess.check_output(("stat", "-fc", "%T", disk)).strip() in (b"tmpfs", b"overlayfs"):
        pytest.skip("requires a temporary directory on a disk")

    async def check() -> None:
        with mounted(point, "--bind", disk):
            copy_id = await node.claim(name, TASK)
        for _ in ("with the task", "after its exit"):
            copy = await node.look(name)
            assert (copy.id, copy.live_directory) == ("", "")
            assert node.inventory.awaits_disk(name)
            await node.stop_task(name)
            node.restart()
        with mounted(point, "--bind", disk):
            assert (await node.look(name)).id == copy_id
        # A task claims the copy once a user has accepted the existing files.
        accepted_id = await node.claim(name, TASK)
        assert (await node.look(name)).id == accepted_id != copy_id

    run(check)


@pytest.mark.host("root")
def test_transient_mounts_are_not_part_of_a_copy(node: Node, tmp_path: Path) -> None:
    name, layer = str(node.root), node.root / "btrfs/subvolumes" / ("a" * 64)

    async def check() -> None:
        with (
            mounted(node.root / "scratch", "-t", "tmpfs", "none"),
            mounted(node.root / "proc", "-t", "proc", "none"),
            mounted(node.root / "volumes/db/_data", "--bind", tmp_path / "agent"),
            mounted(layer, "--bind", tmp_path / "agent"),
        ):
            copy_id = await node.claim(name, TASK)
        assert (await node.look(name)).id == copy_id

    run(check)


@pytest.mark.host("root")
def test_a_tmpfs_differs_from_a_mount_point_of_the_same_age(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disks, "_read_birth_time", lambda _: "born 1.000000000")
    with mounted(tmp_path, "-t", "tmpfs", "disk"):
        disk = disks.read_fingerprint(str(tmp_path))
    assert disks.read_fingerprint(str(tmp_path)) != disk
