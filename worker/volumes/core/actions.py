"""What a job does with a copy, and how that changes the copy's marker."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.principal import Principal
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.spec.storage import Mount
from skep.worker.storage.core.copies import BACKUP_IDS_LIMIT, Marker, ReplacedFiles


class Access(enum.Enum):
    """What a job does with a copy."""

    READ = "read"
    DUMP = "dump"
    """It reads through a task, which sees the latest writes even if the directory is stale."""
    LOAD = "load"
    """It writes through a task."""
    STAGE = "stage"
    """It creates a missing volume, and leaves existing files alone."""
    REPLACE = "replace"
    REVERT = "revert"
    NONE = "none"
    """It uses only what operations have left next to the copy, so any copy will do."""


@dataclass(frozen=True)
class CopyJob:
    """The parts of a `BackupJob` or a `VolumeJob` that concern its copy."""

    access: Access
    mount: Mount
    engine: str
    expected: ExpectedCopy | None
    principal: Principal
    operation_id: str = ""
    restored_ids: tuple[str, ...] = ()
    """The snapshots that the copy holds once the job has succeeded."""
    has_result: bool = False
    """Whether the last output is a `BackupResult`."""
    is_handover: bool = False
    """Whether the job sends the final pass of a move."""
    is_exclusive: bool = False
    """Whether the job is a step toward replacing, moving or deleting the files."""
    requires_empty: bool = False
    requires_known: bool = False


def mark_before(marker: Marker, job: CopyJob) -> Marker:
    """Return a copy's marker for as long as a job may be changing its files."""
    is_repeated = marker.replaced is not None and marker.replaced.operation_id == job.operation_id
    match job.access:
        case Access.REPLACE:
            replaced = ReplacedFiles(
                operation_id=job.operation_id,
                last_writer=marker.last_writer,
                backup_ids=marker.backup_ids,
                handover=marker.handover,
            )
            if is_repeated and job.operation_id:
                replaced = marker.replaced or replaced
            return replace(
                marker,
                is_replacing=True,
                last_writer=None,
                backup_ids=(),
                handover=None,
                replaced=replaced,
            )
        case Access.REVERT if is_repeated:
            return replace(marker, is_replacing=True, backup_ids=())
        case Access.LOAD:
            return replace(marker, backup_ids=())
        case _:
            return marker


def mark_after(marker: Marker, job: CopyJob, saved_id: str) -> Marker:
    """Return a copy's marker after a job has succeeded. `saved_id` is the snapshot that it took."""
    previous, generation = marker.replaced, marker.generation + 1
    match job.access:
        case Access.REPLACE | Access.LOAD:
            return replace(
                marker, backup_ids=job.restored_ids, generation=generation, is_replacing=False
            )
        case Access.REVERT if previous is not None and previous.operation_id == job.operation_id:
            return replace(
                marker,
                last_writer=previous.last_writer,
                backup_ids=previous.backup_ids,
                handover=previous.handover,
                generation=generation,
                is_replacing=False,
                replaced=None,
            )
        case Access.READ | Access.DUMP if saved_id:
            return replace(marker, backup_ids=(*marker.backup_ids, saved_id)[-BACKUP_IDS_LIMIT:])
        case _:
            return marker
