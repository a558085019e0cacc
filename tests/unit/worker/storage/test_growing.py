"""Tests for how existing bricks mark new bricks as needing a heal."""

from __future__ import annotations

import os
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from skep.domain.base import NodeId
from skep.domain.rows.pool import Brick, StorageDirective
from skep.errors import Retryable
from skep.worker.storage.adapters import gluster
from skep.worker.storage.core.gluster import ACCUSATION, VolumeInfo, is_behind, next_command

pytestmark = pytest.mark.host("root")

CLIENTS = "<clientsStatus><client><hostname>a:1</hostname></client></clientsStatus>"
OLD_S = 1_000.0


def test_changed_files_are_marked_for_heal_once_all_clients_use_all_bricks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, growing = tmp_path / "brick/files", tmp_path / "growing"
    index = files / ".glusterfs/indices/xattrop"
    index.mkdir(parents=True)
    # Users may also have a directory with this name.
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
        storage._finish_growing(growing)
    assert not list(index.iterdir())

    monkeypatch.setattr(storage, "_gluster", lambda *_: f"<a>{CLIENTS * 3}</a>")
    storage._finish_growing(growing)
    assert {UUID(path.name) for path in index.iterdir()} == set(gfids.values())
    assert all(is_behind(os.getxattr(written, ACCUSATION.format(place))) for place in (1, 2))
    assert not growing.exists()


def make_brick(directory: Path) -> Path:
    """Create a brick with the volumes directory and return its root."""
    files = directory / "files"
    for name in ("volumes", ".glusterfs/indices/xattrop", ".glusterfs/00/00"):
        (files / name).mkdir(parents=True)
    os.setxattr(files, "trusted.gfid", UUID(int=1).bytes)
    (files / f".glusterfs/00/00/{UUID(int=1)}").symlink_to("../../..")
    return files


# Each step lists the nodes in brick order, in uppercase once it is applied. This node is "a".
@pytest.mark.parametrize(
    ("steps", "behind"),
    [
        ("abc ABC ABC", ()),
        ("A abc", ()),
        ("A abc ABC", (1, 2)),
        ("ABC adc", ()),
        ("ABC adc ADC", (1,)),
        ("BCA DCA", (0,)),
        ("ABC adc abc ABC", (1,)),
        ("bac BAC", ()),
        ("bac bad BAD", ()),
        ("ABC DAC", ()),
    ],
)
def test_only_surviving_bricks_accuse_and_only_new_bricks_are_accused(
    tmp_path: Path, steps: str, behind: tuple[int, ...]
) -> None:
    make_brick(tmp_path)
    accused = []
    for step in steps.split():
        node_ids = list(step.lower())
        # The second call simulates an agent restart.
        for _ in range(2):
            accused += gluster.accuse_new_replicas(
                tmp_path,
                tmp_path / "copies",
                node_ids,
                node_ids.index("a"),
                is_applied=step.isupper(),
            )
    assert gluster.find_behind(tmp_path, range(3)) == tuple(accused) == behind


def test_heal_progress_during_check_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.setxattr(make_brick(tmp_path), ACCUSATION.format(1), b"\1")
    listings = iter([[str(uuid4())], [str(UUID(int=1))]])
    monkeypatch.setattr(os, "listdir", lambda _: next(listings))
    assert gluster.find_behind(tmp_path, (1, 2)) == (1,)


def test_granular_healing_is_turned_off() -> None:
    bricks = tuple(Brick(node_id=NodeId(name), address=name) for name in "abc")
    directive = StorageDirective(bricks=bricks, serial=1, applied=1, coordinator_id=NodeId("a"))
    volume = VolumeInfo(("a:/f", "b:/f", "c:/f"), is_started=True, options={})
    settings = next_command(directive, "/f", volume, "bc")[3:]
    options = dict(zip(settings[::2], settings[1::2], strict=True))
    disable = ("volume", "heal", "skep", "granular-entry-heal", "disable")
    for value, command in (("on", disable), ("off", ()), ("disable", ())):
        volume = volume._replace(options={**options, "cluster.granular-entry-heal": value})
        assert next_command(directive, "/f", volume, "bc") == command
