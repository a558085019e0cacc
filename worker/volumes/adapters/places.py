"""Locates directories in mount tables (proc(5)). All functions block."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from skep.worker.storage.adapters.directories import read_mounts
from skep.worker.storage.core.copies import FoundCopy, KnownCopy, Place
from skep.worker.volumes.adapters.markers import read_fingerprint

# File systems that hold no lasting data, or that come and go by design.
_TRANSIENT_TYPE = re.compile(
    r"(dev)?tmpfs|ramfs|overlay|aufs|squashfs|nsfs|proc|sysfs|cgroup2?|devpts|mqueue|hugetlbfs"
    r"|rpc_pipefs|bpf|autofs|fuse.*"
)
# Runtimes mount volumes and root file systems, also in a data root with another name.
_TRANSIENT_PATH = re.compile(
    r"^/(proc|sys|dev|run|snap)/|/\.zfs/|/volumes/[^/]+/_data$|/[0-9a-f]{64}"
    r"|^/var/(lib/(docker|containerd|containers|kubelet|lxc|lxd|incus|machines|skep-\w+)|snap)/"
)


class MountTable:
    """The agent's mounts at one time. The constructor raises OSError if it cannot read them."""

    def __init__(self) -> None:
        mounts = read_mounts()
        self._types = {mount.point: mount.type for mount in mounts}
        self.points = frozenset(map(ascii, ("/", *self._types)))
        # Automounts expire, and so do the submounts of an NFS export.
        automounts = {mount.point for mount in mounts if mount.type == "autofs"}
        exports = (mount.point for mount in mounts if mount.type in ("nfs", "nfs4"))
        expiring = tuple(f"{point}/" for point in (*automounts, *exports))
        self._lasting = sorted(
            point
            for point, kind in self._types.items()
            if not (_TRANSIENT_TYPE.fullmatch(kind) or point.startswith(expiring))
            and point not in automounts
            and point.isprintable()
        )

    def locate(self, found: FoundCopy) -> Place:
        """Return the place of a copy's directory, which need not exist or be accessible."""
        if not found.directory:
            return Place()
        path, inode = os.path.realpath(found.directory), 0
        with contextlib.suppress(OSError):
            inode = os.stat(path).st_ino
        mount_point = path
        while mount_point not in self._types and mount_point != "/":
            mount_point = os.path.dirname(mount_point)
        # A volume is itself in a runtime's directory, but no runtime mounts anything inside it.
        is_volume = not found.name.startswith("/")
        mounts = tuple(
            point.removeprefix(f"{path}/")
            for point in self._lasting
            if point.startswith(f"{path}/") and (is_volume or not _TRANSIENT_PATH.search(point))
        )
        return Place(mount_point=ascii(mount_point), inode=inode, mounts=mounts)


def is_deleted(known: KnownCopy) -> bool:
    """See `CopyStore.is_deleted`. The kernel flags the root of such a mount."""
    namespaces = set()
    for process in Path("/proc").glob("[0-9]*"):
        # The process may have exited, or belong to another user.
        with contextlib.suppress(OSError):
            if (namespace := os.readlink(process / "ns/mnt")) in namespaces:
                continue
            for mount in read_mounts(process / "mountinfo"):
                path = f"{process}/root{mount.point}"
                if mount.root.endswith("//deleted") and _is_directory_of(known, path):
                    return True
            namespaces.add(namespace)
    return False


def _is_directory_of(known: KnownCopy, path: str) -> bool:
    # A deleted file keeps its content for as long as it is mounted.
    is_same = os.path.isdir(path) and os.stat(path).st_ino == known.place.inode
    return is_same and read_fingerprint(path) == known.marker.fingerprint
