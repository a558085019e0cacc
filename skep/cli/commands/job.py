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
from skep.cli.views.loglines import Looks
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.messages.control import RunJobResponse, ServiceView
from skep.domain.rows.objects import Task
from skep.domain.spec.jobs import Gap, JobStatus, Run, RunState
from skep.explain import state
from skep.explain.jobs import planned_text
from skep.explain.text import age, clock, seconds
from skep.listing import filters
from skep.listing.fields import Field, Fields

LOOK_PERIOD_S = 0.2
# After the end of a run, its last lines may take this long to arrive.
OUTPUT_DEADLINE_S = 10.0
# Streams of output at a time; further tasks have their turn when others have ended.
READERS_LIMIT = 50


def _job(view: ServiceView) -> JobStatus:
    return view.service.job or JobStatus()


def _last(view: ServiceView) -> Run | None:
    return view.service.newest_run


def _last_run(view: ServiceView) -> str:
    run = _last(view)
    if run is None:
        return "-"
    counts = f" ({view.completed}/{run.wanted})" if run.wanted != 1 else ""
    return f"{run.number} {run.status}{counts}"


def _next_run(view: ServiceView) -> str:
    job = _job(view)
    return "paused" if job.is_paused else "-" if job.next_ns is None else clock(job.next_ns)


# `next` is null where nothing is planned.
_JOBS: Fields[ServiceView] = (
    Field("id", "ID", lambda view: view.service.id),
    Field("name", "NAME", lambda view: view.service.name),
    Field("schedule", "", lambda view: getattr(view.service.spec.schedule, "cron", "")),
    Field("zone", "", lambda view: getattr(view.service.spec.schedule, "zone", "")),
    Field(
        "",
        "SCHEDULE",
        lambda view: f"{s.cron} {s.zone}" if (s := view.service.spec.schedule) else "-",
    ),
    Field("", "LAST RUN", _last_run),
    Field("", "NEXT RUN", _next_run),
    Field("paused", "", lambda view: _job(view).is_paused),
    Field("run", "", lambda view: getattr(_last(view), "number", None)),
    Field("state", "", lambda view: run.status if (run := _last(view)) else ""),
    Field("completed", "", lambda view: view.completed),
    Field("wanted", "", lambda view: getattr(_last(view), "wanted", 0)),
    Field("next", "", lambda view: seconds(_job(view).next_ns)),
    Field("message", "", lambda view: "; ".join(state.problems(view))),
)


@session.on_cluster
async def ls(cluster: Cluster, options: JobListOptions) -> None:
    """List jobs with their newest run and the next planned time."""
    found = await cluster.jobs.list(is_stale=options.stale)
    show(filters.services(found, options.filter), _JOBS, options)


def _took(of: Run | Gap) -> str:
    if isinstance(of, Gap):
        return ""
    return age(((of.ended_ns or time.time_ns()) - of.started_ns) / 1e9)


def _exit_code(of: Run | Gap) -> int | None:
    if isinstance(of, Run) and of.state is not RunState.COMPLETE:
        return of.exit_code
    return 0 if isinstance(of, Run) else None


# Runs, and planned times without one, whose `run` is null: from `planned` to `planned_until`.
_RUNS: Fields[Run | Gap] = (
    Field("run", "RUN", lambda of: getattr(of, "number", None), lambda number: str(number or "-")),
    Field("", "PLANNED", planned_text),
    Field("state", "STATE", lambda of: of.status if isinstance(of, Run) else of.reason.value),
    Field("", "COMPLETED", lambda of: f"{of.completed}/{of.wanted}" if isinstance(of, Run) else ""),
    Field("", "TOOK", _took),
    Field("exit_code", "EXIT", _exit_code),
    Field("message", "WHY", lambda of: of.message),
    Field("planned", "", lambda of: seconds(of.planned_ns if isinstance(of, Run) else of.first_ns)),
    Field(
        "planned_until",
        "",
        lambda of: seconds(of.planned_ns if isinstance(of, Run) else of.last_ns),
    ),
    Field("started", "", lambda of: seconds(getattr(of, "started_ns", None))),
    Field("ended", "", lambda of: seconds(getattr(of, "ended_ns", None))),
    Field("completed", "", lambda of: getattr(of, "completed", 0)),
    Field("wanted", "", lambda of: getattr(of, "wanted", 0)),
)


@session.on_cluster
async def history(cluster: Cluster, options: JobHistoryOptions) -> None:
    """List a job's runs, the newest first, and the planned times that had none."""
    service = (await cluster.services.get(options.ref, is_stale=options.stale)).service
    if not service.spec.mode.is_job:
        raise Failure(f"{service.name} is no job: it is in mode '{service.spec.mode.value}'")
    job = service.job or JobStatus()
    ordered: list[tuple[int, int, Run | Gap]] = [
        *((run.planned_ns or run.started_ns, run.number, run) for run in job.runs),
        *((gap.first_ns, gap.after_run, gap) for gap in job.gaps),
    ]
    ordered.sort(key=lambda each: each[:2], reverse=True)
    show([each for _, _, each in ordered], _RUNS, options, key="run")


def run(options: JobRunOptions) -> None:
    """Run a job now. With --wait, its output and its exit code are this command's."""
    ended: list[Run] = []

    async def script(cluster: Cluster) -> None:
        began = await cluster.jobs.start(options.ref)
        if not options.wait:
            print(began.run, flush=True)
        await _note_earlier(cluster, began)
        if not options.wait:
            return
        output.note(f"{began.name}: run {began.run}")
        ended.append(await _follow(cluster, began, options.timeout))

    session.run(options, script)
    if ended:
        _end(ended[0])


async def _note_earlier(cluster: Cluster, began: RunJobResponse) -> None:
    """Say for which runs this one waits, if any."""
    job = (await cluster.services.get(began.service_id)).service.job or JobStatus()
    if job.waiting is not None and job.waiting.number == began.run:
        for before in job.active[: job.active.index(job.waiting)]:
            output.note(
                f"run {began.run} begins when run {before.number} has ended, since this job must "
                f"never run twice at a time; see: skep service why {began.name}"
            )


def _end(run: Run) -> None:
    """Raises Failure or SystemExit for a run that has not completed."""
    if run.state is RunState.REPLACED:
        raise Failure(f"run {run.number}: {run.message}", Exit.REFUSED)
    if run.state is RunState.FAILED:
        if run.exit_code is None:
            raise Failure(f"run {run.number}: {run.message}")
        output.note(f"skep: run {run.number}: {run.message}")
        raise SystemExit(run.exit_code)


async def _follow(cluster: Cluster, began: RunJobResponse, timeout_s: float | None) -> Run:
    """Print the output of a run's tasks until it has ended."""
    printer = Printer(Looks(is_raw=True, is_timed=False, is_whole=False), is_follow=True)
    room = asyncio.Semaphore(READERS_LIMIT)
    readers: dict[str, asyncio.Task[None]] = {}

    async def read(task: Task) -> None:
        async with room, aclosing(cluster.logs(tasks=[task.id], is_follow=True)) as events:
            async for event in events:
                printer.take(event)

    async def look() -> None:
        for task in await cluster.tasks.list(service=began.service_id, is_all=True):
            if task.run == began.run and task.node_id is not None and task.id not in readers:
                readers[task.id] = asyncio.create_task(read(task))

    async def keep_looking() -> None:
        while True:
            await look()
            await asyncio.sleep(LOOK_PERIOD_S)

    looking = asyncio.create_task(keep_looking())
    try:
        run = await cluster.jobs.wait(began.service_id, began.run, timeout_s=timeout_s)
        looking.cancel()
        await look()
        if readers:
            await asyncio.wait(readers.values(), timeout=OUTPUT_DEADLINE_S)
    finally:
        tasks = (looking, *readers.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return run


@session.on_cluster
async def pause(cluster: Cluster, options: JobPauseOptions) -> None:
    """Pause jobs' schedules; current runs continue."""
    for ref in options.refs:
        print((await cluster.jobs.pause(ref)).name)


@session.on_cluster
async def resume(cluster: Cluster, options: JobResumeOptions) -> None:
    """Resume jobs' schedules."""
    for ref in options.refs:
        print((await cluster.jobs.resume(ref)).name)
