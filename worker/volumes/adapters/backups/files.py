"""Saves and extracts a volume's files with restic or tar. Runs in the helper process.

restic skips a file if its size and timestamps match the parent snapshot. A write through `mmap`
updates the timestamps only if the page was clean. Every backup therefore starts by syncing the file
system, after which only a file that changes during that backup can have unnoticed writes. If there
is such a file, or any doubt, the next backup reads everything.

The files that dumps stand for are left out of a backup, and out of its restore. Their paths are
relative to the volume, as in `BackupJob.emptied_paths`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
import re
import stat
import subprocess
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, NamedTuple

from skep.domain.messages.backups import BackupResult
from skep.errors import Rejected
from skep.restic.errors import Failure, ResticError
from skep.restic.runner import Restic, Volume
from skep.runtime.beneath import open_beneath, walk_beneath
from skep.runtime.confinement.grant import Grant, confine, locate_volume
from skep.runtime.space import SpaceGuard
from skep.worker.core.archives import (
    CREATE_COMMAND,
    CREATE_GRANT,
    EXTRACT_COMMAND,
    EXTRACT_GRANT,
    ArchiveChecker,
)
from skep.worker.storage.adapters.directories import RESTORE_WORKSPACE
from skep.worker.volumes.adapters.backups import attributes, staging
from skep.worker.volumes.adapters.backups.staging import Workspace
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
    inventory = attributes.scan(
        directory, lambda entry: entry == excluded or _is_omitted(action, entry), period_ns
    )
    if inventory.entry_count == 0 and (location.is_external or action.expects_files):
        raise Rejected(
            "it is empty, so its file system may not be mounted; if it is meant to be empty, "
            "write a non-empty file to it"
        )
    restic = create_restic(job)
    volume = Volume(directory, attributes.needs_privileges(inventory.tags, to_set=False))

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
    attributes.check_support(directory, tags, version)
    is_sparse, can_skip_holes = attributes.SPARSE in tags, version >= (0, 15)
    size_bytes = attributes.read_count(tags, attributes.ALLOCATED) or action.size_bytes
    if action.is_dump or (is_sparse and not can_skip_holes):
        size_bytes = max(size_bytes, action.size_bytes)
    inodes = attributes.read_count(tags, attributes.ENTRIES)
    is_privileged = attributes.needs_privileges(tags, to_set=True)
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
        attributes.dig_holes(directory)
    for name in os.listdir(directory) if action.emptied_paths else ():
        with open_beneath(directory, name) as volume:
            _truncate_files(action, volume)


def create_restic(job: Job) -> Restic:
    """Return restic for the job's repository. Raises Rejected if it has none."""
    if job.repository is None:
        raise Rejected("a repository is required")
    return Restic(job.repository)


def _check_not_removed(workspace: Workspace, directory: str, before: attributes.Inventory) -> None:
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
