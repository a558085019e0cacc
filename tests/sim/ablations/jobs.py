"""Safeguards of jobs."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from skep.domain.rows.objects import Task
from skep.domain.spec.jobs import Run
from skep.domain.spec.schedules import next_run_ns
from skep.manager.dispatcher.core import liveness
from skep.manager.orchestrator.core import concurrency, jobs, schedule
from skep.manager.services import runs
from tests.sim.ablations.ablation import Ablation


def _one_run_each(patch: pytest.MonkeyPatch) -> None:
    """A job that is due again because a clock was set back runs again."""
    patch.setattr(
        schedule,
        "_next_time_after",
        lambda schedule, _, after_ns: next_run_ns(schedule.cron, schedule.zone, after_ns),
    )


def _held_up(patch: pytest.MonkeyPatch) -> None:
    """A planned time is skipped while an earlier run is active, even if it only waits."""
    patch.setattr(schedule, "is_making_progress", lambda *_: True)


def _old_spec(patch: pytest.MonkeyPatch) -> None:
    """A run is tried again and again with the spec that it began with."""
    patch.setattr(jobs, "replace_outdated_runs", lambda service, *_: service)


def _moved(patch: pytest.MonkeyPatch) -> None:
    """A job's tasks leave a drained node like those of services."""
    patch.setattr(jobs._RunReconciler, "_may_finish_in_place", lambda *_: False)


def _half_way(patch: pytest.MonkeyPatch) -> None:
    """A newer run ends the one before it, whatever that is doing."""
    patch.setattr(concurrency, "is_running", lambda *_: False)
    patch.setattr(runs, "is_running", lambda *_: False)


def _reported(patch: pytest.MonkeyPatch) -> None:
    """Only tasks of which a worker has reported that they run count as at work."""

    def is_running(run: Run, tasks: Sequence[Task], now_ns: int) -> bool:
        return any(map(is_at_work, tasks)) or all(task.is_terminal for task in tasks)

    def is_at_work(task: Task) -> bool:
        return task.is_active_job_task and not task.is_terminal

    patch.setattr(concurrency, "is_running", is_running)
    patch.setattr(runs, "is_running", is_running)


def _beside(patch: pytest.MonkeyPatch) -> None:
    """A run begins when the one before it was ended, not when its tasks have stopped."""
    patch.setattr(concurrency, "_wait_reason", lambda _, __, before: "it runs" if before else "")


def _lost(patch: pytest.MonkeyPatch) -> None:
    """Tasks of lost nodes count as ended at once."""
    patch.setattr(liveness, "fencing_delay_s", lambda of: 0.0 if of.is_exclusive else None)


JOBS = {
    "running jobs end where they are": Ablation(
        _moved, "drained-jobs", range(2), ("has stopped sums", "was to keep")
    ),
    "failing runs don't hold up the next ones": Ablation(
        _held_up, "repaired-jobs", range(1), ("was held up by a run that failed",)
    ),
    "a new spec replaces a run in which nothing runs": Ablation(
        _old_spec, "repaired-jobs", range(1), ("repaired jobs run",)
    ),
    # A planned time has only one run. That a clock that was ahead costs no run is tested in
    # `tests/trace/test_schedules.py`.
    "one run for a planned time": Ablation(
        _one_run_each, "clocks-set-back", range(5), ("two runs for one planned time",)
    ),
    "a newer run ends no task that is at work": Ablation(
        _half_way, "taking-turns", range(3), ("which is at work",)
    ),
    "a task that may have begun counts as at work": Ablation(
        _reported, "taking-turns", range(10), ("which is at work",)
    ),
    "a run begins when no task of another one can be at work": Ablation(
        _beside, "taking-turns", range(21, 31), ("starts beside",)
    ),
    "a lost job's next attempt waits until it has certainly ended": Ablation(
        _lost, "taking-turns", range(1, 9), ("beside",)
    ),
}
