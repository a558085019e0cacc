"""Decides whose turn it is among the runs of a job that must never run twice at a time.

The next run waits until no task of another one can be running. It doesn't end a run in which a task
is at work: half a migration may destroy data. One that gets nowhere gives way at once.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import replace
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.jobs import JobStatus, Run
from skep.manager.orchestrator.core.snapshot import Snapshot
from skep.manager.services.runs import ended, is_running, with_run


def take_turns(
    snapshot: Snapshot, service: Service, tasks: Mapping[int, Sequence[Task]]
) -> Service:
    """The job with its waiting run begun, if that may begin. `tasks` are those of each run."""
    job = service.job or JobStatus()
    if job.waiting is None:
        return service
    before = [run for run in job.active if run.number < job.waiting.number]
    stuck = [
        run for run in before if not is_running(run, tasks.get(run.number, ()), snapshot.now_ns)
    ]
    service = ended(service, stuck, snapshot.now_ns, f"run {job.waiting.number} has replaced it")
    why = _obstacle(snapshot, job.waiting, [run for run in before if run not in stuck])
    run = replace(job.waiting, message=why)
    if not why:
        run = replace(run, is_waiting=False, started_ns=snapshot.now_ns)
    return with_run(service, run)


def _obstacle(snapshot: Snapshot, waiting: Run, before: Sequence[Run]) -> str:
    """The reason why a run has to wait; "" if it may begin."""
    if before:
        return f"run {before[0].number} has yet to end"
    left = (task for task in snapshot.tasks if task.run != waiting.number)
    alive = next(filter(snapshot.is_alive, left), None)
    if alive is None:
        return ""
    return f"{alive.name} of run {alive.run} has yet to stop"
