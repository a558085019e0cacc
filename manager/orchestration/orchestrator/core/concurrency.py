"""Concurrency policy for jobs that must not have overlapping runs.

The next run waits until no task of another run can still be running. It never cancels a run that
has a task in progress, because an interrupted migration may destroy data. A run that is making no
progress is replaced immediately.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import replace
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.jobs import JobStatus, Run
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.services.runs import (
    has_queue,
    is_making_progress,
    is_running,
    mark_runs_replaced,
    with_run,
)


def start_waiting_run(
    snapshot: Snapshot, service: Service, tasks: Mapping[int, Sequence[Task]]
) -> Service:
    """Return the job with its waiting run started, if the run is allowed to start.

    `tasks` maps each run number to the run's tasks.
    """
    job = service.job or JobStatus()
    if job.waiting is None:
        return service
    earlier = [run for run in job.active if run.number < job.waiting.number]
    # A queued run has the same purpose as the earlier one, so it lets that run pull its image.
    is_protected = is_making_progress if has_queue(service) else is_running
    stuck = [
        run for run in earlier if not is_protected(run, tasks.get(run.number, ()), snapshot.now_ns)
    ]
    service = mark_runs_replaced(
        service, stuck, snapshot.now_ns, f"replaced by run {job.waiting.number}"
    )
    reason = _wait_reason(snapshot, job.waiting, [run for run in earlier if run not in stuck])
    run = replace(job.waiting, message=reason)
    if not reason:
        run = replace(run, is_waiting=False, started_at_ns=snapshot.now_ns)
    return with_run(service, run)


def _wait_reason(snapshot: Snapshot, waiting: Run, earlier: Sequence[Run]) -> str:
    """Return why a run must wait, or "" if it may start."""
    if earlier:
        return f"run {earlier[0].number} has not finished"
    other_tasks = (task for task in snapshot.tasks if task.run != waiting.number)
    alive = next(filter(snapshot.is_alive, other_tasks), None)
    if alive is None:
        return ""
    return f"{alive.name} of run {alive.run} has not stopped"
