"""Saves a volume's files with restic, and extracts them again. Runs in the helper process.

restic skips a file if its size and timestamps match the parent snapshot. A write through `mmap`
updates the timestamps only if the page was clean. Every backup therefore starts by syncing the file
system, after which only a file that changes during that backup can have unnoticed writes. If there
is such a file, or any doubt, the next backup reads everything.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from pathlib import Path
from typing import NamedTuple

from skep.domain.messages.backups import BackupResult
from skep.errors import Rejected
from skep.restic.errors import Failure, ResticError
from skep.restic.runner import Restic, Volume
from skep.runtime.beneath import open_beneath
from skep.runtime.confinement.grant import locate_volume
from skep.runtime.space import SpaceGuard
from skep.worker.storage.adapters.directories import RESTORE_WORKSPACE
from skep.worker.volumes.adapters.backups import attributes, mounts, omissions
from skep.worker.volumes.adapters.backups.protocol import HelperRequest
from skep.worker.volumes.adapters.backups.staging import Workspace
from skep.worker.volumes.core.jobs import (
    Job,
    SaveFiles,
    Stage,
)

# These update timestamps as described above, using this node's clock.
_RELIABLE_FILESYSTEMS = ("ext4", "xfs", "btrfs")
# Timestamps can be rounded down to a second.
_TIMESTAMP_ERROR_NS = 1_100_000_000
_SYNC_PERIOD_S = 0.5


async def save(request: HelperRequest, action: SaveFiles, workspace: Workspace) -> BackupResult:
    """Save the volume as a snapshot. Raises ResticError, Rejected or OSError on failure."""
    try:
        directory = workspace.open_volume()
    except FileNotFoundError:
        raise Rejected("it does not exist on this node") from None
    started_at_ns = time.time_ns() - _TIMESTAMP_ERROR_NS
    period_ns = _prepare_change_detection(request, action.snapshot_id, directory)
    excluded = RESTORE_WORKSPACE if workspace.is_in_volume else ""
    omissions.reject_links(action, directory)
    inventory = attributes.scan(
        directory, lambda entry: entry == excluded or omissions.is_omitted(action, entry), period_ns
    )
    _check_not_empty(request, action, inventory.entry_count)
    restic = create_restic(request.job)
    volume = Volume(directory, attributes.needs_privileges(inventory.tags, to_set=False))

    async def run(parent: str) -> str:
        source = Path(locate_volume(directory))
        tags = (request.job.operation_id, *inventory.tags)
        exclude = omissions.list_patterns(action, source) + [str(source / excluded)] * bool(
            excluded
        )
        return await restic.save_directory(volume, parent=parent, tags=tags, exclude=exclude)

    parent = action.snapshot_id if period_ns and not inventory.has_changes_in_period else ""
    try:
        snapshot_id = await run(parent)
    except ResticError as error:
        if not parent or error.failure not in (Failure.DAMAGED, Failure.OTHER):
            raise
        snapshot_id = await run("")
    _check_not_removed(workspace, directory, inventory)
    _record_period(request, snapshot_id, started_at_ns)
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


async def inspect(request: HelperRequest, action: Stage, directory: str) -> Snapshot:
    """Prepare to extract the job's snapshot. Raises ResticError, Rejected or OSError on failure."""
    restic = create_restic(request.job)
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
            await asyncio.to_thread(mounts.sync_filesystem, directory)
        restoring.result()
    finally:
        restoring.cancel()
        await asyncio.gather(restoring, return_exceptions=True)
    if snapshot.is_sparse and not snapshot.can_skip_holes:
        attributes.dig_holes(directory)
    for name in os.listdir(directory) if action.emptied_paths else ():
        with open_beneath(directory, name) as volume:
            omissions.truncate_files(action, volume)


def create_restic(job: Job) -> Restic:
    """Return restic for the job's repository. Raises Rejected if it has none."""
    if job.repository is None:
        raise Rejected("a repository is required")
    return Restic(job.repository)


def _check_not_empty(request: HelperRequest, action: SaveFiles, entry_count: int) -> None:
    if entry_count == 0 and (request.location.is_external or action.expects_files):
        raise Rejected(
            "it is empty, so its file system may not be mounted; if it is meant to be empty, "
            "write a non-empty file to it"
        )


def _check_not_removed(workspace: Workspace, directory: str, before: attributes.Inventory) -> None:
    """Reject the loss of the whole volume, which restic treats like any deleted files."""
    with contextlib.suppress(FileNotFoundError), os.scandir(directory) as entries:
        is_emptied = before.entry_count > 0 and next(entries, None) is None
        if not is_emptied and os.path.samefile(directory, workspace.open_volume()):
            return
    raise Rejected("it was emptied, removed or replaced during the backup")


def _prepare_change_detection(request: HelperRequest, parent_id: str, directory: str) -> range:
    """Return when the volume's parent snapshot was saved, if that can be relied on."""
    if mounts.find_filesystem(directory) in _RELIABLE_FILESYSTEMS:
        mounts.sync_filesystem(directory)
        with contextlib.suppress(OSError, ValueError):
            start, end, snapshot_id = _period_file(request).read_text().split()
            if snapshot_id == parent_id:
                return range(int(start), int(end))
    return range(0)


def _record_period(request: HelperRequest, snapshot_id: str, started_at_ns: int) -> None:
    # The ID comes last, so that a truncated file matches no snapshot.
    with contextlib.suppress(OSError):
        _period_file(request).write_text(f"{started_at_ns} {time.time_ns()} {snapshot_id}")


def _period_file(request: HelperRequest) -> Path:
    return Path(request.location.state_directory, "last-backup")
