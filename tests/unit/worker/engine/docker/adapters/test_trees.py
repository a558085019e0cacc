"""Unpacking bundles, which users control."""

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


@pytest.mark.parametrize("path", [b"../file", b"/file", b"link/file", b"link", b"."])
def test_bundle_cannot_write_outside_its_root(path: bytes) -> None:
    link = Entry(path=b"link", mode=stat.S_IFLNK | 0o777, data=b"/tmp")
    with pytest.raises(Rejected, match="corrupt"):
        bundles.unpack(bundles.pack([DIRECTORY, link, Entry(path=path, mode=FILE.mode)]))


@pytest.mark.slow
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
