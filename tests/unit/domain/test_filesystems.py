"""Tests for detecting network file systems in a node's mount table."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.filesystems import MOUNTS_ATTRIBUTE, Filesystem, describe_mounts, filesystem_of
from tests.unit.manager.build import node


def mountinfo(*mounts: tuple[str, str]) -> str:
    return "".join(f"30 1 0:5 / {path} rw shared:1 - {kind} source rw\n" for path, kind in mounts)


TABLE = mountinfo(
    ("/", "ext4"),
    ("/mnt/nas", "autofs"),
    ("/mnt/nas", "nfs4"),
    ("/mnt/nas/cache", "tmpfs"),
    ("/mnt/idle", "autofs"),
    (r"/mnt/team\040share", "cifs"),
    ("/var/lib/docker/volumes/media/_data", "nfs"),
)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/mnt/nas", Filesystem.NETWORK),
        ("/mnt/nas/pg", Filesystem.NETWORK),
        ("/mnt/team share/pg", Filesystem.NETWORK),
        ("/mnt/nas2", Filesystem.LOCAL),
        ("/mnt", Filesystem.LOCAL),
        ("/mnt/nas/cache/x", Filesystem.LOCAL),
        ("/mnt/idle/pg", Filesystem.AUTOMOUNT),
        ("/var/lib/docker/volumes/media/_data", Filesystem.LOCAL),
    ],
)
def test_innermost_mount_determines_filesystem(path: str, expected: Filesystem) -> None:
    attributes = ((MOUNTS_ATTRIBUTE, describe_mounts(TABLE)),)
    reporting = replace(
        node("n1"), description=replace(node("n1").description, attributes=attributes)
    )
    assert filesystem_of(reporting, path) is expected


@pytest.mark.slow
def test_oversized_table_is_omitted_instead_of_truncated() -> None:
    assert describe_mounts(mountinfo(*((f"/mnt/{n}", "nfs") for n in range(2000)))) == ""
