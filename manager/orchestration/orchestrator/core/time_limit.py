"""Ends the runs of a job that exceed its time limit.

The deadline is derived from the run's stored start time, so it survives a leader change. Ending a
run needs no response from its nodes. `jobs` then stops its tasks, and the next run waits for them
unless the schedule allows overlap (see `concurrency`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import replace
from skep.domain.options.values import duration_text
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import JobStatus, RunState
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.services.runs import with_run


def end_overdue_runs(
    service: Service, tasks: Mapping[int, Sequence[Task]], now_ns: int, plan: Plan
) -> Service:
    """Return the job with its overdue runs marked as timed out.

    The latest spec's limit applies, so a limit can be added to a run that is already hung. `tasks`
    maps each run number to the run's tasks.
    """
    limit_ns = service.spec.time_limit_ns
    if limit_ns is None:
        return service
    for run in (service.job or JobStatus()).active:
        if run.is_waiting:
            continue
        if now_ns < run.started_at_ns + limit_ns:
            plan.recheck(run.started_at_ns + limit_ns)
            continue
        run_tasks = tasks.get(run.number, ())
        done = {task.slot for task in run_tasks if task.status.state is TaskState.COMPLETE}
        if done and len(done) >= run.desired:
            continue
        timed_out = replace(
            run,
            state=RunState.FAILED,
            is_timed_out=True,
            completed=len(done),
            finished_at_ns=now_ns,
            message=f"exceeded its time limit of {duration_text(limit_ns)}",
        )
        service = with_run(service, timed_out)
    return service
