"""The driver of restores and verifications."""

from __future__ import annotations

from skep.domain.rows.operations import OperationPhase
from skep.domain.rows.restores import Restore
from skep.manager.operations.driver import Driver, Job
from skep.manager.operations.restores.core import steps
from skep.manager.operations.restores.jobs import Upload, run_current_job

# An interrupted job is retried for about a minute, which covers the restart of an agent.
ATTEMPTS_LIMIT = 60


async def run_restore_job(job: Job[Restore], upload: Upload | None = None) -> None:
    """Run the current job of a restore, and store its result."""
    is_load = job.operation.phase is OperationPhase.LOADING
    if is_load and not await job.commit(steps.start_load):
        return
    result = await run_current_job(job.execs, job.operation, job.state, upload)
    if job.attempt >= ATTEMPTS_LIMIT:
        result = result._replace(is_interrupted=False)
    await job.commit(lambda step: steps.record_result(step, result))


RESTORE = Driver(
    phases=steps.PHASES,
    advance=steps.advance,
    fail=steps.fail,
    cancel=steps.cancel,
    find_job=steps.find_job,
    run_job=run_restore_job,
    is_urgent=steps.is_urgent,
)
