"""Parses mount tables, and detects the network file systems that a node has mounted.

A bind mount on such a file system has the same files on every node that mounts it, so its task can
fail over. Nodes report their mounts in an attribute of their description. Symbolic links are not
resolved: a link into a network file system counts as local, so the task stays pinned to its node.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable

from skep.domain.base import Record, lookup
from skep.domain.rows.nodes import Node
from skep.domain.volumes import NETWORK_FILESYSTEMS
from skep.patterns import Pattern

MOUNTS_ATTRIBUTE = "mounts.network"
"""One line per relevant mount: a `Filesystem` value, a space, and the mount point."""

# Every manager stores every node's description.
ATTRIBUTE_LIMIT_BYTES = 16 * 1024
# Container engines and the agent mount these while a task runs; they are not for bind mounts.
_TRANSIENT = Pattern(r"/volumes/[^/]+/_data$|^/(proc|sys|dev|run/skep-volumes)/")
_OCTAL_ESCAPE = Pattern(r"\\([0-7]{3})")


class Filesystem(enum.Enum):
    """The kind of file system that a path is on."""

    LOCAL = "local"
    NETWORK = "network"
    AUTOMOUNT = "automount"
    """An automount point. Its file system type is unknown until first access."""


class KernelMount(Record, frozen=True):
    """A line of /proc/PID/mountinfo. `root` is the mounted path within its file system."""

    device: str
    root: str
    point: str
    is_writable: bool
    type: str
    options: tuple[str, ...]
    """The options of the file system, rather than of this mount."""
    id: str


def parse_mounts(mountinfo: str) -> list[KernelMount]:
    """Parse /proc/PID/mountinfo (proc(5)). A later mount hides an earlier one at the same point."""
    mounts = []
    for line in mountinfo.split("\n"):
        fields, _, filesystem = (part.split(" ") for part in line.partition(" - "))
        if len(fields) > 5:
            root, point = (_OCTAL_ESCAPE.sub(_unescape, path) for path in fields[3:5])
            is_writable, options = "rw" in fields[5].split(","), tuple(filesystem[-1].split(","))
            device, kind = fields[2], filesystem[0]
            mounts.append(KernelMount(device, root, point, is_writable, kind, options, fields[0]))
    return mounts


def _unescape(match: re.Match[str]) -> str:
    return chr(int(match[1], 8))


def describe_mounts(mountinfo: str) -> str:
    """Return the value of `MOUNTS_ATTRIBUTE` for the content of /proc/self/mountinfo (proc(5)).

    It lists network and automount points, and local mounts below them. It is empty if the list
    would exceed `ATTRIBUTE_LIMIT_BYTES`, because a partial list could make a local path look
    shared.
    """
    mounts = {
        mount.point: _classify(mount.type)
        for mount in parse_mounts(mountinfo)
        if mount.point.isprintable() and not _TRANSIENT.search(mount.point)
    }
    remote = [path for path, kind in mounts.items() if kind is not Filesystem.LOCAL]
    note = "\n".join(
        f"{kind.value} {path}"
        for path, kind in sorted(mounts.items())
        if any(_contains(parent, path) for parent in remote)
    )
    return note if len(note.encode()) <= ATTRIBUTE_LIMIT_BYTES else ""


def filesystem_of(node: Node, path: str) -> Filesystem:
    """Return the kind of file system that a normalized host path is on.

    All paths count as local on a node that reports no mounts.
    """
    kinds = {kind.value: kind for kind in Filesystem}
    longest, filesystem = "", Filesystem.LOCAL
    for line in (lookup(node.description.attributes, MOUNTS_ATTRIBUTE) or "").splitlines():
        word, _, mount_point = line.partition(" ")
        if len(mount_point) > len(longest) and _contains(mount_point, path):
            longest, filesystem = mount_point, kinds.get(word, Filesystem.LOCAL)
    return filesystem


def is_network_path(nodes: Iterable[Node], path: str) -> bool:
    """Return whether a normalized host path is on a network file system on any of the nodes."""
    return any(filesystem_of(node, path) is Filesystem.NETWORK for node in nodes)


def _classify(filesystem_type: str) -> Filesystem:
    if filesystem_type == "autofs":
        return Filesystem.AUTOMOUNT
    return Filesystem.NETWORK if filesystem_type in NETWORK_FILESYSTEMS else Filesystem.LOCAL


def _contains(directory: str, path: str) -> bool:
    return f"{path}/".startswith(f"{directory.rstrip('/')}/")
