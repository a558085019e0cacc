"""Replacing a volume's files, with a crash before each change to the file system."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

from skep.errors import Rejected
from skep.worker.backups.adapters import staging
from skep.worker.backups.adapters.staging import Workspace
from skep.worker.storage.adapters.directories import (
    RESTORE_WORKSPACE,
    DirectoryDriver,
    restore_workspace,
)
from skep.worker.storage.core.driver import VolumeSpec

Tree = tuple[int, dict[str, str]]
OLD: Tree = (0o750, {"both": "old", "old": "old"})
NEW: Tree = (0o711, {"both": "new", "new": "new"})


@pytest.fixture(autouse=True)
def _skip_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "sync_tree", lambda _: None)
    monkeypatch.setattr(os, "fsync", lambda _: None)


def write(directory: Path, tree: Tree) -> None:
    directory.mkdir(parents=True)
    directory.chmod(tree[0])
    for name, text in tree[1].items():
        (directory / name).write_text(text)


def read(directory: Path) -> Tree:
    paths = (path for path in directory.iterdir() if path.name != RESTORE_WORKSPACE)
    return directory.stat().st_mode & 0o777, {path.name: path.read_text() for path in paths}


@contextlib.contextmanager
def open_workspace(volume: Path, *, is_mount_point: bool = False) -> Iterator[Workspace]:
    write(volume, OLD)
    parent, name = (volume, ".") if is_mount_point else (volume.parent, volume.name)
    with contextlib.ExitStack() as stack:
        yield Workspace(stack, str(parent), name)


def stage(workspace: Workspace, operation_id: str = "op") -> None:
    if directory := workspace.start_staging(operation_id, "snapshot"):
        write(Path(directory, "data"), NEW)
        workspace.finish_staging(operation_id, "snapshot")


def crash(step: Callable[[str], object], count: int) -> bool:
    """Run a step until it has made `count` changes. Return whether it was interrupted."""
    calls = itertools.count()

    def check(*arguments: object) -> object:
        if next(calls) == count:
            raise InterruptedError
        return mock.DEFAULT

    with contextlib.ExitStack() as stack, contextlib.suppress(InterruptedError):
        for name in ("rename", "chmod", "unlink"):
            stack.enter_context(
                mock.patch(f"os.{name}", wraps=getattr(os, name), side_effect=check)
            )
        step("op")
        return False
    return True


@pytest.mark.parametrize("is_mount_point", [False, True])
@pytest.mark.parametrize(
    ("interrupted", "recovery"),
    [("swap", "swap"), ("swap", "revert"), ("revert", "revert"), ("revert", "stage")],
)
def test_crash(tmp_path: Path, interrupted: str, recovery: str, *, is_mount_point: bool) -> None:
    for count in itertools.count(1):
        volume = tmp_path / str(count) / "volume"
        with open_workspace(volume, is_mount_point=is_mount_point) as workspace:
            stage(workspace)
            if interrupted == "revert":
                workspace.swap("op")
            if not crash(getattr(workspace, interrupted), count):
                break
            with pytest.raises(Rejected, match="interrupted"):
                workspace.open_volume()
            for _ in range(2):
                if recovery == "stage":
                    stage(workspace, "next")
                else:
                    getattr(workspace, recovery)("op")
                assert read(volume) == (NEW if recovery == "swap" else OLD)
            workspace.commit("op")
            workspace.revert("next")
            assert not list(volume.parent.rglob(".skep*"))
    assert count > 4


def test_steps_out_of_order_lose_nothing(tmp_path: Path) -> None:
    with open_workspace(volume := tmp_path / "volume") as workspace:
        write(Path(workspace.start_staging("op", "snapshot"), "data"), NEW)
        with pytest.raises(Rejected, match="no files are staged"):
            workspace.swap("op")
        stage(workspace)
        with pytest.raises(Rejected, match="have not replaced"):
            workspace.commit("op")
        for _ in range(2):
            stage(workspace)
            workspace.swap("op")
        workspace.revert("op")
        assert read(volume) == OLD


def test_empty_directory_gets_the_mode_of_the_volume(tmp_path: Path) -> None:
    with open_workspace(volume := tmp_path / "volume") as workspace:
        workspace.start_staging("op", "")
        workspace.finish_staging("op", "")
        workspace.swap("op")
        assert (read(volume)[0], os.listdir(volume)) == (OLD[0], [])


def test_revert_leaves_a_missing_volume_missing(tmp_path: Path) -> None:
    with open_workspace(volume := tmp_path / "volume") as workspace:
        shutil.rmtree(volume)
        stage(workspace)
        workspace.swap("op")
        workspace.revert("op")
    assert os.listdir(tmp_path) == []


def test_previous_files_are_kept_until_the_volume_is_removed(tmp_path: Path) -> None:
    with open_workspace(volume := tmp_path / "volumes/volume") as workspace:
        for operation_id in ("abandoned", "op"):
            stage(workspace, operation_id)
            workspace.swap(operation_id)
        kept = workspace.commit("op", keep_previous=True)
        assert workspace.commit("op", keep_previous=True) == kept
        workspace.revert("abandoned")
    assert read(volume) == read(Path(kept)) == NEW
    assert read(Path(kept).with_name("_kept-abandoned")) == OLD
    DirectoryDriver(tmp_path).remove(VolumeSpec(name="volume"))
    assert os.listdir(volume.parent) == []


def test_symbolic_links_are_not_followed(tmp_path: Path) -> None:
    write(outside := tmp_path / "outside", OLD)
    with open_workspace(tmp_path / "volume") as workspace:
        Path(workspace.start_staging("op", "snapshot"), "data").symlink_to(outside)
        with pytest.raises(Rejected, match="not a backup"):
            workspace.finish_staging("op", "snapshot")
        workspace.revert("op")
        (tmp_path / restore_workspace("volume")).symlink_to(outside)
        with pytest.raises(NotADirectoryError):
            stage(workspace)
    assert read(outside) == OLD
