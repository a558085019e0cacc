"""Ablations of the checks with which a node compares its copies with the leader's record."""

from __future__ import annotations

from skep.worker.storage.core import copies
from skep.worker.volumes import runner as jobs
from skep.worker.volumes.tracker import CopyTracker
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.copy_checks import NOT_RECORDED, STARTED_WITHOUT_DATA, WRONG_COPY


async def _skip(*_: object) -> str:
    return ""


COPY_CHECKS = {
    "a node inspects a task's copies again when it starts the task": Ablation(
        lambda patch: patch.setattr(CopyTracker, "before_start", _skip),
        "last-moment",
        range(3),
        (STARTED_WITHOUT_DATA,),
    ),
    "a task starts only after the leader has recorded its copies": Ablation(
        lambda patch: patch.setattr(CopyTracker, "_find_unrecorded", lambda *_: ""),
        "unrecorded-copy",
        range(3),
        (NOT_RECORDED,),
    ),
    "a directory that was copied before the last write is stale": Ablation(
        lambda patch: patch.setattr(copies, "is_stale", lambda *_: False),
        "stale-data-root",
        range(1),
        (STARTED_WITHOUT_DATA,),
    ),
    "a task waits for the mount point of its host path": Ablation(
        lambda patch: patch.setattr(copies, "find_path_problem", lambda *_: ""),
        "late-disk",
        range(1),
        ("a task started without its disk",),
    ),
    "a job fails on another copy than the recorded one": Ablation(
        lambda patch: patch.setattr(jobs, "_begin", _skip),
        "replaced-before-jobs",
        range(3),
        (WRONG_COPY,),
    ),
    "a node deletes only the recorded copy": Ablation(
        lambda patch: patch.setattr(
            jobs.JobRunner, "remove", lambda _, delete, volume: delete(volume)
        ),
        "replaced-before-jobs",
        range(3),
        (WRONG_COPY,),
    ),
}
