"""Owners, permissions and mount points for content from a stack's project directory."""

from __future__ import annotations

import posixpath
import stat
from collections.abc import Iterable, Mapping, Sequence

from skep.domain.base import replace
from skep.domain.bundles import Entry, read_expanded_bytes
from skep.domain.messages.session import FileDependency
from skep.domain.node_limits import INODE_BYTES, MOUNT_TARGETS_LIMIT
from skep.domain.project import display, lineage
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import normalize_path
from skep.errors import Rejected, Retryable

DIRECTORY = Entry(path=b"", mode=stat.S_IFDIR | 0o755)
"""The content of a path that is missing from the project directory."""


def as_read_only(entries: Iterable[Entry], uid: int | None) -> list[Entry]:
    """Return the entries of a read-only copy for a task that runs as `uid`.

    They belong to root and are readable by every user, except for private files: ssh, PostgreSQL
    and MongoDB reject a key that others can read. Those keep their permissions and their owner, as
    in a bind mount, or become private to a task that does not run as root. If `uid` is None, the
    agent cannot set owners, so no file is private.
    """

    def convert(entry: Entry) -> Entry:
        if uid is None or not entry.is_private:
            is_executable = stat.S_ISDIR(entry.mode) or entry.mode & 0o111
            mode = stat.S_IFMT(entry.mode) | (0o755 if is_executable else 0o644)
            return replace(entry, mode=mode, uid=0, gid=0)
        if uid in (0, entry.uid):
            return replace(entry, mode=stat.S_IFREG | entry.mode & 0o777)
        return replace(entry, mode=stat.S_IFREG | stat.S_IRUSR | entry.mode & 0o600, uid=uid)

    return list(map(convert, entries))


def measure_copies(
    mounts: Sequence[Mount], files: Mapping[str, FileDependency], targets: Sequence[str]
) -> int:
    """Return the most memory that a container's read-only copies can take.

    Args:
        mounts: The container's mounts.
        files: The secrets that the node has received, by ID.
        targets: The paths of all mounts, files and image volumes, which may need mount points.

    Raises:
        Rejected: There are too many targets.
        Retryable: Content has not been received yet.
    """
    if len(targets) > MOUNT_TARGETS_LIMIT and any(mount.project for mount in mounts):
        raise Rejected(
            f"a task with relative mounts is limited to {MOUNT_TARGETS_LIMIT} mounts, including "
            f"the volumes of its image, but it has {len(targets)}"
        )
    copies = [mount.project for mount in mounts if mount.project and mount.kind is MountKind.TMPFS]
    size_bytes = INODE_BYTES * sum(target.count("/") + 1 for target in targets) if copies else 0
    for project in (project for project in copies if project.content):
        if (first := files.get(project.content[0].id)) is None:
            raise Retryable(f"{display(project.path)} has not been received yet")
        size_bytes += read_expanded_bytes(first.data)
    return size_bytes


def as_seed(entries: Iterable[Entry]) -> list[Entry]:
    """Return the entries with their owners and permissions, except for the set-ID bits."""
    return [replace(entry, mode=entry.mode & ~(stat.S_ISUID | stat.S_ISGID)) for entry in entries]


def list_claims(
    seed: Sequence[Entry], created: Iterable[str], subpath: str, uid: int
) -> list[Entry]:
    """Return the seeded entries that a task takes over when it first mounts a subpath writable.

    The user who checked out a project is arbitrary, so a task that does not run as root becomes
    the owner. Each result has the original owner and the new mode, which lets that owner keep
    writing to group-readable files through the group. The directories in `created` were missing
    from the seed, and count as part of it.
    """
    base = subpath.encode()
    added = {path.encode() for item in created for path in lineage(normalize_path(item)[1:] or ".")}
    added -= {b".", *(entry.path for entry in seed)}
    seed = (*seed, *(replace(seed[0], path=path) for path in sorted(added)))
    entries = [e for e in seed if not base or (e.path + b"/").startswith(base + b"/")]
    claims = []
    for entry in entries or [replace(seed[0], path=base)]:
        is_shared = entry.uid and entry.mode & stat.S_IWUSR and entry.mode & stat.S_IRGRP
        if entry.uid != uid and not stat.S_ISLNK(entry.mode):
            claims.append(replace(entry, mode=entry.mode | (stat.S_IWGRP if is_shared else 0)))
    return claims


def list_mount_points(mount: Mount, targets: Mapping[str, bool]) -> list[tuple[str, bool]]:
    """Return the relative paths at which other mounts attach directly to a mount.

    Engines cannot create them in a read-only mount. `targets` maps the normalized targets of all
    mounts to whether they are files, and each result is paired with that flag.
    """
    prefix = f"{normalize_path(mount.target)}/"
    nested = [target for target in targets if target.startswith(prefix)]
    return [
        (posixpath.relpath(target, prefix), targets[target])
        for target in sorted(nested)
        if not any(target.startswith(f"{other}/") for other in nested)
    ]


def find_uid(user: str, passwd: bytes) -> int:
    """Return the ID of a user name in a passwd(5) file, or 0 if it is not listed."""
    for line in passwd.splitlines():
        fields = line.split(b":")
        if len(fields) > 2 and fields[0] == user.encode():
            return parse_uid(fields[2].decode(errors="replace")) or 0
    return 0


def parse_uid(text: str) -> int | None:
    """Return a numeric user ID, or None if the text is not one."""
    is_number = text.isascii() and text.isdigit() and len(text) <= 10 and int(text) < 2**31
    return int(text) if is_number else None
