"""Explains why a job's newest run is as it is, and why others did not begin."""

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
    """How far a job is that a command waits for."""
    run = view.service.newest_run
    if run is None:
        return f"{view.service.name}: {next_text(view.service)}"
    if run.is_active and run.is_waiting:
        return f"{view.service.name}: {state_text(run)}"
    why = f" ({'; '.join(state.problems(view))})" if view.problems else ""
    return (
        f"{view.service.name} run {run.number}: {view.completed} of {run.wanted} completed, "
        f"{view.running} running{why}"
    )


def next_text(service: Service) -> str:
    """When a job is run next."""
    job = service.job or JobStatus()
    if service.spec.schedule is None:
        return "runs with each new spec"
    if job.is_paused:
        return "its schedule is paused"
    return f"next run {clock(job.next_ns)}" if job.next_ns else "no run is planned"


def state_text(run: Run) -> str:
    """The state of a run, and its reason."""
    counts = f", {run.completed} of {run.wanted} completed" if run.wanted != 1 else ""
    why = f": {run.message}" if run.message else ""
    return f"run {run.number} {run.status}{counts if not run.is_active else ''}{why}"


def planned_text(of: Run | Gap) -> str:
    """The planned time of a run, or the planned times without one."""
    if isinstance(of, Run):
        return "by hand" if of.planned_ns is None else clock(of.planned_ns)
    first, last = clock(of.first_ns), clock(of.last_ns)
    return first if of.first_ns == of.last_ns else f"{first} to {last}"


def explain_any(scene: Scene) -> Story:
    """Why a service is as it is, whether it is a job or not."""
    if scene.service.job is None or scene.service.is_removing:
        return explain(scene)
    job = scene.service.job
    run = scene.service.newest_run
    is_waiting = run is not None and run.is_active and run.is_waiting
    before = _before(scene, job) if is_waiting else []
    findings = [*before, *(_slots(scene, run) if run else []), *_gaps(scene, job)]
    is_failed = run is not None and run.state is RunState.FAILED
    what = next_text(scene.service)
    if run is not None:
        what = f"{_run_text(scene, run)}; {what}"
    return Story(
        service=scene.name,
        is_well=not findings and not is_failed,
        summary=f"{scene.name}: {what}",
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
    ended = span(scene.now_ns - (run.ended_ns or run.started_ns))
    return f"{state_text(run)}, {ended} ago"


def _before(scene: Scene, job: JobStatus) -> list[Observation]:
    """The runs that the next one waits for, since the job must never run twice at a time."""
    begun = [run for run in job.active if not run.is_waiting]
    findings = []
    for run in begun:
        own = [task for task in scene.by_age() if task.run == run.number and not task.is_terminal]
        ids = " ".join(short_id(task.id) for task in own if task.is_wanted and task.node_id)
        what = (
            f"has been running for {span(scene.now_ns - run.started_ns)}; the next run begins when "
            "it has ended, since this job must never run twice at a time"
        )
        advice = "to stop it now, unfinished: " + restart_command(ids, detach=True) if ids else ""
        findings.append(Observation(about=f"run {run.number}", what=what, advice=advice))
        findings += _slots(scene, run)
    if begun:
        return findings
    return grouped(
        (task.name, slots.waits(task, scene.service, scene.by_id, scene.now_ns))
        for task in scene.by_age()
        if task.node_id is not None and not task.is_terminal
    )


def _slots(scene: Scene, run: Run) -> list[Observation]:
    """Problems of each slot that has not completed."""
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
    """The newest planned times without a run, unless one has begun since."""
    newest = job.runs[-1].number if job.runs else 0
    advice = "to run it now: " + command(f"skep job run {scene.name}", "start", scene.name)
    if job.active:
        # A second run beside it would be refused.
        advice = f"to end run {newest} and begin again: " + command(
            f"skep service update --force {scene.name}"
        )
    return [
        Observation(
            about="schedule",
            what=f"{gap.reason.value} {planned_text(gap)}: {gap.message}",
            advice=advice,
        )
        for gap in job.gaps
        if gap.after_run == newest
    ]
