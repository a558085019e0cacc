"""The driver of backups."""

from __future__ import annotations

from skep.domain.rows.backups import BackupRun
from skep.domain.rows.operations import OperationPhase
from skep.manager.operations.backups.adapters.backend import create_context
from skep.manager.operations.backups.core import steps
from skep.manager.operations.backups.run import BackupAttempt
from skep.manager.operations.driver import Driver, Job


async def _run_job(job: Job[BackupRun]) -> None:
    attempt = BackupAttempt(create_context(job.execs, job.term), job)
    await (attempt.undo() if job.operation.phase is OperationPhase.REVERTING else attempt.run())


BACKUP = Driver(
    phases=steps.PHASES,
    advance=steps.advance,
    fail=steps.fail,
    cancel=steps.cancel,
    find_job=steps.find_job,
    run_job=_run_job,
    recheck_s=2.0,
)
