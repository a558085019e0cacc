"""Builds exclusive and scheduled jobs, and finishes their runs."""

from __future__ import annotations

from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import JobStatus, Run, Schedule
from skep.domain.spec.service import ServiceMode, ServiceSpec
from tests.trace.support.stage import Stage, spec


def migration(version: int, **changes: Any) -> ServiceSpec:
    changes = {
        "mode": ServiceMode.REPLICATED_JOB,
        "stop_after_disconnect_ns": 10 * SECOND_NS,
        **changes,
    }
    return spec("web", command=("migrate", str(version)), **changes)


def runs(stage: Stage) -> tuple[Run, ...]:
    status = stage.service().job
    assert status is not None
    return status.runs


def states(stage: Stage) -> list[tuple[int, str]]:
    """Return the revision and state of each run."""
    return [(run.revision, run.status) for run in runs(stage)]


def running_slots(stage: Stage) -> list[tuple[int, int]]:
    """Return the run and slot of each task that is running according to its worker."""
    placed = (task for task in stage.tasks() if task.node_id in stage.workers)
    running = (task for task in placed if stage.status(task).state is TaskState.RUNNING)
    return sorted(task.run_slot for task in running)


def finish(stage: Stage, state: TaskState = TaskState.COMPLETE, slot: int | None = None) -> None:
    """Finish all running tasks, or only those in one slot."""
    for task in stage.tasks():
        if task.status.state is TaskState.RUNNING and slot in (None, task.slot):
            stage.report(task, state, "" if state is TaskState.COMPLETE else "exit 1")
    stage.run()


def start(stage: Stage, spec: ServiceSpec) -> Task:
    stage.create(spec)
    stage.run()
    return stage.tasks()[0]


def job(cron: str = "* * * * *", **changes: Any) -> ServiceSpec:
    return spec("web", mode=ServiceMode.REPLICATED_JOB, schedule=Schedule(cron=cron, **changes))


def status(stage: Stage) -> JobStatus:
    job_status = stage.service().job
    assert job_status is not None
    return job_status


def pass_time(stage: Stage, seconds: float, *, completes: bool = True) -> None:
    """Advance the clock in 10 s steps, by default completing running tasks after each."""
    for _ in range(int(seconds / 10)):
        stage.advance(10.0)
        stage.run()
        if completes:
            for task in stage.tasks():
                if task.status.state is TaskState.RUNNING:
                    stage.report(task, TaskState.COMPLETE)
        stage.run()
