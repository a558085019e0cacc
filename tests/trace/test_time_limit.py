"""Traces of job runs that exceed their time limit."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceSpec
from tests.trace.support import stacks
from tests.trace.support.events import stage
from tests.trace.support.jobs import job, pass_time, status
from tests.trace.support.stacks import deploy_shop, ordered_shop, stack_update
from tests.trace.support.stage import Stage

__all__ = ["stage"]


def limited(spec: ServiceSpec, limit_s: int = 30) -> ServiceSpec:
    return replace(spec, time_limit_ns=limit_s * SECOND_NS)


def test_a_hung_run_does_not_block_the_schedule_across_a_leader_change(stage: Stage) -> None:
    stage.create(limited(job()))
    pass_time(stage, 60, completes=False)
    assert [run.status for run in status(stage).runs] == ["running"]
    stage.lead()
    pass_time(stage, 50, completes=False)
    assert [run.status for run in status(stage).runs] == ["timed out", "running"]
    assert [task.run for task in stage.tasks() if not task.is_terminal] == [2]


def test_the_next_run_waits_until_the_timed_out_task_has_stopped(stage: Stage) -> None:
    stage.create(limited(job(), 55))
    pass_time(stage, 40, completes=False)
    # The worker does not report anything in the meantime.
    stage.advance(56.0)
    stage.advance(50.0)
    assert [run.status for run in status(stage).runs] == ["timed out", "waiting"]
    stage.run()
    assert status(stage).runs[-1].status == "running"


def test_a_migration_that_times_out_fails_the_deploy(stage: Stage) -> None:
    deploy_shop(stage)
    shop = ordered_shop(2)
    services = tuple(limited(spec) if spec.mode.is_job else spec for spec in shop.services)
    stage.deploy(replace(shop, services=services))
    stage.run()
    task = stacks.migration(stage)
    pass_time(stage, 60, completes=False)
    assert stage.status(task).state is TaskState.SHUTDOWN
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert "time limit of 30s" in stack_update(stage).reason
    assert stacks.commands(stage, "web") == {"1"}
