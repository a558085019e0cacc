"""Diagnoses a job's latest run, and explains why scheduled runs did not start."""

from __future__ import annotations

from skep.domain.messages.control import ServiceView
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import Gap, JobStatus, Run, RunState
from skep.explain import slots, state
from skep.explain.advice import Advice, command, restart_command
from skep.explain.services import (
    Diagnosis,
    DiagnosisInput,
    Observation,
    explain,
    group_findings,
    render_findings,
)
from skep.explain.text import format_duration, format_time, short_id


def progress_text(view: ServiceView) -> str:
    """Return the progress line that is shown while waiting for a job."""
    run = view.service.latest_run
    if run is None:
        return f"{view.service.name}: {next_text(view.service)}"
    if run.is_active and run.is_waiting:
        return f"{view.service.name}: {state_text(run)}"
    detail = f" ({'; '.join(state.problems(view))})" if view.problems else ""
    return (
        f"{view.service.name} run {run.number}: {view.completed} of {run.desired} completed, "
        f"{view.running} running{detail}"
    )


def next_text(service: Service) -> str:
    """Describe when a job runs next."""
    job = service.job or JobStatus()
    if service.one_off is not None:
        return f"a one-off run of {service.one_off.origin.service_name}; see 'skep runs'"
    if service.spec.schedule is None:
        return "runs on each spec change"
    if not service.spec.is_scheduled:
        return "runs on request" if service.spec.schedule.manual else "never runs"
    if service.is_stopped:
        return "stopped"
    if job.is_paused:
        return "schedule is paused"
    return f"next run {format_time(job.next_at_ns)}" if job.next_at_ns else "no run is scheduled"


def describe_last_run(view: ServiceView) -> str:
    """Return the number and state of a job's latest run."""
    run = view.service.latest_run
    if run is None:
        return "-"
    counts = f" ({view.completed}/{run.desired})" if run.desired != 1 else ""
    return f"{run.number} {run.status}{counts}"


def describe_triggers(view: ServiceView) -> str:
    """Describe what starts a job."""
    schedule = view.service.spec.schedule
    if schedule is None:
        return "on deploy"
    if not schedule.cron:
        return "manual" if schedule.manual else "never"
    return f"{schedule.cron} {schedule.zone}"


def still_stopped_text(name: str) -> str:
    """Explain why a job does not run although its schedule was resumed."""
    return f"{name} is also stopped; to start it: skep start service/{name}"


def state_text(run: Run) -> str:
    """Describe the state of a run, including the reason."""
    counts = f", {run.completed} of {run.desired} completed" if run.desired != 1 else ""
    detail = f": {run.message}" if run.message else ""
    return f"run {run.number} {run.status}{counts if not run.is_active else ''}{detail}"


def schedule_text(entry: Run | Gap) -> str:
    """Format the scheduled time of a run, or the time range of missed runs."""
    if isinstance(entry, Run):
        return "manual" if entry.planned_at_ns is None else format_time(entry.planned_at_ns)
    first, last = format_time(entry.first_at_ns), format_time(entry.last_at_ns)
    return first if entry.first_at_ns == entry.last_at_ns else f"{first} to {last}"


def diagnose(inputs: DiagnosisInput) -> Diagnosis:
    """Diagnose a service or a job."""
    if inputs.service.job is None or inputs.service.is_removing:
        return explain(inputs)
    job = inputs.service.job
    run = inputs.service.latest_run
    is_waiting = run is not None and run.is_active and run.is_waiting
    blockers = _blocking_runs(inputs, job) if is_waiting else []
    findings = [
        *blockers,
        *(_slot_findings(inputs, run) if run else []),
        *_missed_runs(inputs, job),
    ]
    is_failed = run is not None and run.state is RunState.FAILED
    status = next_text(inputs.service)
    if run is not None:
        status = f"{_run_text(inputs, run)}; {status}"
    return Diagnosis(
        service=inputs.name,
        is_healthy=not findings and not is_failed,
        summary=status,
        findings=render_findings(findings, inputs.cli_flags),
    )


def _run_text(inputs: DiagnosisInput, run: Run) -> str:
    if run.is_active and run.is_waiting:
        return state_text(run)
    if run.is_active:
        counts = (
            f"{inputs.view.completed} of {run.desired} completed, {inputs.view.running} running"
        )
        return (
            f"run {run.number} has been running for "
            f"{format_duration(inputs.now_ns - run.started_at_ns)}, {counts}"
        )
    elapsed = format_duration(inputs.now_ns - (run.finished_at_ns or run.started_at_ns))
    return f"{state_text(run)}, {elapsed} ago"


def _blocking_runs(inputs: DiagnosisInput, job: JobStatus) -> list[Observation]:
    """Return findings for the active runs that block an exclusive job's next run."""
    started = [run for run in job.active if not run.is_waiting]
    findings = []
    for run in started:
        run_tasks = [
            task
            for task in inputs.tasks_by_age()
            if task.run == run.number and not task.is_terminal
        ]
        ids = " ".join(short_id(task.id) for task in run_tasks if task.is_wanted and task.node_id)
        message = (
            f"has been running for {format_duration(inputs.now_ns - run.started_at_ns)}; the next "
            "run starts when it finishes, because runs of this job must not overlap"
        )
        advice = "to abort it: " + restart_command(ids, detach=True, is_task=True) if ids else ""
        findings.append(Observation(subject=f"run {run.number}", message=message, advice=advice))
        findings += _slot_findings(inputs, run)
    if started:
        return findings
    return group_findings(
        (task.name, slots.diagnose_waiting(task, inputs.service, inputs.nodes_by_id, inputs.now_ns))
        for task in inputs.tasks_by_age()
        if task.node_id is not None and not task.is_terminal
    )


def _slot_findings(inputs: DiagnosisInput, run: Run) -> list[Observation]:
    """Return findings for the slots of a run that have not completed."""
    if run.state is RunState.REPLACED:
        return []
    histories: dict[int, list[Task]] = {}
    for task in inputs.tasks_by_age():
        if task.run == run.number:
            histories.setdefault(task.slot, []).append(task)
    return group_findings(
        (
            history[-1].name,
            slots.diagnose_slot(history, inputs.service, inputs.nodes_by_id, inputs.now_ns),
        )
        for history in histories.values()
        if not any(task.status.state is TaskState.COMPLETE for task in history)
    )


def _missed_runs(inputs: DiagnosisInput, job: JobStatus) -> list[Observation]:
    """Return findings for missed or skipped schedule times since the latest run."""
    latest = job.runs[-1].number if job.runs else 0
    advice = "to run it now: " + command(f"skep run service/{inputs.name}", "run-job", inputs.name)
    if job.active:
        # A concurrent run would be rejected.
        advice = f"to abort run {latest} and start a new run: " + command(
            f"skep service update --force {inputs.name}", "restart-service", inputs.name
        )
    if (schedule := inputs.service.spec.schedule) is not None and schedule.manual is False:
        advice = Advice()
    return [
        Observation(
            subject="schedule",
            message=f"{gap.reason.value} {schedule_text(gap)}: {gap.message}",
            advice=advice,
        )
        for gap in job.gaps
        if gap.after_run == latest
    ]
