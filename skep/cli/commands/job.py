"""`skep job ...`."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing

from skep.cli.cluster import session
from skep.cli.commands.logs import Printer
from skep.cli.errors import Exit, Failure
from skep.cli.parser.service import (
    JobHistoryOptions,
    JobListOptions,
    JobPauseOptions,
    JobResumeOptions,
    JobRunOptions,
)
from skep.cli.terminal import output
from skep.cli.views.loglines import LogFormatter
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.messages.control import RunJobResponse, ServiceView
from skep.domain.rows.objects import Task
from skep.domain.spec.jobs import Gap, JobStatus, Run, RunState
from skep.explain import state
from skep.explain.jobs import schedule_text
from skep.explain.text import age, format_time, to_seconds
from skep.listing import filters
from skep.listing.fields import Field, Fields

POLL_INTERVAL_S = 0.2
# How long to wait for the last log lines after a run has finished.
OUTPUT_DEADLINE_S = 10.0
# Maximum number of concurrent log streams. Additional tasks wait for a free stream.
READERS_LIMIT = 50


def _job(view: ServiceView) -> JobStatus:
    return view.service.job or JobStatus()


def _last(view: ServiceView) -> Run | None:
    return view.service.latest_run


def _last_run(view: ServiceView) -> str:
    run = _last(view)
    if run is None:
        return "-"
    counts = f" ({view.completed}/{run.desired})" if run.desired != 1 else ""
    return f"{run.number} {run.status}{counts}"


def _triggers(view: ServiceView) -> str:
    schedule = view.service.spec.schedule
    if schedule is None:
        return "on deploy"
    if not schedule.cron:
        return "manual" if schedule.manual else "never"
    return f"{schedule.cron} {schedule.zone}"


def _next_run(view: ServiceView) -> str:
    job = _job(view)
    return (
        "paused"
        if job.is_paused
        else "-"
        if job.next_at_ns is None
        else format_time(job.next_at_ns)
    )


# `next` is null if no run is scheduled.
_JOBS: Fields[ServiceView] = (
    Field("id", "ID", lambda view: view.service.id),
    Field("name", "NAME", lambda view: view.service.name),
    Field("schedule", "", lambda view: getattr(view.service.spec.schedule, "cron", "")),
    Field("timezone", "", lambda view: getattr(view.service.spec.schedule, "zone", "")),
    Field("", "SCHEDULE", _triggers),
    Field("", "LAST RUN", _last_run),
    Field("", "NEXT RUN", _next_run),
    Field("paused", "", lambda view: _job(view).is_paused),
    Field("run", "", lambda view: getattr(_last(view), "number", None)),
    Field("state", "", lambda view: run.status if (run := _last(view)) else ""),
    Field("completed", "", lambda view: view.completed),
    Field("desired", "", lambda view: getattr(_last(view), "desired", 0)),
    Field("next", "", lambda view: to_seconds(_job(view).next_at_ns)),
    Field("message", "", lambda view: "; ".join(state.problems(view))),
)


@session.on_cluster
async def ls(cluster: Cluster, options: JobListOptions) -> None:
    """List jobs with their latest run and next scheduled time."""
    jobs = await cluster.jobs.list(allow_stale=options.stale)
    show(filters.services(jobs, options.filter), _JOBS, options)


def _duration(entry: Run | Gap) -> str:
    if isinstance(entry, Gap):
        return ""
    return age(((entry.finished_at_ns or time.time_ns()) - entry.started_at_ns) / 1e9)


def _exit_code(entry: Run | Gap) -> int | None:
    if isinstance(entry, Run) and entry.state is not RunState.COMPLETE:
        return entry.exit_code
    return 0 if isinstance(entry, Run) else None


# Each row is a run or a range of missed schedule times. For missed times, `run` is null and the
# range is `planned` to `planned_until`.
_RUNS: Fields[Run | Gap] = (
    Field(
        "run",
        "RUN",
        lambda entry: getattr(entry, "number", None),
        lambda number: str(number or "-"),
    ),
    Field("", "PLANNED", schedule_text),
    Field(
        "state",
        "STATE",
        lambda entry: entry.status if isinstance(entry, Run) else entry.reason.value,
    ),
    Field(
        "",
        "COMPLETED",
        lambda entry: f"{entry.completed}/{entry.desired}" if isinstance(entry, Run) else "",
    ),
    Field("", "TOOK", _duration),
    Field("exit_code", "EXIT", _exit_code),
    Field("message", "WHY", lambda entry: entry.message),
    Field(
        "planned",
        "",
        lambda entry: to_seconds(
            entry.planned_at_ns if isinstance(entry, Run) else entry.first_at_ns
        ),
    ),
    Field(
        "planned_until",
        "",
        lambda entry: to_seconds(
            entry.planned_at_ns if isinstance(entry, Run) else entry.last_at_ns
        ),
    ),
    Field(
        "started",
        "",
        lambda entry: to_seconds(entry.started_at_ns if isinstance(entry, Run) else None),
    ),
    Field(
        "ended",
        "",
        lambda entry: to_seconds(entry.finished_at_ns if isinstance(entry, Run) else None),
    ),
    Field("completed", "", lambda entry: getattr(entry, "completed", 0)),
    Field("desired", "", lambda entry: getattr(entry, "desired", 0)),
)


@session.on_cluster
async def history(cluster: Cluster, options: JobHistoryOptions) -> None:
    """List a job's runs and skipped schedule times, latest first."""
    service = (await cluster.services.get(options.ref, allow_stale=options.stale)).service
    if not service.spec.mode.is_job:
        raise Failure(f"{service.name} is not a job: its mode is '{service.spec.mode.value}'")
    job = service.job or JobStatus()
    ordered: list[tuple[int, int, Run | Gap]] = [
        *((run.planned_at_ns or run.started_at_ns, run.number, run) for run in job.runs),
        *((gap.first_at_ns, gap.after_run, gap) for gap in job.gaps),
    ]
    ordered.sort(key=lambda entry: entry[:2], reverse=True)
    show([entry for _, _, entry in ordered], _RUNS, options, key="run")


def run(options: JobRunOptions) -> None:
    """Run a job immediately. With --wait, stream its logs and propagate its exit code."""
    finished: list[Run] = []

    async def script(cluster: Cluster) -> None:
        started = await cluster.jobs.start(options.ref)
        if not options.wait:
            print(started.run, flush=True)
        await _report_blocking_runs(cluster, started)
        if not options.wait:
            return
        output.note(f"{started.name}: run {started.run}")
        finished.append(await _follow(cluster, started, options.timeout))

    session.run(options, script)
    if finished:
        _check_result(finished[0])


async def _report_blocking_runs(cluster: Cluster, started: RunJobResponse) -> None:
    """Print any earlier runs that are blocking this run."""
    job = (await cluster.services.get(started.service_id)).service.job or JobStatus()
    if job.waiting is not None and job.waiting.number == started.run:
        for earlier in job.active[: job.active.index(job.waiting)]:
            output.note(
                f"run {started.run} will start after run {earlier.number} finishes, because this "
                f"job does not allow concurrent runs; see: skep service why {started.name}"
            )


def _check_result(run: Run) -> None:
    """Raise Failure or SystemExit if the run did not complete."""
    if run.state is RunState.REPLACED:
        raise Failure(f"run {run.number}: {run.message}", Exit.REFUSED)
    if run.state is RunState.FAILED:
        if run.exit_code is None:
            raise Failure(f"run {run.number}: {run.message}")
        output.note(f"skep: run {run.number}: {run.message}")
        raise SystemExit(run.exit_code)


async def _follow(cluster: Cluster, started: RunJobResponse, timeout_s: float | None) -> Run:
    """Stream the logs of a run's tasks until it finishes, and return the run."""
    printer = Printer(LogFormatter(raw=True, timestamps=False, no_trunc=False), follow=True)
    semaphore = asyncio.Semaphore(READERS_LIMIT)
    readers: dict[str, asyncio.Task[None]] = {}

    async def read(task: Task) -> None:
        async with semaphore, aclosing(cluster.logs(tasks=[task.id], follow=True)) as events:
            async for event in events:
                printer.add(event)

    async def start_readers() -> None:
        for task in await cluster.tasks.list(service=started.service_id, all=True):
            if task.run == started.run and task.node_id is not None and task.id not in readers:
                readers[task.id] = asyncio.create_task(read(task))

    async def poll_tasks() -> None:
        while True:
            await start_readers()
            await asyncio.sleep(POLL_INTERVAL_S)

    poller = asyncio.create_task(poll_tasks())
    try:
        run = await cluster.jobs.wait(started.service_id, started.run, timeout_s=timeout_s)
        poller.cancel()
        await start_readers()
        if readers:
            await asyncio.wait(readers.values(), timeout=OUTPUT_DEADLINE_S)
    finally:
        tasks = (poller, *readers.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return run


@session.on_cluster
async def pause(cluster: Cluster, options: JobPauseOptions) -> None:
    """Pause job schedules. Active runs continue."""
    for ref in options.refs:
        print((await cluster.jobs.pause(ref)).name)


@session.on_cluster
async def resume(cluster: Cluster, options: JobResumeOptions) -> None:
    """Resume job schedules."""
    for ref in options.refs:
        print((await cluster.jobs.resume(ref)).name)
