"""Finds out from the text of files in /proc which container a process is in, and what it mounts.

Docker and Podman name a container's cgroup after its ID, with either cgroup driver and version.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Iterator

from skep.domain.filesystems import KernelMount

# With the systemd driver, Podman's monitor process has a cgroup with the same ID.
_CONTAINER_ID = re.compile(r"(?<![0-9a-f])(?<!conmon-)[0-9a-f]{64}(?![0-9a-f])")


def list_container_ids(cgroups: str) -> list[str]:
    """Return the container IDs in /proc/PID/cgroup, outermost first."""
    return _CONTAINER_ID.findall(cgroups)


def find_container_id(cgroups: str, enclosing: Collection[str]) -> str:
    """Return a process's container, or "". `enclosing` are the containers that the agent is in."""
    return next((id_ for id_ in list_container_ids(cgroups) if id_ not in enclosing), "")


def locate_mount(mount: KernelMount, node_mounts: Collection[KernelMount]) -> Iterator[str]:
    """Yield the paths at which the node sees the files of a container's mount."""
    for outer in node_mounts:
        prefix = outer.root.rstrip("/") + "/"
        if outer.device == mount.device and f"{mount.root}/".startswith(prefix):
            yield posixpath.normpath(posixpath.join(outer.point, mount.root[len(prefix) :]))
