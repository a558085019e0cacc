"""Stages the data of a restore or import, if it fits on the disk. Runs in the helper process."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from skep.domain.messages.backups import BackupAction, BackupJob
from skep.errors import Rejected
from skep.runtime.pressure import Pressure
from skep.runtime.space import NoSpace, SpaceGuard
from skep.worker.volumes.adapters.backups import files, omissions, tarballs
from skep.worker.volumes.adapters.backups.protocol import HelperRequest
from skep.worker.volumes.adapters.backups.retained import KEPT
from skep.worker.volumes.adapters.backups.staging import Workspace

_ARCHIVE = "archive"
# Data of unknown size is assumed to be at most this many times as large as the data it replaces.
_GROWTH_FACTOR = 10
# A file takes at least 512 bytes in an archive, and a whole block on disk.
_EXTRACTION_FACTOR = 8


def create_guard(job: BackupJob, directory: str) -> SpaceGuard:
    """Return a job's guard. Once the previous data is deleted, giving up would be worse."""
    return SpaceGuard(directory, Pressure.CRITICAL if job.discard_previous else Pressure.HIGH)


def suggest_remedy(job: BackupJob, *, has_files: bool = True) -> str:
    """Return what a user can do about a job that has reached the reserve."""
    if job.requires_empty and not job.driver:
        return "free some space, or select another node with --node"
    if job.requires_empty or job.discard_previous or not has_files:
        return "free some space"
    return (
        "free some space, or pass --no-retain to delete the volume's current data instead of "
        "retaining it"
    )


def must_discard(request: HelperRequest, workspace: Workspace) -> bool:
    """Return whether the previous files must be deleted first. Raises NoSpace if that is futile."""
    job = request.job
    source = job.snapshot_id or ("" if job.is_dump else _ARCHIVE)
    if not (directory := workspace.start_staging(job.operation_id, source)):
        return False
    previous_bytes, previous_inodes = workspace.measure()
    size_bytes, inodes = job.size_bytes, 0
    if job.snapshot_id:
        snapshot = asyncio.run(files.inspect(request, directory))
        size_bytes, inodes = snapshot.size_bytes, snapshot.inodes
    upper_bytes = size_bytes
    if job.is_dump or not job.snapshot_id:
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


def stage(request: HelperRequest, workspace: Workspace, archive: Iterable[bytes]) -> None:
    """Stage the job's data. Raises ResticError, Rejected or OSError on failure."""
    job = request.job
    if workspace.is_in_volume and job.is_dump and not job.snapshot_id:
        raise Rejected(
            "it is a mount point, so its files cannot be set aside while a dump is loaded; restore "
            "into a new volume instead"
        )
    if job.requires_empty and workspace.has_files():
        raise Rejected("it already has files, which may be newer than the backup")
    source = _ARCHIVE if job.action is BackupAction.STAGE_ARCHIVE else job.snapshot_id
    source = KEPT + job.retained_id if job.retained_id else source
    if not (directory := workspace.start_staging(job.operation_id, source)):
        return
    # A canceled upload both fails the read and causes one interrupt, which may cut a revert short.
    with _reverting(workspace, job, KeyboardInterrupt), _reverting(workspace, job, BaseException):
        with _suggesting(suggest_remedy(job, has_files=workspace.has_files())):
            _write(request, workspace, directory, archive)
        workspace.finish_staging(job.operation_id, source)


@contextlib.contextmanager
def _reverting(workspace: Workspace, job: BackupJob, error: type[BaseException]) -> Iterator[None]:
    try:
        yield
    except error:
        with contextlib.suppress(OSError):
            workspace.revert(job.operation_id)
        raise


def check_load(job: BackupJob, workspace: Workspace) -> None:
    """Raise Rejected if loading a dump has left the mount that it stands for without data."""
    (path,) = job.emptied_paths
    # The files of a rootless container may belong to other users.
    with contextlib.suppress(PermissionError):
        with contextlib.suppress(FileNotFoundError):
            if omissions.has_data(workspace.open_volume(), path, job.mounted_paths):
                return
        raise Rejected(
            f"the restore command wrote no data to {repr(path) if path else 'it'}; mount a named "
            "volume where the service stores the dumped data, and select it with x-backup.volumes"
        )


def _write(
    request: HelperRequest, workspace: Workspace, directory: str, archive: Iterable[bytes]
) -> None:
    job, guard = request.job, create_guard(request.job, directory)
    # If the repository cannot be read, nothing has been deleted yet.
    snapshot = asyncio.run(files.inspect(request, directory)) if job.snapshot_id else None
    if job.discard_previous:
        workspace.clear()
    ledger = Path(request.location.reservations_directory)
    if snapshot is not None:
        with guard.reserve(ledger, snapshot.size_bytes, snapshot.inodes):
            asyncio.run(files.extract(request, snapshot, guard))
    elif job.action is BackupAction.STAGE_ARCHIVE:
        guard.check(job.size_bytes)
        if not tarballs.extract(archive, directory, guard):
            workspace.copy_attributes(directory, "data")
    elif job.is_dump:
        guard.check(job.size_bytes)


@contextlib.contextmanager
def _suggesting(advice: str) -> Iterator[None]:
    try:
        yield
    except NoSpace as error:
        raise NoSpace(f"{error}; {advice}") from None
