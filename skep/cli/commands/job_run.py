"""The parts of `skep run` and `skep up` that involve jobs and dependencies."""

from __future__ import annotations

import asyncio
import graphlib
from collections.abc import Sequence
from contextlib import ExitStack, aclosing

from skep import portability
from skep.cli.cluster import service_wait
from skep.cli.commands.logs import Printer
from skep.cli.errors import Exit, Failure
from skep.cli.terminal.output import note
from skep.cli.views.loglines import LogFormatter
from skep.client import Cluster
from skep.domain.messages.control import RunJobResponse, ServiceView
from skep.domain.rows.objects import Task
from skep.domain.rows.problems import Phase
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import JobStatus, Run, RunState
from skep.domain.spec.modes import manual_run_error
from skep.domain.spec.order import Condition, Dependency, DependencyGraph, optional_dependencies
from skep.explain.conditions import describe_delay
from skep.explain.text import printable
from skep.listing.tasks import drop_replaced

POLL_INTERVAL_S = 0.2
# A run that starts within this time prints nothing but its own output.
QUIET_S = 2.0
# How long to wait for the last log lines after a run has finished.
OUTPUT_DEADLINE_S = 10.0
# Maximum number of concurrent log streams. Additional tasks wait for a free stream.
READERS_LIMIT = 50
# As in Compose and timeout(1).
TIMED_OUT = 124


async def start_dependencies(
    cluster: Cluster, stack: str, service: str, order: Sequence[Dependency]
) -> None:
    """Start the stopped services that a service or job depends on, and run the jobs, in order.

    A service that has completed, such as a migration, does not run again. Raises Failure.
    """
    names = DependencyGraph(order).find_dependencies(service)
    if not names:
        return
    edges = [edge for edge in order if edge.service in (service, *names)]
    views = await cluster.services.list(stack=stack)
    needed = {view.service.name: view for view in views if view.service.name in names}
    jobs = {name for name, view in needed.items() if view.service.spec.schedule is not None}
    for name in sorted(jobs):
        if problem := manual_run_error(needed[name].service.spec):
            raise Failure(f"{problem}; or skip the dependencies with --no-deps", Exit.REFUSED)
    services = [view for name, view in needed.items() if name not in jobs]
    await _start_services(cluster, stack, services, edges)
    sorter = graphlib.TopologicalSorter[str]()
    for edge in edges:
        sorter.add(edge.service, edge.on)
    for name in (name for name in sorter.static_order() if name in jobs):
        await _run_dependency(cluster, name, is_optional=name in optional_dependencies(edges))


async def _start_services(
    cluster: Cluster, stack: str, views: list[ServiceView], edges: list[Dependency]
) -> None:
    """Start the stopped services, and wait for them and for those that must become healthy."""
    stopped = [view.service.name for view in views if view.service.is_stopped]
    if stopped:
        note(f"skep: starting {', '.join(stopped)}")
        await cluster.stacks.start(stack, stopped)
    checked = {edge.on for edge in edges if edge.condition is not Condition.STARTED}
    finite = {edge.on for edge in edges if edge.condition is Condition.COMPLETED}
    unready = {
        view.service.name
        for view in views
        if not (view.is_converged or (view.running and view.service.name not in finite))
    }
    names = ({*stopped} | (checked & unready)) - optional_dependencies(edges)
    if awaited := [(await cluster.services.get(name)).service for name in sorted(names)]:
        note(f"skep: waiting for {', '.join(sorted(names))}; use --no-deps to run without waiting")
        limits = await service_wait.compute_limits(cluster, None, [row.spec for row in awaited])
        revisions = {row.id: row.revision for row in awaited}
        await service_wait.converge(cluster, revisions, limits, quiet=True)


async def _run_dependency(cluster: Cluster, name: str, *, is_optional: bool) -> None:
    note(f"skep: running {name} first")
    run = await _finish(cluster, await start(cluster, name), show_logs=False)
    if run.state is RunState.COMPLETE:
        return
    problem = f"dependency {name} did not complete: {run.message}; see: skep service logs {name}"
    if not is_optional:
        raise Failure(problem)
    note(f"warning: optional {problem}")


async def start(cluster: Cluster, ref: str) -> RunJobResponse:
    """Start a run of a job, and report any earlier runs that it waits for."""
    started = await cluster.jobs.start(ref)
    job = (await cluster.services.get(started.service_id)).service.job or JobStatus()
    if job.waiting is not None and job.waiting.number == started.run:
        for earlier in job.active[: job.active.index(job.waiting)]:
            note(
                f"run {started.run} will start after run {earlier.number} finishes, because this "
                f"job does not allow concurrent runs; see: skep why service/{started.name}"
            )
    return started


async def follow(cluster: Cluster, started: RunJobResponse) -> int:
    """Print the logs of a run until it finishes, and return its exit code."""
    return get_exit_code(started.name, await _finish(cluster, started, show_logs=True))


async def print_completed(cluster: Cluster, views: Sequence[ServiceView]) -> None:
    """Print the output of the services that have run to completion, as an attached `up` does."""
    for view in views:
        if view.phase is not Phase.COMPLETED or view.service.spec.schedule is not None:
            continue
        tasks = drop_replaced(await cluster.tasks.list(service=view.service.id, all=True))
        printer = Printer(LogFormatter(raw=True, timestamps=False, no_trunc=False), follow=False)
        if ids := [task.id for task in tasks if task.status.state is TaskState.COMPLETE]:
            async with aclosing(cluster.logs(tasks=ids)) as events:
                async for event in events:
                    printer.add(event)
        printer.finish()


def get_exit_code(name: str, run: Run) -> int:
    """Return the exit code of a finished run, as Compose does, and explain a failure."""
    if run.state is RunState.COMPLETE:
        return 0
    note(f"skep: {name}: run {run.number}: {run.message}")
    if run.state is RunState.REPLACED:
        return Exit.INTERRUPTED
    return TIMED_OUT if run.is_timed_out else run.exit_code or Exit.ERROR


async def _finish(cluster: Cluster, started: RunJobResponse, *, show_logs: bool) -> Run:
    """Wait for a run. Ctrl-C and SIGTERM cancel the run, but a closed terminal does not."""
    task, signals = asyncio.current_task(), ExitStack()
    assert task is not None
    signals.enter_context(portability.handle_signals({"SIGTERM": task.cancel}))
    reporter = asyncio.create_task(_report_delays(cluster, started))
    try:
        if show_logs:
            return await _print_logs(cluster, started)
        return await cluster.jobs.wait(started.service_id, started.run)
    except asyncio.CancelledError:
        # The cancellation becomes an error, so that the message says what happened to the run.
        task.uncancel()
        await cluster.jobs.cancel(started.service_id, started.run)
        raise Failure(f"canceled run {started.run} of {started.name}", Exit.INTERRUPTED) from None
    finally:
        signals.close()
        reporter.cancel()
        await asyncio.gather(reporter, return_exceptions=True)


async def _report_delays(cluster: Cluster, started: RunJobResponse) -> None:
    """Print each reason why a task of a run has not started, such as the lack of a node."""
    reported = {""}
    while True:
        await asyncio.sleep(QUIET_S)
        for task in await cluster.tasks.list(service=started.service_id):
            if task.run != started.run or task.is_terminal or task.is_active_job_task:
                continue
            message = str(task.status.error or describe_delay(task.status))
            if message not in reported:
                reported.add(message)
                note(f"skep: {started.name}: run {started.run} is waiting: {printable(message)}")


async def _print_logs(cluster: Cluster, started: RunJobResponse) -> Run:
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
        run = await cluster.jobs.wait(started.service_id, started.run)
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
