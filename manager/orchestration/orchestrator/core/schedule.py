"""Starts the runs of scheduled jobs.

For each scheduled time, the leader's clock determines whether a run starts or the time is recorded
as skipped (a "gap"). Either outcome is written together with the next scheduled time, so a new
leader neither misses nor repeats a run. If the clock was ahead and is corrected, scheduled times
that were recorded as gaps are run after all. A scheduled time is never run twice.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.jobs import Gap, GapReason, JobStatus, Overlap, Run, RunState, Schedule
from skep.domain.spec.schedules import next_run_ns
from skep.explain.conditions import explain_status
from skep.manager.orchestration.services.runs import (
    add_run,
    is_making_progress,
    replace_active_runs,
)

TasksByRun = Mapping[int, Sequence[Task]]

MINUTE_NS = 60 * SECOND_NS
DAY_NS = 24 * 60 * MINUTE_NS
# Maximum concurrent runs of one job, if its schedule allows overlap.
ACTIVE_LIMIT = 100
# Maximum scheduled times handled in one pass. The next pass handles the rest.
CATCH_UP_LIMIT = 100


def start_due_runs(service: Service, tasks: TasksByRun, clock_ns: int, now_ns: int) -> Service:
    """Return the job with runs started for all scheduled times up to `clock_ns`.

    Args:
        service: The job.
        tasks: Tasks of the job's active runs, by run number.
        clock_ns: The leader's wall clock.
        now_ns: The store's time, which never decreases. Used as the start time of new runs.
    """
    schedule, job = service.spec.schedule, service.job or JobStatus()
    if schedule is None or not schedule.cron or job.is_paused or service.is_stopped:
        return service if job.next_at_ns is None else _with_job_status(service, next_at_ns=None)
    service = replace(service, job=_adjust_for_clock(schedule, job, clock_ns))
    stuck = _stuck_runs(service, tasks, now_ns)
    for _ in range(CATCH_UP_LIMIT):
        job = service.job or JobStatus()
        if job.next_at_ns is None or job.next_at_ns > clock_ns:
            break
        service = _handle_due(service, stuck, clock_ns, now_ns)
    return service


def without_old_runs(service: Service, clock_ns: int) -> Service:
    """Return the job without the runs and gaps that exceed its history limit.

    The latest run, the latest run of the current spec, and the latest completed run are always
    retained.
    """
    job = service.job or JobStatus()
    limit = (service.spec.schedule or Schedule(cron="")).history
    finished = [run.number for run in job.runs if not run.is_active]
    required = (*job.runs[-1:], service.latest_run, job.last_complete)
    retained = {*finished[-limit:], *(run.number for run in required if run is not None)}
    runs = tuple(
        run
        for run in job.runs
        # Retain future runs so that they are not repeated after the clock is set back.
        if run.is_active or run.number in retained or (run.planned_at_ns or 0) > clock_ns
    )
    return _with_job_status(service, runs=runs, gaps=job.gaps[-limit:])


def _adjust_for_clock(schedule: Schedule, job: JobStatus, clock_ns: int) -> JobStatus:
    """Return the job with its next scheduled time, recalculated if the clock was set back."""
    if job.next_at_ns is None:
        return replace(job, next_at_ns=_next_time_after(schedule, job, clock_ns))
    ahead = [gap for gap in job.gaps if gap.last_at_ns > clock_ns]
    if ahead and _has_full_history_since(job, ahead[0]):
        from_ns = max(clock_ns, ahead[0].first_at_ns - 1)
        elapsed = [
            replace(gap, last_at_ns=_last_before(schedule, gap.first_at_ns, clock_ns + 1))
            for gap in ahead
            if gap.first_at_ns <= clock_ns
        ]
        gaps = (*(gap for gap in job.gaps if gap not in ahead), *elapsed)
        return replace(job, next_at_ns=_next_time_after(schedule, job, from_ns), gaps=gaps)
    soon_ns = _next_time_after(schedule, job, clock_ns + DAY_NS)
    if soon_ns is not None and soon_ns < job.next_at_ns:
        # The clock was ahead by a day or more. Waiting until then would stall the schedule.
        return replace(job, next_at_ns=_next_time_after(schedule, job, clock_ns))
    return job


def _has_full_history_since(job: JobStatus, gap: Gap) -> bool:
    """Return whether no runs have been pruned from the history since a gap.

    This guarantees that no run is repeated.
    """
    since = [run for run in job.runs if run.number > gap.after_run]
    return not since or len(since) == since[-1].number - gap.after_run


def _stuck_runs(service: Service, tasks: TasksByRun, now_ns: int) -> dict[int, Run]:
    """Return the stuck runs that must not block the next run, marked as failed.

    If the user has set a maximum number of attempts, a run may use all of them first.
    """
    stuck: dict[int, Run] = {}
    for run in (service.job or JobStatus()).active:
        run_tasks = tasks.get(run.number, ())
        is_delayed = any(
            task.start_at_ns is not None and task.desired_state is DesiredState.READY
            for task in run_tasks
        )
        has_attempts_left = is_delayed and service.spec.task.restart.max_attempts is not None
        if not has_attempts_left and not is_making_progress(run, run_tasks, now_ns):
            stuck[run.number] = _as_failed(run, run_tasks, now_ns)
    return stuck


def _as_failed(run: Run, tasks: Sequence[Task], now_ns: int) -> Run:
    done = {task.slot for task in tasks if task.status.state is TaskState.COMPLETE}
    incomplete = [task for task in tasks if task.slot not in done]
    failed = [
        task for task in incomplete if task.status.state in (TaskState.FAILED, TaskState.REJECTED)
    ]
    last = max(failed or incomplete or tasks, key=lambda task: (task.created_at_ns, task.attempt))
    reason = explain_status(last.status)
    return replace(
        run,
        state=RunState.FAILED,
        completed=len(done),
        exit_code=last.status.exit_code,
        finished_at_ns=now_ns,
        message=f"slot {last.slot} had not completed when the next run was due: " + reason,
    )


def _handle_due(service: Service, stuck: Mapping[int, Run], clock_ns: int, now_ns: int) -> Service:
    """Start the run that is due, or record why it was not started.

    Runs in `stuck` are failed at this point.
    """
    schedule, job = service.spec.schedule, service.job or JobStatus()
    assert schedule is not None
    assert job.next_at_ns is not None
    due_ns = job.next_at_ns
    first_at_ns = _first_within_deadline(schedule, due_ns, clock_ns)
    if first_at_ns > due_ns:
        last_at_ns = _last_before(schedule, due_ns, first_at_ns)
        reason, message = GapReason.MISSED, "no manager started it in time"
        if schedule.overlap is Overlap.REPLACE and first_at_ns <= clock_ns:
            reason, message = GapReason.SKIPPED, "the next run was also due"
        job = _with_gap(job, (due_ns, last_at_ns), reason, message)
        return replace(
            service, job=replace(job, next_at_ns=_next_time_after(schedule, job, last_at_ns))
        )
    if schedule.overlap is Overlap.FORBID:
        runs = tuple(stuck.get(run.number, run) if run.is_active else run for run in job.runs)
        if not any(run.is_active for run in runs):
            job = replace(job, runs=runs)
            service = replace(service, job=job)
    message = _skip_reason(schedule, job.active)
    if message:
        job = _with_gap(job, (due_ns, due_ns), GapReason.SKIPPED, message)
        return replace(
            service, job=replace(job, next_at_ns=_next_time_after(schedule, job, due_ns))
        )
    if schedule.overlap is Overlap.REPLACE:
        service = replace_active_runs(service, now_ns)
    service = add_run(service, now_ns, due_ns)
    return _with_job_status(service, next_at_ns=_next_time_after(schedule, job, due_ns))


def _skip_reason(schedule: Schedule, active: tuple[Run, ...]) -> str:
    """Return why a run cannot start now, or "" if it can."""
    if active and schedule.overlap is Overlap.FORBID:
        return f"run {active[-1].number} had not finished"
    if active and schedule.overlap is Overlap.QUEUE and active[-1].is_waiting:
        return f"run {active[-1].number} was already queued"
    return f"{len(active)} runs had not finished" if len(active) >= ACTIVE_LIMIT else ""


def _first_within_deadline(schedule: Schedule, due_ns: int, clock_ns: int) -> int:
    """Return the first scheduled time at or after `due_ns` that can still be run."""
    latest_ns = _last_before(schedule, due_ns, clock_ns + 1)
    if schedule.deadline_ns is None or schedule.overlap is Overlap.REPLACE:
        due_ns = latest_ns
    if schedule.deadline_ns is None or due_ns >= clock_ns - schedule.deadline_ns:
        return due_ns
    next_at_ns = next_run_ns(schedule.cron, schedule.zone, clock_ns - schedule.deadline_ns - 1)
    return latest_ns + 1 if next_at_ns is None else next_at_ns


def _last_before(schedule: Schedule, earlier_ns: int, end_ns: int) -> int:
    """Return the last scheduled time before `end_ns`.

    `earlier_ns` is a known earlier scheduled time.
    """
    while end_ns - earlier_ns > MINUTE_NS:
        middle_ns = (earlier_ns + end_ns) // 2
        next_at_ns = next_run_ns(schedule.cron, schedule.zone, middle_ns)
        if next_at_ns is not None and next_at_ns < end_ns:
            earlier_ns = next_at_ns
        else:
            end_ns = middle_ns + 1
    return earlier_ns


def _next_time_after(schedule: Schedule, job: JobStatus, after_ns: int) -> int | None:
    """Return the first scheduled time after `after_ns` that has not had a run."""
    had_run = {run.planned_at_ns for run in job.runs}
    next_at_ns = next_run_ns(schedule.cron, schedule.zone, after_ns)
    while next_at_ns in had_run and next_at_ns is not None:
        next_at_ns = next_run_ns(schedule.cron, schedule.zone, next_at_ns)
    return next_at_ns


def _with_gap(job: JobStatus, times: tuple[int, int], reason: GapReason, message: str) -> JobStatus:
    """Return the job with skipped scheduled times recorded as a gap.

    The last gap is extended if it has the same reason.
    """
    first_at_ns, last_at_ns = times
    number = job.runs[-1].number if job.runs else 0
    last = job.gaps[-1] if job.gaps else None
    if last is not None and (last.reason, last.message, last.after_run) == (
        reason,
        message,
        number,
    ):
        return replace(job, gaps=(*job.gaps[:-1], replace(last, last_at_ns=last_at_ns)))
    gap = Gap(
        reason=reason,
        first_at_ns=first_at_ns,
        last_at_ns=last_at_ns,
        after_run=number,
        message=message,
    )
    return replace(job, gaps=(*job.gaps, gap))


def _with_job_status(service: Service, **changes: object) -> Service:
    return replace(service, job=replace(service.job or JobStatus(), **changes))
