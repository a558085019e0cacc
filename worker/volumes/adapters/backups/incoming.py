"""Stages the data of a restore or import, if it fits on the disk. Runs in the helper process."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from skep.errors import Rejected
from skep.runtime.space import NoSpace, SpaceGuard
from skep.worker.volumes.adapters.backups import files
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


def must_discard(request: HelperRequest, action: Stage, workspace: Workspace) -> bool:
    """Return whether the previous files must be deleted first. Raises NoSpace if that is futile."""
    _check_volume(action, workspace)
    if not (action.snapshot_id or action.size_bytes):
        return False
    source = action.snapshot_id or ("" if action.is_dump else _ARCHIVE)
    if not (directory := workspace.start_staging(request.job.operation_id, source)):
        return False
    _, need = _inspect(request, action, directory)
    guard = SpaceGuard(directory)
    if _fits_only_alone(guard, workspace, *need):
        return True
    with _suggesting("it would not fit even without the current data, so free some space"):
        guard.check(*need)
    return False


def stage(
    request: HelperRequest, action: Stage, workspace: Workspace, archive: Iterable[bytes]
) -> None:
    """Stage the job's data. Raises ResticError, Rejected or OSError on failure."""
    job = request.job
    _check_volume(action, workspace)
    source = _ARCHIVE if isinstance(action, StageArchive) else action.snapshot_id
    source = KEPT + action.retained_id if action.retained_id else source
    if not (directory := workspace.start_staging(job.operation_id, source)):
        return
    # A canceled upload both fails the read and causes one interrupt, which may cut a revert short.
    with _reverting(workspace, job, KeyboardInterrupt), _reverting(workspace, job, BaseException):
        if action.snapshot_id or action.is_dump or source == _ARCHIVE:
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
            if files.has_data(workspace.open_volume(), path, action.mounted_paths):
                return
        raise Rejected(
            f"the restore command wrote no data to {repr(path) if path else 'it'}; mount a named "
            "volume where the service stores the dumped data, and select it with x-backup.volumes"
        )


def _check_volume(action: Stage, workspace: Workspace) -> None:
    if workspace.is_in_volume and action.is_dump and not action.snapshot_id:
        raise Rejected(
            "it is a mount point, so its files cannot be set aside while a dump is loaded; restore "
            "into a new volume instead"
        )
    if action.requires_empty and workspace.has_files():
        raise Rejected("it already has files, which may be newer than the backup")


def _inspect(
    request: HelperRequest, action: Stage, directory: str
) -> tuple[files.Snapshot | None, tuple[int, int]]:
    """Return the snapshot to stage, if any, and the bytes and inodes that it is known to need."""
    if not action.snapshot_id:
        return None, (action.size_bytes, 0)
    snapshot = asyncio.run(files.inspect(request.job, action, directory))
    return snapshot, (snapshot.size_bytes, snapshot.inodes)


def _fits_only_alone(guard: SpaceGuard, workspace: Workspace, size_bytes: int, inodes: int) -> bool:
    """Return whether data of a known size fits if, and only if, the volume is emptied first."""
    if not (size_bytes or inodes) or guard.fits(size_bytes, inodes):
        return False
    freed_bytes, freed_inodes = workspace.measure()
    return guard.fits(size_bytes - freed_bytes, inodes - freed_inodes)


def _write(
    request: HelperRequest,
    action: Stage,
    workspace: Workspace,
    directory: str,
    archive: Iterable[bytes],
) -> None:
    guard, remedy = SpaceGuard(directory), "free some space"
    snapshot, need = _inspect(request, action, directory)
    # The free space may have changed since `must_discard`.
    if action.can_discard and _fits_only_alone(guard, workspace, *need):
        if action.discard_previous:
            workspace.clear()
        else:
            remedy += (
                ", or pass --no-retain to delete the volume's current data first, which cannot be "
                "undone if the restore fails"
            )
    elif action.requires_empty and not request.job.volume.driver:
        remedy += ", or select another node with --node"
    with _suggesting(remedy):
        guard.check(*need)
        if snapshot is not None:
            with guard.reserve(Path(request.location.reservations_directory), *need):
                asyncio.run(files.extract(action, snapshot, guard))
        elif isinstance(action, StageArchive) and not files.extract_archive(
            archive, directory, guard
        ):
            workspace.copy_attributes(directory, "data")


@contextlib.contextmanager
def _suggesting(advice: str) -> Iterator[None]:
    try:
        yield
    except NoSpace as error:
        raise NoSpace(f"{error}; {advice}") from None
