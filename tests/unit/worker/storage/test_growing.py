"""What a first copy notes when it gets others."""

from __future__ import annotations

import os
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from skep.domain.base import NodeId
from skep.errors import Retryable
from skep.worker.storage.adapters import gluster
from skep.worker.storage.core.gluster import ACCUSATION, is_behind

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can write such attributes")

CLIENTS = "<clientsStatus><client><hostname>a:1</hostname></client></clientsStatus>"
OLD_S = 1_000.0


def test_all_that_has_changed_since_is_noted_once_all_nodes_write_to_all_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, growing = tmp_path / "brick/files", tmp_path / "growing"
    index = files / ".glusterfs/indices/xattrop"
    index.mkdir(parents=True)
    # Users may have a folder of that name as well.
    written = files / "volumes/uploads/.glusterfs/page"
    written.parent.mkdir(parents=True)
    written.write_text("new")
    paths = [files, files / "volumes", *(files / "volumes").rglob("*")]
    gfids = {path: uuid4() for path in paths}
    for path, gfid in gfids.items():
        os.setxattr(path, "trusted.gfid", gfid.bytes)
    growing.touch()
    os.utime(growing, (OLD_S, OLD_S))
    storage = gluster.Gluster(NodeId("n"), tmp_path, tmp_path / "mount", tmp_path)

    monkeypatch.setattr(storage, "_gluster", lambda *_: f"<a>{CLIENTS}</a>")
    with pytest.raises(Retryable, match="not all nodes"):
        storage._complete(growing)
    assert not list(index.iterdir())

    monkeypatch.setattr(storage, "_gluster", lambda *_: f"<a>{CLIENTS * 3}</a>")
    storage._complete(growing)
    assert {UUID(path.name) for path in index.iterdir()} == set(gfids.values())
    assert all(is_behind(os.getxattr(written, ACCUSATION.format(place))) for place in (1, 2))
    assert not growing.exists()
