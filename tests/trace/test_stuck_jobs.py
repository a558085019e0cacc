"""Traces of jobs with stuck runs, which must not block a run that would succeed."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import Overlap, RunState, Schedule
from skep.domain.spec.service import (
    SCHEDULED_ATTEMPTS,
    Placement,
    Resources,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
)
from skep.errors import CallError
from tests.trace.support.events import stage
from tests.trace.support.jobs import runs
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]

BROKEN = ("backup", "--password", "wrong")
REPAIRED = ("backup", "--password", "right")
DAILY = Schedule(cron="14 22 * * *")
MINUTELY = Schedule(cron="* * * * *")
TOO_MUCH = Resources(memory_bytes=1 << 50)
# The stage's clock starts at 22:13:20 UTC.
FIRST_S = 40.0


def job(schedule: Schedule | None = DAILY, **changes: Any) -> ServiceSpec:
    mode = changes.pop("mode", ServiceMode.REPLICATED_JOB)
    return spec("web", mode=mode, schedule=schedule, **{"command": BROKEN, **changes})


def states(stage: Stage) -> list[RunState]:
    return [run.state for run in runs(stage)]


def finish_tasks(stage: Stage) -> None:
    """Finish all running tasks. They fail unless they have the right password."""
    for task in stage.tasks():
        if task.status.state is TaskState.RUNNING:
            revision = stage.store.tables.revisions_of(task.service_id)
            command = next(r for r in revision if r.number == task.revision).spec.task.run.command
            is_repaired = command == REPAIRED
            stage.report(task, TaskState.COMPLETE if is_repaired else TaskState.FAILED, "exit 1")
    stage.run()


def pass_time(stage: Stage, seconds: float) -> None:
    """Advance the clock in 10 s steps, finishing running tasks after each."""
    for _ in range(int(seconds / 10)):
        stage.advance(10.0)
        stage.run()
        finish_tasks(stage)


def start_job(stage: Stage, spec: ServiceSpec) -> None:
    """Create a job and advance to the start of its first run."""
    stage.create(spec)
    stage.run()
    stage.advance(FIRST_S)
    stage.run()


def test_fixed_spec_replaces_failing_run(stage: Stage) -> None:
    """The operator does not have to wait for the next day's run either."""
    start_job(stage, job(restart=RestartPolicy(max_attempts=0)))
    pass_time(stage, 600)
    assert states(stage) == [RunState.RUNNING]
    stage.update(job(command=REPAIRED))
    stage.run()
    finish_tasks(stage)
    assert states(stage) == [RunState.REPLACED, RunState.COMPLETE]
    assert runs(stage)[0].planned_at_ns == runs(stage)[1].planned_at_ns


@pytest.mark.parametrize("state", [None, TaskState.PREPARING])
def test_new_spec_replaces_run_that_cannot_start(stage: Stage, state: TaskState | None) -> None:
    """The run either has no suitable node or is stuck pulling its image."""
    if state is None:
        start_job(stage, job(reservations=TOO_MUCH))
    else:
        stage.create(job())
        stage.settle()
        stage.advance(FIRST_S)
        stage.report(stage.task("web.0"), state)
    stage.update(job(command=REPAIRED))
    stage.run()
    finish_tasks(stage)
    assert states(stage) == [RunState.REPLACED, RunState.COMPLETE]


def test_a_task_that_runs_may_finish_with_the_old_spec(stage: Stage) -> None:
    start_job(stage, job(replicas=2, max_concurrent=1))
    stage.update(job(command=REPAIRED))
    stage.run()
    for name in ("web.0", "web.1"):
        stage.fail(name, TaskState.COMPLETE)
        stage.run()
    assert states(stage) == [RunState.COMPLETE]


def test_task_that_fails_after_fix_is_not_retried_with_old_spec(
    stage: Stage,
) -> None:
    start_job(stage, job())
    stage.update(job(command=REPAIRED))
    stage.run()
    assert states(stage) == [RunState.RUNNING]
    finish_tasks(stage)
    finish_tasks(stage)
    assert states(stage) == [RunState.REPLACED, RunState.COMPLETE]


def test_a_paused_job_is_not_run_by_a_new_spec(stage: Stage) -> None:
    start_job(stage, job())
    finish_tasks(stage)
    stage.pause_job()
    stage.update(job(command=REPAIRED))
    stage.run()
    assert states(stage) == [RunState.REPLACED]


def test_scheduled_run_fails_after_default_attempts(stage: Stage) -> None:
    """The attempts span ten minutes, to tolerate a temporary database outage."""
    start_job(stage, job())
    finish_tasks(stage)
    pass_time(stage, 580)
    assert states(stage) == [RunState.RUNNING]
    pass_time(stage, 100)
    [run] = runs(stage)
    assert (run.state, run.message) == (RunState.FAILED, "slot 0 failed: exit 1")
    assert stage.task("web.0").attempt == SCHEDULED_ATTEMPTS


def test_every_scheduled_time_gets_run_despite_earlier_failures(stage: Stage) -> None:
    start_job(stage, job(MINUTELY))
    pass_time(stage, 300)
    assert states(stage) == [*[RunState.FAILED] * 5, RunState.RUNNING]
    assert "slot 0 had not completed when the next run was due: exit 1" in runs(stage)[0].message


def test_explicit_max_attempts_blocks_next_run(stage: Stage) -> None:
    start_job(stage, job(MINUTELY, restart=RestartPolicy(max_attempts=0)))
    pass_time(stage, 1200)
    assert states(stage) == [RunState.RUNNING]
    assert stage.task("web.0").attempt > SCHEDULED_ATTEMPTS


def test_full_node_does_not_block_job_on_other_nodes(stage: Stage) -> None:
    big = spec(
        "big",
        reservations=Resources(memory_bytes=8 << 30),
        placement=Placement(constraints=("node.id==n2",)),
    )
    stage.create(big)
    reserved = Resources(memory_bytes=1 << 30)
    start_job(
        stage, job(MINUTELY, mode=ServiceMode.GLOBAL_JOB, command=REPAIRED, reservations=reserved)
    )
    pass_time(stage, 120)
    finished = [run for run in runs(stage) if not run.is_active]
    assert [(run.state, run.completed) for run in finished] == [(RunState.FAILED, 1)] * 2
    assert "insufficient resources" in finished[0].message


@pytest.mark.parametrize("schedule", [None, DAILY])
def test_manual_run_replaces_run_waiting_for_retry(stage: Stage, schedule: Schedule | None) -> None:
    start_job(stage, job(schedule, restart=RestartPolicy(max_attempts=0)))
    with pytest.raises(CallError, match="is still active"):
        stage.run_job()
    pass_time(stage, 60)
    assert stage.run_job() == 2
    with pytest.raises(CallError, match="run 2 of job 'web' is still active"):
        stage.run_job()
    stage.run()
    assert states(stage) == [RunState.REPLACED, RunState.RUNNING]


def test_new_spec_replaces_concurrent_failing_runs_with_one(stage: Stage) -> None:
    schedule = replace(MINUTELY, overlap=Overlap.ALLOW)
    start_job(stage, job(schedule, restart=RestartPolicy(max_attempts=0, delay_ns=300 * SECOND_NS)))
    pass_time(stage, 180)
    stage.update(job(schedule, command=REPAIRED))
    stage.run()
    finish_tasks(stage)
    assert states(stage) == [*[RunState.REPLACED] * 4, RunState.COMPLETE]


def test_lost_node_delays_fixed_job_for_ten_minutes(stage: Stage) -> None:
    """The lost task may still be running, but it must not block the new run forever."""
    start_job(stage, job())
    stage.set_availability("n2", Availability.PAUSE)
    stage.kill_node("n1")
    stage.run()
    stage.update(job(command=REPAIRED))
    stage.advance(570.0)
    assert states(stage) == [RunState.RUNNING]
    stage.advance(60.0)
    assert states(stage) == [RunState.REPLACED, RunState.RUNNING]
