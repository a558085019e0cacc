"""The drivers of exports and imports."""

from __future__ import annotations

import dataclasses
from functools import partial

from skep.domain.rows.operations import OperationPhase
from skep.domain.rows.restores import Restore
from skep.manager.operations.archives import jobs
from skep.manager.operations.archives.core import exports
from skep.manager.operations.backups.core.steps import find_job
from skep.manager.operations.core.step import Step
from skep.manager.operations.driver import Driver, Job
from skep.manager.operations.restores.driver import RESTORE, run_restore_job

EXPORT = Driver(
    phases=exports.PHASES,
    advance=exports.advance,
    fail=exports.fail,
    cancel=exports.cancel,
    find_job=find_job,
    run_job=jobs.run_export,
    needs_client=exports.needs_client,
)


def _needs_client(step: Step[Restore]) -> bool:
    is_dump = step.state.parts[0].is_dump
    last = RESTORE.phases.index(OperationPhase.LOADING if is_dump else OperationPhase.SWAPPING)
    return step.phase in RESTORE.phases[: last + 1] and (is_dump or not step.state.is_load_started)


async def _run_import(job: Job[Restore]) -> None:
    if job.operation.phase is OperationPhase.LOADING:
        await jobs.load_dump(job)
    else:
        await run_restore_job(job, partial(jobs.upload_archive, job))


IMPORT = dataclasses.replace(RESTORE, run_job=_run_import, needs_client=_needs_client)
