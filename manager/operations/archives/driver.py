"""The drivers of exports and imports."""

from __future__ import annotations

from skep.domain.rows.operations import OperationPhase
from skep.domain.rows.restores import Restore
from skep.manager.operations.archives import jobs
from skep.manager.operations.archives.core import exports, imports
from skep.manager.operations.backups.core.steps import find_job
from skep.manager.operations.core.step import Step
from skep.manager.operations.driver import Driver, Job
from skep.manager.operations.restores.driver import RESTORE

EXPORT = Driver(
    phases=exports.PHASES,
    advance=exports.advance,
    fail=exports.fail,
    cancel=exports.cancel,
    find_job=find_job,
    run_job=jobs.run_export,
    needs_client=exports.needs_client,
    is_admin_only=False,
)

_FILES: Driver[Restore] = Driver(
    phases=imports.FILE_PHASES,
    advance=imports.advance,
    fail=imports.fail,
    cancel=imports.cancel,
    find_job=lambda step: step.phase if step.phase is OperationPhase.COPYING else None,
)
_UNTIL_LOADED = RESTORE.phases[: RESTORE.phases.index(OperationPhase.LOADING) + 1]


def _select(step: Step[Restore]) -> Driver[Restore]:
    return RESTORE if step.state.parts[0].is_dump else _FILES


def _needs_client(step: Step[Restore]) -> bool:
    return step.phase in _UNTIL_LOADED if step.state.parts[0].is_dump else not step.state.is_swapped


async def _run_import(job: Job[Restore]) -> None:
    if not job.state.parts[0].is_dump:
        await jobs.import_files(job)
    elif job.operation.phase is OperationPhase.LOADING:
        await jobs.load_dump(job)
    else:
        assert RESTORE.run_job is not None
        await RESTORE.run_job(job)


IMPORT: Driver[Restore] = Driver(
    phases=tuple(dict.fromkeys((*RESTORE.phases, *_FILES.phases))),
    advance=lambda step: _select(step).advance(step),
    fail=lambda step, error: _select(step).fail(step, error),
    cancel=lambda step, force: _select(step).cancel(step, force),
    find_job=lambda step: _select(step).find_job(step),
    run_job=_run_import,
    needs_client=_needs_client,
    is_admin_only=False,
    is_urgent=lambda step: _select(step).is_urgent(step),
)
