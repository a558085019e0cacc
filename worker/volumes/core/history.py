"""How a job changes the history in its copy's marker."""

from __future__ import annotations

from skep.domain.base import replace
from skep.worker.storage.core.copies import BACKUP_IDS_LIMIT, Marker, ReplacedFiles
from skep.worker.volumes.core.jobs import (
    Access,
    Action,
    Job,
    LoadDump,
    Swap,
)


def mark_before(marker: Marker, job: Job) -> Marker:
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


def mark_after(marker: Marker, job: Job, saved_id: str, staged_id: str) -> Marker:
    """Return a copy's marker after a job has succeeded.

    `saved_id` is the snapshot that it took, and `staged_id` the one that its operation has staged.
    """
    previous, generation = marker.replaced, marker.generation + 1
    match job.access:
        case Access.REPLACE | Access.LOAD:
            restored = _list_restored(job.action, staged_id)
            return replace(marker, backup_ids=restored, generation=generation, is_replacing=False)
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


def _list_restored(action: Action, staged_id: str) -> tuple[str, ...]:
    """Return the snapshots that a copy holds after an action."""
    if isinstance(action, LoadDump):
        return tuple(dict.fromkeys(filter(None, (staged_id, action.snapshot_id))))
    return (staged_id,) if staged_id and isinstance(action, Swap) and not action.is_dump else ()
