"""A process's container and mounts, according to files in /proc."""

from __future__ import annotations

import pytest

from skep.domain.filesystems import parse_mounts
from skep.worker.engine.docker.core.membership import find_container_id, locate_mount

ID, NODE, INNER = "a" * 64, "b" * 64, "c" * 64


@pytest.mark.parametrize(
    ("cgroups", "container_id"),
    [
        (f"8:pids:/docker/{ID}\n0::/\n", ID),
        (f"0::/system.slice/docker-{ID}.scope\n", ID),
        (f"0::/skep/w1/containers/{ID}/init.scope\n", ID),
        (f"0::/machine.slice/libpod-{ID}.scope/container\n", ID),
        (f"0::/libpod_parent/libpod-{ID}\n", ID),
        (f"8:pids:/docker/{NODE}/docker/{ID}/docker/{INNER}\n", ID),
        (f"0::/machine.slice/libpod-conmon-{ID}.scope\n", ""),
        (f"8:pids:/docker/{NODE}\n", ""),
        ("0::/system.slice/containerd.service\n", ""),
    ],
)
def test_container_is_found_with_any_engine_and_driver(cgroups: str, container_id: str) -> None:
    assert find_container_id(cgroups, enclosing=(NODE,)) == container_id


def test_mount_is_located_through_the_mounts_of_its_file_system() -> None:
    node = parse_mounts(
        "1 0 8:1 / / rw - ext4 sda1 rw\n"
        "2 1 8:2 / /mnt/large\\040disk rw - ext4 sda2 rw\n"
        "3 1 8:2 /docker /var/lib/docker rw - ext4 sda2 rw\n"
        "4 1 8:2 /dock /dock rw - ext4 sda2 rw\n"
    )
    (mount,) = parse_mounts("9 8 8:2 /docker/volumes/db/_data /data ro,relatime - ext4 sda2 rw\n")
    assert not mount.is_writable
    assert list(locate_mount(mount, node)) == [
        "/mnt/large disk/docker/volumes/db/_data",
        "/var/lib/docker/volumes/db/_data",
    ]
