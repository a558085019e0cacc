"""The drivers of volume moves, and of evacuations, which consist of moves."""

from __future__ import annotations

import logging

from skep.domain.rows.moves import VolumeMove
from skep.domain.rows.operations import OperationPhase
from skep.domain.tasktext import error_text
from skep.errors import CallError, Code
from skep.manager.operations.driver import Driver, Job
from skep.manager.operations.moves.core import evacuation, steps
from skep.manager.operations.moves.transfers import Transfer

log = logging.getLogger(__name__)

# Enough for an agent to restart, or to connect to a new leader.
ATTEMPTS = 15
# The longer a pass takes, the more changes it leaves for the final pass, so it is repeated.
LIVE_PASSES, QUICK_PASS_S = 3, 5.0


async def _run_job(job: Job[VolumeMove]) -> None:
    try:
        size_bytes = await _run_phase(job)
    except CallError as error:
        message = error_text(error)
        if error.code is Code.FAILED_PRECONDITION or job.attempt + 1 >= ATTEMPTS:
            await job.commit(lambda step: steps.fail(step, message))
        else:
            log.info("operation=%s retry why=%.1000r", job.operation.id, message)
    else:
        await job.commit(lambda step: steps.finish_job(step, size_bytes))


async def _run_phase(job: Job[VolumeMove]) -> int:
    """Do the nodes' work for the current phase, and return the size of the volumes in bytes."""
    transfer, env = Transfer(job), job.execs.env
    is_final = job.operation.phase is OperationPhase.SYNCING
    # The first comparison only avoids copying in vain. The services are held during the second.
    if job.state.is_shipped_only and job.operation.phase is not OperationPhase.COPYING:
        await transfer.check_as_shipped()
    if job.operation.phase is OperationPhase.CHECKING:
        return await transfer.check()
    for _ in range(LIVE_PASSES):
        started_at = env.now()
        await transfer.copy(is_final=is_final)
        if is_final or env.now() - started_at < QUICK_PASS_S:
            break
    return job.state.size_bytes


MOVE = Driver(
    phases=steps.PHASES,
    advance=steps.advance,
    fail=steps.fail,
    cancel=steps.cancel,
    find_job=steps.find_job,
    run_job=_run_job,
)
EVACUATION = Driver(
    phases=(OperationPhase.QUEUED, OperationPhase.RUNNING),
    advance=evacuation.advance,
    fail=evacuation.fail,
    cancel=evacuation.cancel,
)
