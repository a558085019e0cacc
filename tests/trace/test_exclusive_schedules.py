"""Traces of exclusive jobs that run on a schedule or are started manually."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import Overlap, Schedule
from skep.domain.spec.service import RestartPolicy
from skep.errors import Rejected
from tests.trace.support.events import stage
from tests.trace.support.jobs import finish, migration, running_slots, start, states
from tests.trace.support.stage import Stage

__all__ = ["stage"]


@pytest.mark.parametrize(("overlap", "run"), [(Overlap.FORBID, 1), (Overlap.REPLACE, 2)])
def test_overlap_policy_decides_whether_next_run_replaces_active_run(
    stage: Stage, overlap: Overlap, run: int
) -> None:
    stage.create(migration(1, schedule=Schedule(cron="* * * * *", overlap=overlap), replicas=2))
    stage.run()
    for seconds in (40.0, 60.0):
        stage.advance(seconds)
        stage.run()
    assert running_slots(stage) == [(run, 0), (run, 1)]


def test_exclusive_job_rejects_overlap_allow(stage: Stage) -> None:
    with pytest.raises(
        Rejected, match=r"^spec\.schedule\.overlap: runs of this job must not overlap"
    ):
        stage.create(migration(1, schedule=Schedule(cron="@daily", overlap=Overlap.ALLOW)))


def test_new_spec_of_scheduled_job_waits_for_schedule(stage: Stage) -> None:
    every_minute = Schedule(cron="* * * * *")
    stage.create(migration(1, schedule=every_minute))
    stage.run()
    stage.advance(40.0)
    stage.run()
    stage.update(migration(2, schedule=every_minute))
    stage.run()
    assert states(stage) == [(1, "running")]
    stage.run_job()
    stage.run()
    finish(stage)
    assert states(stage) == [(1, "complete"), (2, "running")]


def test_forced_update_replaces_failing_run_with_single_run(stage: Stage) -> None:
    schedule, restart = Schedule(cron="0 3 * * *"), RestartPolicy(delay_ns=600 * SECOND_NS)
    stage.create(migration(1, schedule=schedule, restart=restart))
    stage.run_job()
    stage.run()
    finish(stage, TaskState.FAILED)
    stage.update(migration(2, schedule=schedule, restart=restart, force_update=1))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "running")]


def test_waiting_manual_run_survives_change_that_keeps_tasks(stage: Stage) -> None:
    """The waiting run was requested manually; it was not caused by a spec change."""
    start(stage, migration(1))
    stage.run_job()
    stage.update(migration(1, replicas=2))
    stage.run()
    assert states(stage) == [(1, "running"), (1, "waiting")]
    finish(stage)
    assert running_slots(stage) == [(2, 0), (2, 1)]
