"""Starts and cancels the runs of jobs on request, and pauses their schedules."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.control import PauseJobRequest, RunJobRequest, RunJobResponse
from skep.domain.rows.objects import Service
from skep.domain.spec.jobs import JobStatus, Overlap
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.runs import (
    add_run,
    check_manual_run,
    is_making_progress,
    mark_runs_replaced,
    replace_active_runs,
    supersede_runs,
)
from skep.manager.workloads.resources.core.find import find


def run_job(tx: Transaction, request: RunJobRequest) -> RunJobResponse:
    """Start a run of a job now, or cancel a run.

    If the job forbids concurrent runs, the new run replaces a stuck run. If an active run is making
    progress, an exclusive job or one with a queue lets the new run wait, and any other job
    rejects it.

    Raises:
        CallError: The service is not a job, is being removed, forbids manual runs, or has a
            conflicting active run.
    """
    service, job = _find_job(tx, request.ref)
    if request.cancel:
        if runs := [run for run in job.active if run.number == request.cancel]:
            tx.update(mark_runs_replaced(service, runs, tx.now_ns, "canceled"))
        return RunJobResponse(service_id=service.id, name=service.name, run=request.cancel)
    check_manual_run(service)
    schedule = service.spec.schedule
    overlap = schedule.overlap if schedule is not None else Overlap.FORBID
    if service.spec.task.is_exclusive and overlap is not Overlap.REPLACE:
        return _store_run(tx, supersede_runs(service, tx.now_ns))
    if overlap is Overlap.QUEUE:
        return _store_run(tx, service if job.waiting else add_run(service, tx.now_ns))
    tasks = list(tx.tasks_of_service(service.id))
    for run in job.active if overlap is Overlap.FORBID else ():
        if is_making_progress(run, [task for task in tasks if task.run == run.number], tx.now_ns):
            raise failed_precondition(
                f"run {run.number} of job {service.name!r} is still active; wait for it to "
                f"finish, or replace it: skep service update --force {service.name}"
            )
    if overlap is not Overlap.ALLOW:
        service = replace_active_runs(service, tx.now_ns)
    return _store_run(tx, add_run(service, tx.now_ns))


def _store_run(tx: Transaction, service: Service) -> RunJobResponse:
    """Store a job with its new run and return the response."""
    assert service.job is not None
    tx.update(service)
    return RunJobResponse(service_id=service.id, name=service.name, run=service.job.runs[-1].number)


def pause_job(tx: Transaction, request: PauseJobRequest) -> Service:
    """Pause or resume a job's schedule without affecting active runs.

    Raises:
        CallError: The service is not a scheduled job.
    """
    service, job = _find_job(tx, request.ref)
    if not service.spec.is_scheduled:
        raise failed_precondition(f"job {service.name!r} has no schedule")
    changed = replace(service, job=replace(job, is_paused=request.pause, next_at_ns=None))
    if job.is_paused is not request.pause:
        tx.update(changed)
    return changed


def _find_job(tx: Transaction, ref: str) -> tuple[Service, JobStatus]:
    service = find(tx, Service, ref)
    if not service.spec.mode.is_job:
        raise failed_precondition(
            f"service {service.name!r} is not a job: its mode is '{service.spec.mode.value}'"
        )
    if service.is_removing:
        raise failed_precondition(f"job {service.name!r} is being removed")
    return service, service.job or JobStatus()
