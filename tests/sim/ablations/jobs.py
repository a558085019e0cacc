"""Ablations of job safeguards."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from skep.domain.rows.objects import Service, Task
from skep.domain.spec.jobs import Run
from skep.domain.spec.schedules import next_run_ns
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core import liveness
from skep.manager.orchestration.orchestrator.core import concurrency, jobs, schedule
from skep.manager.orchestration.services import runs
from skep.manager.orchestration.volumes import writers
from tests.sim.ablations.ablation import Ablation


def _repeat_scheduled_times(patch: pytest.MonkeyPatch) -> None:
    """Run a job again when a clock that was set back makes it due again."""
    patch.setattr(
        schedule,
        "_next_time_after",
        lambda schedule, _, after_ns: next_run_ns(schedule.cron, schedule.zone, after_ns),
    )


def _block_on_waiting_runs(patch: pytest.MonkeyPatch) -> None:
    """Skip a scheduled time while an earlier run is active, even if it is only waiting."""
    patch.setattr(schedule, "is_making_progress", lambda *_: True)


def _keep_outdated_runs(patch: pytest.MonkeyPatch) -> None:
    """Keep retrying a run with the spec it started with."""
    patch.setattr(jobs, "replace_outdated_runs", lambda service, *_: service)


def _start_queued_runs(patch: pytest.MonkeyPatch) -> None:
    """Start a run at once, although its job queues runs."""
    patch.setattr(runs, "has_queue", lambda _: False)


def _evict_job_tasks(patch: pytest.MonkeyPatch) -> None:
    """Evict a job's tasks from a drained node, like a service's tasks."""
    patch.setattr(jobs._RunReconciler, "_may_finish_in_place", lambda *_: False)


def _interrupt_runs(patch: pytest.MonkeyPatch) -> None:
    """Let a new run stop the previous run, even if it is in progress."""
    patch.setattr(concurrency, "is_running", lambda *_: False)
    patch.setattr(runs, "is_running", lambda *_: False)


def _trust_reported_state(patch: pytest.MonkeyPatch) -> None:
    """Count a task as running only once its worker has reported that."""

    def is_running(run: Run, tasks: Sequence[Task], now_ns: int) -> bool:
        return any(map(is_active, tasks)) or all(task.is_terminal for task in tasks)

    def is_active(task: Task) -> bool:
        return task.is_active_job_task and not task.is_terminal

    patch.setattr(concurrency, "is_running", is_running)
    patch.setattr(runs, "is_running", is_running)


def _overlap_runs(patch: pytest.MonkeyPatch) -> None:
    """Start a run as soon as the previous run is canceled, before its tasks have stopped."""
    patch.setattr(concurrency, "_wait_reason", lambda _, __, before: "it runs" if before else "")


def _skip_fencing_delay(patch: pytest.MonkeyPatch) -> None:
    """Treat tasks on lost nodes as exited immediately."""
    patch.setattr(liveness, "fencing_delay_s", lambda of: 0.0 if of.is_exclusive else None)


def _ignore_one_off_writers(patch: pytest.MonkeyPatch) -> None:
    """Start a single writer while a one-off run executes its default command."""
    patch.setattr(writers, "find_excluding_runs", lambda *_: ())


def _ignore_early_runs(patch: pytest.MonkeyPatch) -> None:
    """Exclude a single writer only by the runs that were started after it was created."""
    find_runs = writers.find_excluding_runs

    def find_later_runs(view: View, service: Service) -> list[Service]:
        return [
            run for run in find_runs(view, service) if run.created_at_ns > service.created_at_ns
        ]

    patch.setattr(writers, "find_excluding_runs", find_later_runs)


def _ignore_takeovers(patch: pytest.MonkeyPatch) -> None:
    """Start a service on a volume that it takes over from a run of another service."""
    patch.setattr(writers, "_takes_over_storage", lambda *_: False)


JOBS = {
    "a new writer waits for a run of the previous one": Ablation(
        _ignore_takeovers, "one-off-runs", range(2), ("alongside",)
    ),
    "a single writer waits for a run that preceded it": Ablation(
        _ignore_early_runs, "one-off-runs", range(2), ("alongside",)
    ),
    "a single writer waits for a run of its default command": Ablation(
        _ignore_one_off_writers, "one-off-runs", range(2), ("alongside",)
    ),
    "running jobs finish in place": Ablation(
        _evict_job_tasks,
        "drained-jobs",
        range(2),
        ("has stopped sums", "serving slots, expected at least"),
    ),
    "failing runs do not block later runs": Ablation(
        _block_on_waiting_runs, "repaired-jobs", range(1), ("was blocked by a failed run",)
    ),
    "a new spec replaces an idle run": Ablation(
        _keep_outdated_runs, "repaired-jobs", range(1), ("repaired jobs run",)
    ),
    # A scheduled time has only one run. `tests/trace/test_schedules.py` verifies that no run is
    # lost when a clock was ahead.
    "one run per scheduled time": Ablation(
        _repeat_scheduled_times, "clocks-set-back", range(5), ("two runs for one scheduled time",)
    ),
    "a queued run waits for the active run": Ablation(
        _start_queued_runs, "few-jobs-on-time", range(3, 8), ("alongside",)
    ),
    "a new run does not stop running tasks": Ablation(
        _interrupt_runs, "taking-turns", range(3), ("while it is running",)
    ),
    "a task that may have started counts as running": Ablation(
        _trust_reported_state, "taking-turns", range(10), ("while it is running",)
    ),
    "a run waits for the previous run's tasks": Ablation(
        _overlap_runs, "taking-turns", range(24, 34), ("starts alongside",)
    ),
    "a lost job is retried only after fencing": Ablation(
        _skip_fencing_delay, "taking-turns", range(1, 9), ("alongside",)
    ),
}
