"""Diagnoses a job's latest run, and explains why scheduled runs did not start."""

from __future__ import annotations

from skep.domain.messages.control import ServiceView
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import Gap, JobStatus, Run, RunState
from skep.explain import slots, state
from skep.explain.advice import command, restart_command
from skep.explain.services import Observation, Scene, Story, explain, grouped, with_context
from skep.explain.text import clock, short_id, span


def progress_text(view: ServiceView) -> str:
    """Return the progress line that is shown while waiting for a job."""
    run = view.service.newest_run
    if run is None:
        return f"{view.service.name}: {next_text(view.service)}"
    if run.is_active and run.is_waiting:
        return f"{view.service.name}: {state_text(run)}"
    detail = f" ({'; '.join(state.problems(view))})" if view.problems else ""
    return (
        f"{view.service.name} run {run.number}: {view.completed} of {run.wanted} completed, "
        f"{view.running} running{detail}"
    )


def next_text(service: Service) -> str:
    """Describe when a job runs next."""
    job = service.job or JobStatus()
    if service.spec.schedule is None:
        return "runs on each spec change"
    if job.is_paused:
        return "schedule is paused"
    return f"next run {clock(job.next_ns)}" if job.next_ns else "no run is scheduled"


def state_text(run: Run) -> str:
    """Describe the state of a run, including the reason."""
    counts = f", {run.completed} of {run.wanted} completed" if run.wanted != 1 else ""
    detail = f": {run.message}" if run.message else ""
    return f"run {run.number} {run.status}{counts if not run.is_active else ''}{detail}"


def planned_text(of: Run | Gap) -> str:
    """Format the scheduled time of a run, or the time range of missed runs."""
    if isinstance(of, Run):
        return "manual" if of.planned_ns is None else clock(of.planned_ns)
    first, last = clock(of.first_ns), clock(of.last_ns)
    return first if of.first_ns == of.last_ns else f"{first} to {last}"


def explain_any(scene: Scene) -> Story:
    """Diagnose a service or a job."""
    if scene.service.job is None or scene.service.is_removing:
        return explain(scene)
    job = scene.service.job
    run = scene.service.newest_run
    is_waiting = run is not None and run.is_active and run.is_waiting
    blockers = _before(scene, job) if is_waiting else []
    findings = [*blockers, *(_slots(scene, run) if run else []), *_gaps(scene, job)]
    is_failed = run is not None and run.state is RunState.FAILED
    status = next_text(scene.service)
    if run is not None:
        status = f"{_run_text(scene, run)}; {status}"
    return Story(
        service=scene.name,
        is_well=not findings and not is_failed,
        summary=f"{scene.name}: {status}",
        findings=with_context(findings, scene.at),
    )


def _run_text(scene: Scene, run: Run) -> str:
    if run.is_active and run.is_waiting:
        return state_text(run)
    if run.is_active:
        counts = f"{scene.view.completed} of {run.wanted} completed, {scene.view.running} running"
        return (
            f"run {run.number} has been running for {span(scene.now_ns - run.started_ns)}, {counts}"
        )
    elapsed = span(scene.now_ns - (run.ended_ns or run.started_ns))
    return f"{state_text(run)}, {elapsed} ago"


def _before(scene: Scene, job: JobStatus) -> list[Observation]:
    """Return findings for the runs that block the next run of a job that must not overlap."""
    started = [run for run in job.active if not run.is_waiting]
    findings = []
    for run in started:
        run_tasks = [
            task for task in scene.by_age() if task.run == run.number and not task.is_terminal
        ]
        ids = " ".join(short_id(task.id) for task in run_tasks if task.is_wanted and task.node_id)
        message = (
            f"has been running for {span(scene.now_ns - run.started_ns)}; the next run starts "
            "when it finishes, because runs of this job must not overlap"
        )
        advice = "to abort it: " + restart_command(ids, detach=True) if ids else ""
        findings.append(Observation(about=f"run {run.number}", what=message, advice=advice))
        findings += _slots(scene, run)
    if started:
        return findings
    return grouped(
        (task.name, slots.waits(task, scene.service, scene.by_id, scene.now_ns))
        for task in scene.by_age()
        if task.node_id is not None and not task.is_terminal
    )


def _slots(scene: Scene, run: Run) -> list[Observation]:
    """Return findings for the slots of a run that have not completed."""
    if run.state is RunState.REPLACED:
        return []
    histories: dict[int, list[Task]] = {}
    for task in scene.by_age():
        if task.run == run.number:
            histories.setdefault(task.slot, []).append(task)
    return grouped(
        (history[-1].name, slots.verdict(history, scene.service, scene.by_id, scene.now_ns))
        for history in histories.values()
        if not any(task.status.state is TaskState.COMPLETE for task in history)
    )


def _gaps(scene: Scene, job: JobStatus) -> list[Observation]:
    """Return findings for scheduled runs that did not start since the latest run."""
    latest = job.runs[-1].number if job.runs else 0
    advice = "to run it now: " + command(f"skep job run {scene.name}", "start", scene.name)
    if job.active:
        # A concurrent run would be rejected.
        advice = f"to abort run {latest} and start a new run: " + command(
            f"skep service update --force {scene.name}"
        )
    return [
        Observation(
            about="schedule",
            what=f"{gap.reason.value} {planned_text(gap)}: {gap.message}",
            advice=advice,
        )
        for gap in job.gaps
        if gap.after_run == latest
    ]
