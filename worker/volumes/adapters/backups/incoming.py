"""Stages the data of a restore or import, if it fits on the disk. Runs in the helper process."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from skep.errors import Rejected
from skep.runtime.pressure import Pressure
from skep.runtime.space import NoSpace, SpaceGuard
from skep.worker.volumes.adapters.backups import files, omissions, tarballs
from skep.worker.volumes.adapters.backups.protocol import HelperRequest
from skep.worker.volumes.adapters.backups.retained import KEPT
from skep.worker.volumes.adapters.backups.staging import Workspace
from skep.worker.volumes.core.jobs import (
    CheckLoad,
    Job,
    Stage,
    StageArchive,
)

_ARCHIVE = "archive"
# Data of unknown size is assumed to be at most this many times as large as the data it replaces.
_GROWTH_FACTOR = 10
# A file takes at least 512 bytes in an archive, and a whole block on disk.
_EXTRACTION_FACTOR = 8


def create_guard(action: Stage, directory: str) -> SpaceGuard:
    """Return a job's guard. Once the previous data is deleted, giving up would be worse."""
    return SpaceGuard(directory, Pressure.CRITICAL if action.discard_previous else Pressure.HIGH)


def suggest_remedy(job: Job, action: Stage, *, has_files: bool = True) -> str:
    """Return what a user can do about a job that has reached the reserve."""
    if action.requires_empty and not job.volume.driver:
        return "free some space, or select another node with --node"
    if action.requires_empty or action.discard_previous or not has_files:
        return "free some space"
    return (
        "free some space, or pass --no-retain to delete the volume's current data instead of "
        "retaining it"
    )


def must_discard(request: HelperRequest, action: Stage, workspace: Workspace) -> bool:
    """Return whether the previous files must be deleted first. Raises NoSpace if that is futile."""
    job = request.job
    source = action.snapshot_id or ("" if action.is_dump else _ARCHIVE)
    if not (directory := workspace.start_staging(job.operation_id, source)):
        return False
    previous_bytes, previous_inodes = workspace.measure()
    size_bytes, inodes = action.size_bytes, 0
    if action.snapshot_id:
        snapshot = asyncio.run(files.inspect(request, action, directory))
        size_bytes, inodes = snapshot.size_bytes, snapshot.inodes
    upper_bytes = size_bytes
    if action.is_dump or not action.snapshot_id:
        upper_bytes += _GROWTH_FACTOR * previous_bytes
    if source == _ARCHIVE and size_bytes:
        upper_bytes = min(upper_bytes, _EXTRACTION_FACTOR * size_bytes)
    if SpaceGuard(directory).fits(upper_bytes, inodes or 2 * previous_inodes):
        return False
    guard = SpaceGuard(directory, Pressure.CRITICAL)
    if not guard.fits(size_bytes - previous_bytes, inodes - previous_inodes):
        with _suggesting("it would not fit even without the current data, so free some space"):
            guard.check(size_bytes, inodes)
    return True


def stage(
    request: HelperRequest, action: Stage, workspace: Workspace, archive: Iterable[bytes]
) -> None:
    """Stage the job's data. Raises ResticError, Rejected or OSError on failure."""
    job = request.job
    if workspace.is_in_volume and action.is_dump and not action.snapshot_id:
        raise Rejected(
            "it is a mount point, so its files cannot be set aside while a dump is loaded; restore "
            "into a new volume instead"
        )
    if action.requires_empty and workspace.has_files():
        raise Rejected("it already has files, which may be newer than the backup")
    source = _ARCHIVE if isinstance(action, StageArchive) else action.snapshot_id
    source = KEPT + action.retained_id if action.retained_id else source
    if not (directory := workspace.start_staging(job.operation_id, source)):
        return
    # A canceled upload both fails the read and causes one interrupt, which may cut a revert short.
    with _reverting(workspace, job, KeyboardInterrupt), _reverting(workspace, job, BaseException):
        with _suggesting(suggest_remedy(job, action, has_files=workspace.has_files())):
            _write(request, action, workspace, directory, archive)
        workspace.finish_staging(job.operation_id, source)


@contextlib.contextmanager
def _reverting(workspace: Workspace, job: Job, error: type[BaseException]) -> Iterator[None]:
    try:
        yield
    except error:
        with contextlib.suppress(OSError):
            workspace.revert(job.operation_id)
        raise


def check_load(action: CheckLoad, workspace: Workspace) -> None:
    """Raise Rejected if loading a dump has left the mount that it stands for without data."""
    (path,) = action.emptied_paths
    # The files of a rootless container may belong to other users.
    with contextlib.suppress(PermissionError):
        with contextlib.suppress(FileNotFoundError):
            if omissions.has_data(workspace.open_volume(), path, action.mounted_paths):
                return
        raise Rejected(
            f"the restore command wrote no data to {repr(path) if path else 'it'}; mount a named "
            "volume where the service stores the dumped data, and select it with x-backup.volumes"
        )


def _write(
    request: HelperRequest,
    action: Stage,
    workspace: Workspace,
    directory: str,
    archive: Iterable[bytes],
) -> None:
    guard = create_guard(action, directory)
    # If the repository cannot be read, nothing has been deleted yet.
    snapshot = (
        asyncio.run(files.inspect(request, action, directory)) if action.snapshot_id else None
    )
    if action.discard_previous:
        workspace.clear()
    ledger = Path(request.location.reservations_directory)
    if snapshot is not None:
        with guard.reserve(ledger, snapshot.size_bytes, snapshot.inodes):
            asyncio.run(files.extract(action, snapshot, guard))
    elif isinstance(action, StageArchive):
        guard.check(action.size_bytes)
        if not tarballs.extract(archive, directory, guard):
            workspace.copy_attributes(directory, "data")
    elif action.is_dump:
        guard.check(action.size_bytes)


@contextlib.contextmanager
def _suggesting(advice: str) -> Iterator[None]:
    try:
        yield
    except NoSpace as error:
        raise NoSpace(f"{error}; {advice}") from None
