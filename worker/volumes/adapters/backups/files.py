"""Saves and extracts a volume's files with restic or tar. Runs in the helper process.

restic skips a file if its size and timestamps match the parent snapshot. A write through `mmap`
updates the timestamps only if the page was clean. Every backup therefore starts by syncing the file
system, after which only a file that changes during that backup can have unnoticed writes. If there
is such a file, or any doubt, the next backup reads everything.

The files that dumps stand for are left out of a backup, and out of its restore. Their paths are
relative to the volume, as in `BackupJob.emptied_paths`.

A backup is rejected if it has a file that some supported version of restic cannot reproduce. What
the other files require of a node is recorded in the snapshot's tags, and checked by the restore.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import posixpath
import re
import stat
import struct
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, NamedTuple

from skep.domain.messages.backups import BackupResult
from skep.errors import Rejected
from skep.restic.errors import Failure, ResticError
from skep.restic.runner import Restic, Volume
from skep.runtime.beneath import Entry, open_beneath, walk_beneath
from skep.runtime.confinement.grant import Grant, confine, locate_volume
from skep.runtime.diskwork import open_fd
from skep.runtime.space import SpaceGuard
from skep.worker.core.archives import (
    CREATE_COMMAND,
    CREATE_GRANT,
    EXTRACT_COMMAND,
    EXTRACT_GRANT,
    ArchiveChecker,
)
from skep.worker.storage.adapters.directories import RESTORE_WORKSPACE
from skep.worker.volumes.adapters.backups import staging
from skep.worker.volumes.adapters.backups.staging import Workspace, apply_attributes, read_xattrs
from skep.worker.volumes.core.jobs import Job, Location, SaveFiles, Stage

# These update timestamps as described above, using this node's clock.
_RELIABLE_FILESYSTEMS = ("ext4", "xfs", "btrfs")
# Timestamps can be rounded down to a second.
_TIMESTAMP_ERROR_NS = 1_100_000_000
_SYNC_PERIOD_S = 0.5

READ_BYTES = 256 * 1024
ERROR_BYTES = 2000
# Each 512 bytes of an archive can create a file, so the guard is consulted often.
_STEP_BYTES = 16 * 1024
# No archive uses this mode, so it shows whether the archive has an entry for its root.
_UNSET_MODE = 0o1700

_SPARSE = "sparse"
_ALLOCATED, _ENTRIES = "allocated=", "entries="
"""The prefixes of the tags with the bytes and inodes that the files take on disk."""
_OWNERS = "multiple-owners"
_READ_ONLY_XATTRS = "read-only-xattrs"
_LARGE_XATTRS = "large-xattrs"
_TRUSTED_XATTRS, _SECURITY_XATTRS, _LABELS = "trusted-xattrs", "security-xattrs", "selinux-labels"
# Smaller holes are not worth a second pass.
_HOLE_BYTES = 1 << 20
# ext4 stores a file's attributes in one block.
_BLOCK_BYTES = 4096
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


async def save(
    job: Job, location: Location, action: SaveFiles, workspace: Workspace
) -> BackupResult:
    """Save the volume as a snapshot. Raises ResticError, Rejected or OSError on failure."""
    try:
        directory = workspace.open_volume()
    except FileNotFoundError:
        raise Rejected("it does not exist on this node") from None
    started_at_ns = time.time_ns() - _TIMESTAMP_ERROR_NS
    period_file = Path(location.state_directory, "last-backup")
    period_ns = _prepare_change_detection(period_file, action.snapshot_id, directory)
    excluded = RESTORE_WORKSPACE if workspace.is_in_volume else ""
    _reject_links(action, directory)
    inventory = _scan(
        directory, lambda entry: entry == excluded or _is_omitted(action, entry), period_ns
    )
    if inventory.entry_count == 0 and (location.is_external or action.expects_files):
        raise Rejected(
            "it is empty, so its file system may not be mounted; if it is meant to be empty, "
            "write a non-empty file to it"
        )
    restic = create_restic(job)
    volume = Volume(directory, _needs_privileges(inventory.tags, to_set=False))

    async def run(parent: str) -> str:
        source = Path(locate_volume(directory))
        tags = (job.operation_id, *inventory.tags)
        exclude = _list_patterns(action, source) + [str(source / excluded)] * bool(excluded)
        return await restic.save_directory(volume, parent=parent, tags=tags, exclude=exclude)

    parent = action.snapshot_id if period_ns and not inventory.has_changes_in_period else ""
    try:
        snapshot_id = await run(parent)
    except ResticError as error:
        if not parent or error.failure not in (Failure.DAMAGED, Failure.OTHER):
            raise
        snapshot_id = await run("")
    _check_not_removed(workspace, directory, inventory)
    _record_period(period_file, snapshot_id, started_at_ns)
    return BackupResult(
        snapshot_id=snapshot_id, size_bytes=inventory.size_bytes, file_count=inventory.file_count
    )


class Snapshot(NamedTuple):
    """A snapshot that this node can extract, and the space that this needs."""

    restic: Restic
    size_bytes: int
    inodes: int
    is_sparse: bool
    can_skip_holes: bool
    has_privileged_xattrs: bool


async def inspect(job: Job, action: Stage, directory: str) -> Snapshot:
    """Prepare to extract the job's snapshot. Raises ResticError, Rejected or OSError on failure."""
    restic = create_restic(job)
    version, snapshots = await restic.version(), await restic.snapshots(action.snapshot_id)
    if not snapshots:
        # Unlike listing the snapshot, reading it fails with the cause.
        await restic.read_back(action.snapshot_id)
        raise Rejected("the snapshot's tags could not be read; try again")
    tags = snapshots[0].tags
    _check_support(directory, tags, version)
    is_sparse, can_skip_holes = _SPARSE in tags, version >= (0, 15)
    size_bytes = _read_count(tags, _ALLOCATED) or action.size_bytes
    if action.is_dump or (is_sparse and not can_skip_holes):
        size_bytes = max(size_bytes, action.size_bytes)
    inodes = _read_count(tags, _ENTRIES)
    is_privileged = _needs_privileges(tags, to_set=True)
    return Snapshot(restic, size_bytes, inodes, is_sparse, can_skip_holes, is_privileged)


async def extract(action: Stage, snapshot: Snapshot, guard: SpaceGuard) -> None:
    """Extract the job's snapshot into the guarded directory. Raises the errors of `inspect`."""
    restic, directory = snapshot.restic, guard.directory
    target = Volume(directory, snapshot.has_privileged_xattrs)

    async def restore() -> None:
        async with guard.watch():
            await restic.restore(action.snapshot_id, target, sparse=snapshot.can_skip_holes)

    restoring = asyncio.create_task(restore())
    try:
        # Writing to disk during the download shortens the final sync.
        while not (await asyncio.wait((restoring,), timeout=_SYNC_PERIOD_S))[0]:
            await asyncio.to_thread(staging.sync_filesystem, directory)
        restoring.result()
    finally:
        restoring.cancel()
        await asyncio.gather(restoring, return_exceptions=True)
    if snapshot.is_sparse and not snapshot.can_skip_holes:
        _dig_holes(directory)
    for name in os.listdir(directory) if action.emptied_paths else ():
        with open_beneath(directory, name) as volume:
            _truncate_files(action, volume)


def create_restic(job: Job) -> Restic:
    """Return restic for the job's repository. Raises Rejected if it has none."""
    if job.repository is None:
        raise Rejected("a repository is required")
    return Restic(job.repository)


def _check_not_removed(workspace: Workspace, directory: str, before: _Inventory) -> None:
    """Reject the loss of the whole volume, which restic treats like any deleted files."""
    with contextlib.suppress(FileNotFoundError), os.scandir(directory) as entries:
        is_emptied = before.entry_count > 0 and next(entries, None) is None
        if not is_emptied and os.path.samefile(directory, workspace.open_volume()):
            return
    raise Rejected("it was emptied, removed or replaced during the backup")


def _prepare_change_detection(period_file: Path, parent_id: str, directory: str) -> range:
    """Return when the volume's parent snapshot was saved, if that can be relied on."""
    if staging.find_filesystem(directory) in _RELIABLE_FILESYSTEMS:
        staging.sync_filesystem(directory)
        with contextlib.suppress(OSError, ValueError):
            start, end, snapshot_id = period_file.read_text().split()
            if snapshot_id == parent_id:
                return range(int(start), int(end))
    return range(0)


def _record_period(period_file: Path, snapshot_id: str, started_at_ns: int) -> None:
    # The ID comes last, so that a truncated file matches no snapshot.
    with contextlib.suppress(OSError):
        period_file.write_text(f"{started_at_ns} {time.time_ns()} {snapshot_id}")


def _is_omitted(action: SaveFiles, path: str) -> bool:
    """Return whether an entry of a saved directory is left out, with everything below it."""
    return path.rpartition("/")[0] in action.emptied_paths and path not in action.kept_paths


def _list_patterns(action: SaveFiles, root: Path) -> list[str]:
    """Return the equivalent of `_is_omitted` as restic's exclude patterns for a volume at `root`.

    The last matching pattern wins, so the patterns for a directory precede those below it.
    """
    patterns = []
    for path in sorted({*action.emptied_paths, *action.kept_paths}):
        literal = re.sub(r"[][\\*?]", r"\\\g<0>", str(root / path))
        patterns += [f"!{literal}"] * (path in action.kept_paths)
        patterns += [f"{literal}/*"] * (path in action.emptied_paths)
    return patterns


def _reject_links(action: SaveFiles, directory: str) -> None:
    """Raise Rejected if a symbolic link hides which files a dump stands for."""
    for path in filter(None, (*action.emptied_paths, *action.kept_paths)):
        try:
            with contextlib.suppress(FileNotFoundError), _open_parent(directory, path) as entry:
                if os.path.islink(entry):
                    raise NotADirectoryError
        except NotADirectoryError:
            raise Rejected(
                f"cannot tell which files the dump stands for, because the mounted path {path!r} "
                "contains a symbolic link; mount the link's target instead"
            ) from None


def _truncate_files(action: Stage, directory: str) -> None:
    """Empty each restored file that a dump stands for. The mount needs the file itself."""
    for path in filter(None, action.emptied_paths):
        with contextlib.suppress(FileNotFoundError), _open_parent(directory, path) as entry:
            if stat.S_ISREG(os.lstat(entry).st_mode):
                os.close(os.open(entry, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW | os.O_NONBLOCK))


def has_data(directory: str, path: str, ignored: Collection[str]) -> bool:
    """Return whether a path is or may contain a file that is not empty, outside `ignored`."""
    with _open_parent(directory, path or ".") as entry:
        if not stat.S_ISDIR((status := os.lstat(entry)).st_mode):
            return status.st_size > 0

    def is_excluded(name: str) -> bool:
        return posixpath.join(path, name) in (*ignored, RESTORE_WORKSPACE)

    with open_beneath(directory, path) as opened:
        for parent_fd, name, status in walk_beneath(opened, is_excluded):
            if stat.S_ISREG(status.st_mode) and status.st_size:
                return True
            if stat.S_ISDIR(status.st_mode) and not os.access(name, os.R_OK, dir_fd=parent_fd):
                return True
    return False


@contextlib.contextmanager
def _open_parent(directory: str, path: str) -> Iterator[str]:
    """Yield a name for `path` that follows no symbolic link in its ancestors."""
    parent, _, name = path.rpartition("/")
    with open_beneath(directory, parent) as opened:
        yield f"{opened}/{name}"


def require_archive(chunks: Iterable[bytes]) -> Iterable[bytes]:
    """Wait for an archive's first header, and return all chunks. Raises Rejected if it has none."""
    rest, head = iter(chunks), b""
    while len(head) < tarfile.BLOCKSIZE and (chunk := next(rest, None)) is not None:
        head += chunk
    try:
        tarfile.TarInfo.frombuf(head[: tarfile.BLOCKSIZE], "utf-8", "replace")
    except tarfile.HeaderError:
        raise Rejected("the file is not a tar archive; import an archive or an export") from None
    return itertools.chain((head,), rest)


def extract_archive(chunks: Iterable[bytes], parent: str, guard: SpaceGuard) -> bool:
    """Extract an archive into a new directory "data" in the open directory `parent`.

    Returns:
        Whether the archive has set the attributes of that directory.

    Raises:
        Rejected: The archive is invalid or incomplete.
        OSError: The disk has failed, or its reserve was reached.
    """
    os.mkdir(directory := f"{parent}/data")
    checker, fd = ArchiveChecker(), os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, fd)
        os.fchmod(fd, _UNSET_MODE)
        with _run_tar(EXTRACT_COMMAND, EXTRACT_GRANT, f"/proc/self/fd/{fd}") as tar:
            assert tar.stdin is not None
            # If tar exits early, it reports the reason.
            with contextlib.suppress(BrokenPipeError), tar.stdin:
                for chunk in chunks:
                    checker.feed(chunk)
                    for start in range(0, len(chunk), _STEP_BYTES):
                        guard.check()
                        tar.stdin.write(chunk[start : start + _STEP_BYTES])
        if problem := checker.why_incomplete():
            raise Rejected(problem)
        return stat.S_IMODE(os.fstat(fd).st_mode) != _UNSET_MODE


def create_archive(directory: str, write: Callable[[bytes], object]) -> None:
    """Pass an archive of an open directory to `write`. Raises Rejected or OSError on failure."""
    with _run_tar(CREATE_COMMAND, CREATE_GRANT, directory) as tar:
        assert tar.stdout is not None
        while chunk := tar.stdout.read(READ_BYTES):
            write(chunk)


@contextlib.contextmanager
def _run_tar(command: str, grant: Grant, directory: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run tar confined to a directory, and wait for it on exit. Raises Rejected if it fails."""
    argv, pipe = confine(grant, "sh", "-c", f"exec {command}"), subprocess.PIPE
    with subprocess.Popen(argv, cwd=directory, env={}, stdin=pipe, stdout=pipe, stderr=pipe) as tar:
        assert tar.stderr is not None
        with ThreadPoolExecutor(1) as thread:
            errors = thread.submit(_read_first_line, tar.stderr)
            try:
                yield tar
            except BaseException:
                tar.kill()
                raise
    if tar.returncode:
        raise Rejected(errors.result() or f"tar exited with code {tar.returncode}")


def _read_first_line(stream: IO[bytes]) -> str:
    """Read a stream to its end. tar's later lines mostly refer to its first error."""
    line = stream.readline(ERROR_BYTES)
    while stream.read(READ_BYTES):
        pass
    return line.decode(errors="replace").strip()


@dataclass
class _Inventory:
    """A summary of a directory tree."""

    entry_count: int = 0
    file_count: int = 0
    size_bytes: int = 0
    allocated_bytes: int = 0
    """The space that a restore needs, if it preserves holes."""
    tags: set[str] = field(default_factory=set)
    has_changes_in_period: bool = False
    """Whether some file last changed during the period that was passed to `_scan`."""


def _scan(directory: str, is_excluded: Callable[[str], bool], period_ns: range) -> _Inventory:
    """Summarize a volume without the relative paths that `is_excluded` selects.

    Raises:
        Rejected: A file could not be restored as it is.
        OSError: The tree cannot be read.
    """
    root = os.stat(directory)
    inventory = _Inventory(tags=_find_xattr_tags(read_xattrs(directory), root))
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
                inventory.tags.add(_SPARSE)
    inventory.tags |= {
        f"{_ALLOCATED}{inventory.allocated_bytes}",
        f"{_ENTRIES}{inventory.entry_count}",
    }
    return inventory


def _needs_privileges(tags: Collection[str], *, to_set: bool) -> bool:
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


def _read_count(tags: Collection[str], prefix: str) -> int:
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


def _check_support(directory: str, tags: Collection[str], version: tuple[int, ...]) -> None:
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


def _dig_holes(directory: str) -> None:
    """Deallocate the zeros in large files, where possible. Raises OSError on failure."""
    for entry in walk_beneath(directory):
        if entry.status.st_size < _HOLE_BYTES:
            continue
        with open_fd(entry.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=entry.parent_fd) as fd:
            path, status = f"/proc/self/fd/{fd}", os.fstat(fd)
            if stat.S_ISREG(status.st_mode):
                xattrs = read_xattrs(path, follow_symlinks=True)
                command = ("fallocate", "--dig-holes", path)
                subprocess.run(command, pass_fds=(fd,), capture_output=True)
                # This counts as a write, which clears capabilities and sets the modification time.
                apply_attributes(path, status, xattrs)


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
