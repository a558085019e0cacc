"""Tests for mounts in container create requests."""

from __future__ import annotations

import pytest

from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected
from skep.worker.engine.docker.core.mounts import build_mount_config


def test_tmpfs_with_and_without_options() -> None:
    plain = Mount(kind=MountKind.TMPFS, target="/a", size_bytes=5, mode=0o1777)
    special = Mount(
        kind=MountKind.TMPFS,
        target="/b",
        size_bytes=5,
        mode=0o700,
        is_read_only=True,
        driver_options=(("exec", ""), ("uid", "5")),
    )
    assert build_mount_config((plain, special), ()) == {
        "Binds": [],
        "Mounts": [
            {"Type": "tmpfs", "Target": "/a", "TmpfsOptions": {"SizeBytes": 5, "Mode": 0o1777}}
        ],
        "Tmpfs": {"/b": "exec,uid=5,size=5,mode=700,ro"},
    }


@pytest.mark.parametrize("is_no_copy", [True, False])
@pytest.mark.parametrize("source", ["/srv", "/srv/{{/.."])
def test_volume_source_cannot_be_a_host_path(source: str, is_no_copy: bool) -> None:
    """On Podman, a nocopy volume uses the older bind syntax, where a path is a host directory."""
    mount = Mount(kind=MountKind.VOLUME, source=source, target="/x", is_no_copy=is_no_copy)
    with pytest.raises(Rejected, match="invalid volume name"):
        build_mount_config((mount,), ())


def test_image_mount() -> None:
    mount = Mount(kind=MountKind.IMAGE, source="tools:1", target="/x", image_subpath="bin")
    assert build_mount_config((mount,), ())["Mounts"] == [
        {
            "Type": "image",
            "Source": "tools:1",
            "Target": "/x",
            "ImageOptions": {"Subpath": "bin"},
        }
    ]
