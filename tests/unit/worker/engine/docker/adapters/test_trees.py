"""Seeding volumes and opening their subpaths, which tasks control."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from skep.domain import bundles
from skep.domain.bundles import Entry
from skep.errors import Rejected
from skep.worker.engine.docker.adapters import trees
from skep.worker.engine.docker.adapters.files import ContainerFiles, ContainerPaths
from skep.worker.engine.docker.core.project import DIRECTORY

FILE = Entry(path=b"", mode=stat.S_IFREG | 0o644, data=b"seed")
TREE = [DIRECTORY, Entry(path=b"file", mode=FILE.mode, data=b"seed")]


class CrashError(BaseException):
    """Stands for the death of the agent."""


@pytest.fixture
def data(tmp_path: Path) -> Path:
    (tmp_path / "volume/_data").mkdir(parents=True)
    return tmp_path / "volume/_data"


@pytest.mark.parametrize("syncs", range(4))
def test_crash_during_seeding_leaves_all_or_nothing(data: Path, syncs: int) -> None:
    remaining = iter(range(syncs))

    def sync(_: int) -> None:
        if next(remaining, None) is None:
            raise CrashError

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", sync)
        patch.setattr("shutil.rmtree", lambda *_, **__: None)
        with pytest.raises(CrashError):
            trees.seed(data, TREE)
    assert [path.read_bytes() for path in data.iterdir()] in ([], [b"seed"])
    trees.seed(data, TREE)
    assert [path.read_bytes() for path in data.iterdir()] == [b"seed"]


def test_restored_or_emptied_volume_is_not_seeded(data: Path) -> None:
    (data / "restored").touch()
    trees.seed(data, TREE)
    (data / "restored").unlink()
    trees.seed(data, TREE)
    assert os.listdir(data) == []


def test_subpath_is_seeded_once_and_never_overwritten(data: Path) -> None:
    trees.seed(data, ())
    (data / "kept").write_bytes(b"data")
    trees.seed_subpath(data, "kept", lambda: [FILE])
    trees.seed_subpath(data, "a/new", lambda: [FILE])
    trees.seed_subpath(data, "tree", lambda: TREE)
    contents = [(data / name).read_bytes() for name in ("kept", "a/new", "tree/file")]
    assert contents == [b"data", b"seed", b"seed"]
    (data / "a/new").unlink()
    trees.seed_subpath(data, "a/new", lambda: [FILE])
    assert os.listdir(data / "a") == []


def test_links_do_not_lead_out_of_the_volume(data: Path, tmp_path: Path) -> None:
    trees.seed(data, ())
    (outside := tmp_path / "outside").mkdir()
    (data / "link").symlink_to(outside)
    (data / "dangling").symlink_to(outside / "file")
    with pytest.raises(OSError, match="leads out"):
        trees.seed_subpath(data, "link/file", lambda: [FILE])
    trees.seed_subpath(data, "dangling", lambda: [FILE])
    for subpath in ("link", "link/new", "dangling", "..", str(outside)):
        with pytest.raises(OSError, match="leads out"), trees.open_subpath(data, subpath):
            pass
    assert os.listdir(outside) == []


@pytest.mark.parametrize("path", [b"../file", b"/file", b"link/file", b"link", b"."])
def test_bundle_cannot_write_outside_its_root(path: bytes) -> None:
    link = Entry(path=b"link", mode=stat.S_IFLNK | 0o777, data=b"/tmp")
    with pytest.raises(Rejected, match="corrupt"):
        bundles.unpack(bundles.pack([DIRECTORY, link, Entry(path=path, mode=FILE.mode)]))


def test_bundle_with_too_many_entries_is_not_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    bundle = bundles.pack([DIRECTORY] * 2**16)
    monkeypatch.delattr("msgspec.msgpack.decode")
    with pytest.raises(Rejected, match="corrupt"):
        bundles.unpack(bundle)


def test_copies_do_not_need_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.delattr(os, "lchown")
    files = ContainerFiles(ContainerPaths(tmp_path, "node", run=tmp_path / "run"))
    directory = files.ensure_project_directory("task")
    trees.write_tree(directory / "0", TREE)
    assert (directory.is_mount(), stat.S_IMODE(directory.stat().st_mode)) == (False, 0o700)
    files.remove_secrets("task")
    assert not directory.exists()
