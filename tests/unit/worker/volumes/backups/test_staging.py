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
from skep.worker.storage.adapters.directories import (
    RESTORE_WORKSPACE,
    DirectoryDriver,
    restore_workspace,
)
from skep.worker.storage.core.driver import VolumeSpec
from skep.worker.volumes.adapters.backups import staging
from skep.worker.volumes.adapters.backups.staging import RetainedCopies, Workspace, has_files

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


@pytest.mark.slow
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
            workspace.commit("op", retain=False)
            workspace.revert("next")
            workspace.delete_retained("op")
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


def read_retained(workspace: Workspace) -> dict[str, Tree]:
    entries = workspace.list_retained().items()
    return {name: read(Path(*entry)) for name, entry in entries if name and has_files(entry)}


def test_previous_files_are_retained_until_the_volume_is_removed(tmp_path: Path) -> None:
    with open_workspace(volume := tmp_path / "volumes/volume") as workspace:
        for operation_id in ("abandoned", "op"):
            stage(workspace, operation_id)
            workspace.swap(operation_id)
            assert read_retained(workspace)["abandoned"] == OLD
        for _ in range(2):
            workspace.commit("op")
        workspace.revert("abandoned")
        assert read_retained(workspace) == {"abandoned": OLD, "op": NEW}
    assert read(volume) == NEW
    assert (volume.parent / restore_workspace("volume")).stat().st_mode & 0o777 == 0o700
    DirectoryDriver(tmp_path).remove(VolumeSpec(name="volume"))
    assert os.listdir(volume.parent) == []


def test_revert_retains_what_tasks_have_written(tmp_path: Path) -> None:
    with open_workspace(volume := tmp_path / "volume") as workspace:
        stage(workspace)
        workspace.swap("op")
        (volume / "new").write_text("written")
        workspace.revert("op", retain=True)
        assert read(volume) == OLD
        assert read_retained(workspace)["op"][1]["new"] == "written"


@pytest.mark.slow
@pytest.mark.parametrize("is_mount_point", [False, True])
@pytest.mark.parametrize("outcome", ["commit", "revert"])
def test_crash_while_a_retained_copy_is_restored(
    tmp_path: Path, outcome: str, *, is_mount_point: bool
) -> None:
    for count in itertools.count(1):
        volume = tmp_path / str(count) / "volume"
        with open_workspace(volume, is_mount_point=is_mount_point) as workspace:
            stage(workspace, "first")
            workspace.swap("first")
            workspace.commit("first")
            workspace.start_staging("op", "_kept-first")
            workspace.finish_staging("op", "_kept-first")
            is_interrupted = crash(workspace.swap, count)
            if outcome == "commit":
                workspace.swap("op")
            is_interrupted |= crash(getattr(workspace, outcome), count)
            getattr(workspace, outcome)("op")
            expected = (OLD, {"op": NEW[1]}) if outcome == "commit" else (NEW, {"first": OLD[1]})
            retained = {name: tree[1] for name, tree in read_retained(workspace).items()}
            assert (read(volume), retained) == expected
        if not is_interrupted:
            break
    assert count > 4


def test_retained_copy_that_has_vanished_is_not_restored_as_empty(tmp_path: Path) -> None:
    with open_workspace(volume := tmp_path / "volume") as workspace:
        stage(workspace, "first")
        workspace.swap("first")
        workspace.start_staging("op", "_kept-first")
        workspace.finish_staging("op", "_kept-first")
        for path in Path(*workspace.list_retained()["first"]).iterdir():
            path.unlink()
        with pytest.raises(Rejected, match="no longer exists"):
            workspace.swap("op")
        assert read(volume) == NEW


def test_copies_are_retained_outside_an_engine_volume(tmp_path: Path) -> None:
    write(volume := tmp_path / "volumes/name/_data", OLD)
    with contextlib.ExitStack() as stack:
        outside = [(str(tmp_path), "skep-retained/name")]
        stage(workspace := Workspace(stack, str(volume.parent), volume.name, outside))
        workspace.swap("op")
        workspace.commit("op")
        shutil.rmtree(volume.parent)
        assert read(Path(*RetainedCopies(stack, outside).list()["op"])) == OLD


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


@pytest.mark.parametrize("is_mount_point", [False, True])
@pytest.mark.parametrize("deleted", [0, 1, 2])
def test_any_deletion_is_known_after_a_revert(
    tmp_path: Path, deleted: int, *, is_mount_point: bool
) -> None:
    with open_workspace(volume := tmp_path / "volume", is_mount_point=is_mount_point) as workspace:
        workspace.start_staging("op", "snapshot")
        results = [mock.DEFAULT] * deleted + [InterruptedError]
        delete = mock.Mock(wraps=staging.delete_tree, side_effect=results)
        with (
            mock.patch.object(staging, "delete_tree", delete),
            contextlib.suppress(InterruptedError),
        ):
            if deleted:
                workspace.clear()
        stage(workspace)
        workspace.swap("op")
        workspace.revert("op")
        assert (len(read(volume)[1]), workspace.is_uncleared()) == (2 - deleted, not deleted)
