"""Makes sure that a restore produces the tree that was saved, where restic would silently differ.

A backup is rejected if it has a file that some supported version of restic cannot reproduce. What
the other files require of a node is recorded in the snapshot's tags, and checked by the restore.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import stat
import struct
import subprocess
import tempfile
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from skep.errors import Rejected
from skep.runtime.beneath import Entry, walk_beneath

SPARSE = "sparse"
ALLOCATED, ENTRIES = "allocated=", "entries="
"""The prefixes of the tags with the bytes and inodes that the files take on disk."""
_OWNERS = "multiple-owners"
_READ_ONLY_XATTRS = "read-only-xattrs"
_LARGE_XATTRS = "large-xattrs"
_TRUSTED_XATTRS, _SECURITY_XATTRS, _LABELS = "trusted-xattrs", "security-xattrs", "selinux-labels"
# Smaller holes are not worth a second pass.
_HOLE_BYTES = 1 << 20
# ext4 stores a file's attributes in one block.
_BLOCK_BYTES = 4096
# The node's policy assigns these labels.
_IGNORED_XATTRS = ("security.selinux", "system.nfs4_acl")
_TAGS_BY_PREFIX = {
    "user.": "user-xattrs",
    "trusted.": _TRUSTED_XATTRS,
    "security.": _SECURITY_XATTRS,
    "security.capability": "capabilities",
    "system.posix_acl_": "acls",
}
# In the kernel's format: version 2, and read access for the owner, the group, the mask and others.
_ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", tag, 4, -1) for tag in (1, 4, 16, 32))
_NO_CAPABILITIES = struct.pack("<I16x", 0x02000000)
# For each tag, a description and an attribute that the file system must accept.
_PROBES = {
    "user-xattrs": ("extended attributes", "user.skep", b"1"),
    _TRUSTED_XATTRS: ("trusted extended attributes", "trusted.skep", b"1"),
    _SECURITY_XATTRS: ("security attributes", "security.skep", b"1"),
    "capabilities": ("capabilities", "security.capability", _NO_CAPABILITIES),
    "acls": ("ACLs", "system.posix_acl_access", _ACL),
    _LARGE_XATTRS: ("large extended attributes", "user.skep", bytes(_BLOCK_BYTES)),
}


@dataclass
class Inventory:
    """A summary of a directory tree."""

    entry_count: int = 0
    file_count: int = 0
    size_bytes: int = 0
    allocated_bytes: int = 0
    """The space that a restore needs, if it preserves holes."""
    tags: set[str] = field(default_factory=set)
    has_changes_in_period: bool = False
    """Whether some file last changed during the period that was passed to `scan`."""


def scan(directory: str, is_excluded: Callable[[str], bool], period_ns: range) -> Inventory:
    """Summarize a volume without the relative paths that `is_excluded` selects.

    Raises:
        Rejected: A file could not be restored as it is.
        OSError: The tree cannot be read.
    """
    root = os.stat(directory)
    inventory = Inventory(tags=_find_xattr_tags(read_xattrs(directory), root))
    inventory.tags |= _find_label_tag(directory, follow_symlinks=True)
    groups = {root.st_gid, *((os.getegid(), *os.getgroups()) if os.geteuid() else ())}
    for entry in walk_beneath(directory, is_excluded):
        status = entry.status
        inventory.entry_count += 1
        inventory.allocated_bytes += _estimate_allocation(status)
        if stat.S_ISSOCK(status.st_mode):
            continue
        with contextlib.suppress(FileNotFoundError):
            xattrs = read_xattrs(_path_of(entry))
            _check_entry(directory, entry, xattrs)
            inventory.tags |= _find_xattr_tags(xattrs, status)
            if _LABELS not in inventory.tags:
                inventory.tags |= _find_label_tag(_path_of(entry), follow_symlinks=False)
        if status.st_uid != root.st_uid or status.st_gid not in groups:
            inventory.tags.add(_OWNERS)
        if stat.S_ISREG(status.st_mode):
            inventory.file_count += 1
            inventory.size_bytes += status.st_size
            inventory.has_changes_in_period |= status.st_ctime_ns in period_ns
            if status.st_size - status.st_blocks * 512 >= _HOLE_BYTES:
                inventory.tags.add(SPARSE)
    inventory.tags |= {
        f"{ALLOCATED}{inventory.allocated_bytes}",
        f"{ENTRIES}{inventory.entry_count}",
    }
    return inventory


def needs_privileges(tags: Collection[str], *, to_set: bool) -> bool:
    """Return whether reading, or setting, the attributes of a snapshot requires CAP_SYS_ADMIN."""
    privileged = (_TRUSTED_XATTRS, *((_SECURITY_XATTRS, _LABELS) if to_set else ()))
    return any(tag in tags for tag in privileged)


def _find_label_tag(path: str, *, follow_symlinks: bool) -> set[str]:
    """To a node without SELinux, a label is a security attribute like any other."""
    try:
        os.getxattr(path, "security.selinux", follow_symlinks=follow_symlinks)
    except OSError:
        return set()
    return {_LABELS}


def read_count(tags: Collection[str], prefix: str) -> int:
    """Return the number in the tag with a prefix, or 0 if there is none."""
    matches = (re.fullmatch(f"{prefix}([0-9]{{1,18}})", tag) for tag in tags)
    return max((int(match[1]) for match in matches if match), default=0)


def _estimate_allocation(status: os.stat_result) -> int:
    used_bytes = status.st_blocks * 512
    if not stat.S_ISREG(status.st_mode):
        return used_bytes
    # The target may not compress or inline files, as this file system may do.
    if status.st_size - used_bytes < _HOLE_BYTES:
        used_bytes = status.st_size + -status.st_size % _BLOCK_BYTES
    return used_bytes // max(status.st_nlink, 1)


def check_support(directory: str, tags: Collection[str], version: tuple[int, ...]) -> None:
    """Raise Rejected unless restic `version` can restore a snapshot with `tags` in `directory`."""
    if os.geteuid() != 0 and _OWNERS in tags:
        raise Rejected(
            "the backup has files of several owners; restore it on a node whose agent runs as root"
        )
    if os.geteuid() != 0 and _READ_ONLY_XATTRS in tags and version < (0, 18):
        raise Rejected(
            "the backup has read-only files with extended attributes; install restic 0.18 or "
            "later, or restore it on a node whose agent runs as root"
        )
    for tag in sorted(_PROBES.keys() & tags):
        description, name, value = _PROBES[tag]
        # GlusterFS cannot set attributes on an unlinked file.
        with tempfile.NamedTemporaryFile(dir=directory) as file:
            try:
                os.setxattr(file.fileno(), name, value)
                os.getxattr(file.fileno(), name)
            except OSError as error:
                raise Rejected(
                    f"the backup has files with {description}, which this node cannot set in the "
                    f"volume ({error.strerror}); restore it to another volume or node"
                ) from None


def dig_holes(directory: str) -> None:
    """Deallocate the zeros in large files, where possible. Raises OSError on failure."""
    for entry in walk_beneath(directory):
        if entry.status.st_size < _HOLE_BYTES:
            continue
        fd = os.open(entry.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=entry.parent_fd)
        try:
            path, status = f"/proc/self/fd/{fd}", os.fstat(fd)
            if stat.S_ISREG(status.st_mode):
                xattrs = read_xattrs(path, follow_symlinks=True)
                command = ("fallocate", "--dig-holes", path)
                subprocess.run(command, pass_fds=(fd,), capture_output=True)
                # This counts as a write, which clears capabilities and sets the modification time.
                apply_attributes(path, status, xattrs)
        finally:
            os.close(fd)


def read_xattrs(path: str, *, follow_symlinks: bool = False) -> dict[str, bytes]:
    """Return a file's extended attributes. Raises OSError on failure."""
    xattrs = {}
    try:
        for name in os.listxattr(path, follow_symlinks=follow_symlinks):
            if name not in _IGNORED_XATTRS:
                xattrs[name] = os.getxattr(path, name, follow_symlinks=follow_symlinks)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.ENODATA):
            raise
    return xattrs


def apply_attributes(path: str, status: os.stat_result, xattrs: dict[str, bytes]) -> None:
    """Set a file's owner, mode, times and extended attributes. Raises OSError on failure."""
    os.chown(path, status.st_uid, status.st_gid)
    current = read_xattrs(path, follow_symlinks=True)
    for name in current.keys() - xattrs.keys():
        os.removexattr(path, name)
    for name, value in xattrs.items() - current.items():
        os.setxattr(path, name, value)
    os.chmod(path, stat.S_IMODE(status.st_mode))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def _path_of(entry: Entry) -> str:
    return f"/proc/self/fd/{entry.parent_fd}/{entry.name}"


def _find_xattr_tags(xattrs: dict[str, bytes], status: os.stat_result) -> set[str]:
    prefixes = _TAGS_BY_PREFIX.items()
    tags = {tag for name in xattrs for prefix, tag in prefixes if name.startswith(prefix)}
    if "user-xattrs" in tags and not status.st_mode & stat.S_IWUSR:
        tags.add(_READ_ONLY_XATTRS)
    if sum(map(len, xattrs.values())) > _BLOCK_BYTES:
        tags.add(_LARGE_XATTRS)
    return tags


def _check_entry(directory: str, entry: Entry, xattrs: Collection[str]) -> None:
    kind = stat.S_IFMT(entry.status.st_mode)
    if kind not in (stat.S_IFREG, stat.S_IFDIR) and entry.status.st_nlink > 1:
        problem = "hard links to symbolic links, devices or FIFOs"
    elif not all(map(_is_utf8, xattrs)):
        problem = "extended attribute names that are not UTF-8"
    elif kind == stat.S_IFLNK and xattrs:
        problem = "extended attributes of symbolic links"
    elif kind == stat.S_IFLNK and not _is_utf8(os.readlink(_path_of(entry))):
        problem = "symbolic link targets that are not UTF-8"
    else:
        return
    parent = os.readlink(f"/proc/self/fd/{entry.parent_fd}")
    path = os.path.relpath(f"{parent}/{entry.name}", os.path.realpath(directory))
    raise Rejected(
        f"cannot back up {path[-200:]!r}: {problem} are not supported; replace the file, or save "
        "the volume with a dump command such as tar"
    )


def _is_utf8(name: str) -> bool:
    try:
        os.fsencode(name).decode()
    except UnicodeDecodeError:
        return False
    return True
