"""Moves and restores preserve file types and attributes under the packaged systemd units."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.file_trees import create_all_kinds, describe_tree
from tests.support.testmachines import ADDRESSES, READY, clean, inside, machines


@pytest.fixture
def cluster(release_of: Callable[..., Path]) -> Iterator[None]:
    """A manager and a worker that run this release."""
    [package] = release_of().glob("*.deb")
    with machines(package):
        clean("m1", "w1")
        inside("m1", "skep", "init")
        token = inside("m1", "skep", "join-token", "worker", "--quiet").strip()
        inside("w1", "skep", "join", token, ADDRESSES["m1"])
        yield
        clean("m1", "w1")


def locate_volume(machine: str) -> Path | None:
    output = inside(machine, "find", "/var/lib/skep-agent", "-path", "*/volumes/data").strip()
    return Path(f"{READY.parent}/{machine}/root{output}") if output else None


@pytest.mark.usefixtures("cluster")
def test_move_and_restore_preserve_the_tree() -> None:
    flags = ("--name", "db", "--engine", "process", "--mount", "source=data,target=/srv/data")
    inside("m1", "skep", "service", "create", *flags, "--", "sleep", "infinity")
    source, target = ("m1", "w1") if locate_volume("m1") else ("w1", "m1")
    original = locate_volume(source)
    assert original is not None
    create_all_kinds(original / "files")
    (original / "files/s").unlink()  # Backups omit sockets.
    expected = describe_tree(original / "files")

    inside("m1", "skep", "volume", "move", "data", target)
    moved = locate_volume(target)
    assert moved is not None
    assert describe_tree(moved / "files") == expected

    inside("m1", "skep", "backup", "policy", "--schedule", "@yearly")
    inside("m1", "skep", "backup", "run", "data")
    shutil.rmtree(moved / "files")
    inside("m1", "skep", "backup", "restore", "data", "--yes")
    assert describe_tree(moved / "files") == expected
