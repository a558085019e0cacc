"""Seeding and updating a volume's project files, with crashes and concurrent tasks."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from skep.domain.bundles import Entry
from skep.domain.messages.paths import FileQuery
from skep.domain.rows.shipments import Shipment
from skep.errors import Retryable
from skep.worker.engine.docker.adapters import shipped, trees
from skep.worker.engine.docker.adapters.mount_tree import MountTree
from skep.worker.engine.docker.core.project import DIRECTORY
from tests.unit.manager.api.control.shipping import read_files

OLD, NEW = {"a": "1", "b": "1", "mounted": "1"}, {"a": "2", "c": "2", "mounted": "2"}


class CrashError(BaseException):
    """Stands for the death of the agent."""


def file(path: str, text: str) -> Entry:
    return Entry(path=path.encode(), mode=stat.S_IFREG | 0o644, data=text.encode(), is_tracked=True)


def tree(files: dict[str, str]) -> list[Entry]:
    return [DIRECTORY, *itertools.starmap(file, files.items())]


def seed(data: Path, subpath: str, entries: Sequence[Entry]) -> None:
    shipped.seed(data, subpath, lambda: entries, 1, is_file=stat.S_ISREG(entries[0].mode))


def write(data: Path, files: dict[str, str], at_ns: int) -> list[bytes]:
    shipment = Shipment(volume="v", at_ns=at_ns)
    return shipped.write(data, shipment, lambda: tree(files), lambda _: None)


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(shipped, "delete", lambda path: shutil.rmtree(path, ignore_errors=True))
    (tmp_path / "volume/_data").mkdir(parents=True)
    return tmp_path / "volume/_data"


@contextlib.contextmanager
def crash_after(steps: int) -> Iterator[list[bool]]:
    """Crash before a rename or a truncation of a file, and yield whether that has happened."""
    remaining, crashed, rename, rewrite = iter(range(steps)), [], os.rename, MountTree.rewrite

    def step() -> None:
        if next(remaining, None) is None:
            crashed.append(True)
            raise CrashError

    def move(source: Path, target: Path) -> None:
        step()
        rename(source, target)

    def tear(self: MountTree, path: bytes, content: bytes, mode: int) -> bool:
        rewrite(self, path, b"torn", mode)
        step()
        return rewrite(self, path, content, mode)

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(CrashError):
        patch.setattr(os, "rename", move)
        patch.setattr(MountTree, "rewrite", tear)
        yield crashed


@pytest.mark.slow
@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_crash_at_any_step_is_completed_or_rolled_back(data: Path, is_rolled_back: bool) -> None:
    for steps in itertools.count():
        shutil.rmtree(data.parent)
        data.mkdir(parents=True)
        with crash_after(steps):
            seed(data, "", tree(OLD))
        seed(data, "", tree(OLD))
        assert read_files(data) == OLD
        seed(data, "mounted", [file("", "1")])
        with crash_after(steps) as crashed:
            write(data, NEW, 2)
        expected = OLD if is_rolled_back else NEW
        assert (write(data, expected, 2 + is_rolled_back), read_files(data)) == ([], expected)
        assert shipped.compare(data, FileQuery(volume="v")).is_pristine
        if not crashed:
            break
    assert steps > len(NEW)


def test_earlier_shipment_is_not_written(data: Path) -> None:
    seed(data, "", tree(OLD))
    write(data, NEW, 3)
    write(data, OLD, 2)
    assert read_files(data) == NEW


def test_write_of_a_running_task_is_not_lost(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seed(data, "", tree(OLD))
    move_out = MountTree.move_out

    def interfere(self: MountTree, path: bytes, target: Path) -> None:
        move_out(self, path, target)
        (data / "a").write_text("app")

    monkeypatch.setattr(MountTree, "move_out", interfere)
    with pytest.raises(Retryable):
        write(data, NEW, 2)
    assert (write(data, NEW, 2), (data / "a").read_text()) == ([b"a"], "app")


def test_volume_with_files_or_an_emptied_one_is_not_seeded(data: Path) -> None:
    (data / "restored").touch()
    seed(data, "", tree(OLD))
    (data / "restored").unlink()
    seed(data, "", tree(OLD))
    assert os.listdir(data) == []


def test_subpath_is_seeded_once_and_never_overwritten(data: Path) -> None:
    seed(data, "", [DIRECTORY])
    (data / "kept").write_text("data")
    seed(data, "kept", [file("", "1")])
    seed(data, "a/new", [file("", "1")])
    seed(data, "tree", tree({"x": "1"}))
    assert read_files(data) == {"kept": "data", "a/new": "1", "tree/x": "1"}
    (data / "tree/x").unlink()
    seed(data, "tree", tree({"x": "1"}))
    assert os.listdir(data / "tree") == []


@pytest.mark.parametrize("is_reverted", [False, True])
def test_restored_paths_stay_empty(data: Path, is_reverted: bool) -> None:
    trees.record_restored(data, ("", "deleted"), "id")
    if is_reverted:
        trees.record_reverted(data, "id")
    for subpath in ("", "deleted", "added"):
        seed(data, subpath, tree({"seed": ""}))
    assert set(os.listdir(data)) == ({"seed", "deleted", "added"} if is_reverted else {"added"})


def test_links_do_not_lead_out_of_the_volume(data: Path, tmp_path: Path) -> None:
    seed(data, "", [DIRECTORY])
    (outside := tmp_path / "outside").mkdir()
    (data / "link").symlink_to(outside)
    (data / "dangling").symlink_to(outside / "file")
    for subpath in ("link", "link/new", "dangling", "..", str(outside)):
        with pytest.raises(OSError, match="leads out"):
            seed(data, subpath, [file("", "1")])
        with pytest.raises(OSError, match="leads out"), trees.open_subpath(data, subpath):
            pass
    assert os.listdir(outside) == []


def test_any_write_but_a_mount_point_counts(data: Path) -> None:
    seed(data, "", tree(OLD))
    shipped.record_mount_points(data, "", ["secret"])
    for name, is_pristine in (("secret", True), ("other", False)):
        (data / name).touch()
        assert shipped.compare(data, FileQuery(volume="v")).is_pristine is is_pristine


@pytest.mark.parametrize("is_forged", [False, True])
def test_record_moves_with_its_files(data: Path, tmp_path: Path, is_forged: bool) -> None:
    seed(data, "", tree(OLD))
    target = shutil.copytree(data, tmp_path / "target/_data")
    with trees.open_record(data) as record:
        record.files |= {b"../outside": record.files[b"a"]} if is_forged else {}
        record.save(data)
    trees.receive_record(target, trees.export_record(data))
    assert shipped.compare(target, FileQuery(volume="v")).is_pristine is not is_forged
    if not is_forged:
        shipped.seed(target, "", lambda: tree(NEW), 2, is_file=False)
        assert (write(target, NEW, 2), read_files(target)) == ([], NEW)
