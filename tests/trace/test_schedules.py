"""Traces of scheduled jobs: when runs start, including across leader changes and clock jumps."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.spec.jobs import GapReason, JobStatus, Overlap, Run, RunState
from skep.errors import CallError
from tests.trace.support.events import stage
from tests.trace.support.jobs import job, pass_time, status
from tests.trace.support.stage import Stage

__all__ = ["stage"]

# The stage's clock starts at 22:13:20 UTC.
FIRST_S = 40.0


def time_of_day(time_ns: int | None) -> str:
    return datetime.fromtimestamp((time_ns or 0) / SECOND_NS, UTC).strftime("%H:%M")


def planned(runs: tuple[Run, ...]) -> list[str]:
    return [time_of_day(run.planned_at_ns) for run in runs]


def test_a_scheduled_job_waits_for_its_time(stage: Stage) -> None:
    stage.create(job())
    stage.run()
    assert stage.tasks() == []
    assert time_of_day(status(stage).next_at_ns) == "22:14"
    stage.advance(FIRST_S - 1.0)
    assert stage.tasks() == []
    stage.advance(1.0)
    stage.run()
    [run] = status(stage).runs
    assert (run.number, time_of_day(run.planned_at_ns), run.state) == (1, "22:14", RunState.RUNNING)
    assert time_of_day(status(stage).next_at_ns) == "22:15"


def test_only_latest_runs_are_retained(stage: Stage) -> None:
    stage.create(job(history=2))
    pass_time(stage, 300)
    assert [run.number for run in status(stage).runs] == [4, 5]


@pytest.mark.parametrize(
    ("overlap", "active", "states"),
    [
        (Overlap.FORBID, ["22:14"], [RunState.RUNNING]),
        (Overlap.ALLOW, ["22:14", "22:15", "22:16"], [RunState.RUNNING] * 3),
        (Overlap.REPLACE, ["22:16"], [RunState.REPLACED, RunState.REPLACED, RunState.RUNNING]),
    ],
)
def test_overlap(stage: Stage, overlap: Overlap, active: list[str], states: list[RunState]) -> None:
    stage.create(job(overlap=overlap))
    pass_time(stage, 180, completes=False)
    assert planned(status(stage).active) == active
    assert [run.state for run in status(stage).runs] == states
    live = [task for task in stage.tasks() if not task.is_terminal]
    assert len(live) == len(active)
    assert {task.node_id for task in live} == ({"n1", "n2"} if len(active) > 1 else {"n1"})
    gaps = [
        (gap.reason, time_of_day(gap.first_at_ns), time_of_day(gap.last_at_ns))
        for gap in status(stage).gaps
    ]
    is_forbidden = overlap is Overlap.FORBID
    assert gaps == ([(GapReason.SKIPPED, "22:15", "22:16")] if is_forbidden else [])


def test_queue_starts_a_single_run_after_the_active_run(stage: Stage) -> None:
    stage.create(job(overlap=Overlap.QUEUE))
    pass_time(stage, 180, completes=False)
    assert [run.status for run in status(stage).runs] == ["running", "waiting"]
    assert [gap.message for gap in status(stage).gaps] == ["run 2 was already queued"]
    assert stage.run_job() == 2
    assert len(stage.tasks()) == 1
    pass_time(stage, 30)
    assert [run.status for run in status(stage).runs] == ["complete", "complete"]


def test_manual_job_runs_only_on_request(stage: Stage) -> None:
    stage.create(job("", manual=True))
    pass_time(stage, 120)
    assert status(stage) == JobStatus()
    assert stage.run_job() == 1
    pass_time(stage, 20)
    assert [run.status for run in status(stage).runs] == ["complete"]


def test_a_new_leader_neither_misses_nor_repeats_a_run(stage: Stage) -> None:
    stage.create(job(history=100))
    for _ in range(60):
        stage.lead()
        stage.run()
        pass_time(stage, 10)
    assert planned(status(stage).runs) == [f"22:{minute}" for minute in range(14, 24)]


def lead_later(stage: Stage, seconds: float) -> None:
    """Start a new leader after `seconds` without one."""
    stage.clock.at += seconds
    stage.clock.timers.clear()
    stage.lead()
    stage.run()


def test_latest_missed_run_starts_late_without_deadline(stage: Stage) -> None:
    stage.create(job())
    stage.run()
    lead_later(stage, 600)
    assert planned(status(stage).runs) == ["22:23"]
    [gap] = status(stage).gaps
    assert (gap.reason, time_of_day(gap.first_at_ns), time_of_day(gap.last_at_ns)) == (
        GapReason.MISSED,
        "22:14",
        "22:22",
    )


def test_all_missed_runs_within_deadline_start(stage: Stage) -> None:
    stage.create(job(deadline_ns=200 * SECOND_NS, overlap=Overlap.ALLOW))
    stage.run()
    lead_later(stage, 600)
    assert planned(status(stage).runs) == ["22:20", "22:21", "22:22", "22:23"]
    [gap] = status(stage).gaps
    assert (gap.reason, time_of_day(gap.first_at_ns), time_of_day(gap.last_at_ns)) == (
        GapReason.MISSED,
        "22:14",
        "22:19",
    )


def test_a_daily_run_beyond_its_deadline_is_missed(stage: Stage) -> None:
    stage.create(job("0 23 * * *", deadline_ns=600 * SECOND_NS))
    stage.run()
    lead_later(stage, 4 * 3600)
    assert status(stage).runs == ()
    [gap] = status(stage).gaps
    assert (gap.reason, time_of_day(gap.first_at_ns), time_of_day(gap.last_at_ns)) == (
        GapReason.MISSED,
        "23:00",
        "23:00",
    )


@pytest.mark.parametrize("ahead_s", [300.0, 3600.0, 400 * 86400.0])
def test_temporary_forward_clock_jump_skips_no_run(stage: Stage, ahead_s: float) -> None:
    stage.create(job(history=100))
    pass_time(stage, 60)
    stage.clock.wall_offset_s = ahead_s
    stage.lead()
    stage.run()
    pass_time(stage, 10)
    stage.clock.wall_offset_s = 0.0
    stage.lead()
    stage.run()
    pass_time(stage, 600)
    times = [run.planned_at_ns or 0 for run in status(stage).runs]
    assert len(set(times)) == len(times)
    now_ns = stage.clock.wall()
    past = sorted(time for time in times if time <= now_ns)
    assert [time_of_day(time) for time in past] == [f"22:{minute}" for minute in range(14, 25)]
    assert status(stage).gaps == ()


@pytest.mark.parametrize("back_s", [0.5, 90.0, 3600.0])
def test_a_clock_that_is_set_back_repeats_no_run(stage: Stage, back_s: float) -> None:
    stage.create(job(history=1))
    pass_time(stage, 1200)
    number = status(stage).runs[-1].number
    stage.clock.wall_offset_s = -back_s
    stage.lead()
    stage.run()
    pass_time(stage, back_s)
    assert status(stage).runs[-1].number == number
    pass_time(stage, 120)
    assert status(stage).runs[-1].number == number + 2


def test_a_schedule_is_computed_again_if_the_clock_was_ahead(stage: Stage) -> None:
    stage.clock.wall_offset_s = 400 * 86400.0
    stage.create(job())
    stage.run()
    stage.clock.wall_offset_s = 0.0
    pass_time(stage, 120)
    assert len(status(stage).runs) == 2


def test_a_paused_schedule_starts_no_runs(stage: Stage) -> None:
    stage.create(job())
    pass_time(stage, 60)
    stage.pause_job()
    pass_time(stage, 300)
    assert (planned(status(stage).runs), status(stage).next_at_ns) == (["22:14"], None)
    stage.pause_job(is_paused=False)
    pass_time(stage, 60)
    assert planned(status(stage).runs) == ["22:14", "22:20"]
    assert status(stage).gaps == ()


def test_scheduled_job_can_be_run_manually(stage: Stage) -> None:
    stage.create(job("0 3 * * *"))
    assert stage.run_job() == 1
    stage.run()
    with pytest.raises(
        CallError, match="run 1 of job 'web' is still active; wait for it to finish, or"
    ):
        stage.run_job()
    pass_time(stage, 10)
    assert stage.run_job() == 2
    pass_time(stage, 10)
    assert [run.state for run in status(stage).runs] == [RunState.COMPLETE] * 2


def test_new_schedule_takes_effect_immediately(stage: Stage) -> None:
    stage.create(job("0 3 * * *"))
    stage.run()
    stage.update(job("30 22 * * *"))
    stage.run()
    assert (time_of_day(status(stage).next_at_ns), status(stage).runs) == ("22:30", ())
