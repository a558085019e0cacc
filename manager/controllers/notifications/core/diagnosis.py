"""Runs the diagnosis of `skep service why` on input that is safe to send to third parties.

A status from a worker can quote a task's output, command or environment, and the quotation is not
delimited. Each status is therefore rebuilt from its structured fields, rather than filtered.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.rows.states import FAILURES, TaskState
from skep.explain.jobs import diagnose
from skep.explain.services import DiagnosisInput
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.status import service_view

# Diagnosing a larger service would block the leader.
TASKS_LIMIT = 2000
FINDINGS_LIMIT = 4

_CAUSES = {
    ProblemCode.NO_NODE: "no suitable node",
    ProblemCode.NO_ADDRESS: "no address is available",
    ProblemCode.PORT: "a port could not be published",
    ProblemCode.PORT_HELD: "a port is in use on the node",
    ProblemCode.NOT_STARTED: "the task could not be started",
    ProblemCode.NO_IMAGE: "image not found",
    ProblemCode.WRONG_PLATFORM: "the image does not support the node's platform",
    ProblemCode.NO_EXECUTABLE: "executable not found on the node",
    ProblemCode.NO_IMAGE_EXECUTABLE: "executable not found in the image",
    ProblemCode.NO_HEALTH_EXECUTABLE: "health check executable not found",
    ProblemCode.OUT_OF_MEMORY: "out of memory",
    ProblemCode.OUT_OF_PROCESSES: "process limit reached",
}


def describe_service(view: View, service: Service, now_ns: int) -> list[str]:
    """Return the lines of a service's diagnosis, without any text from its tasks."""
    hint = f"Details: skep service why {service.name}"
    current, tasks = view.get(Service, service.id), tuple(view.tasks_of_service(service.id))
    if current is None or len(tasks) > TASKS_LIMIT:
        return [hint]
    status = service_view(view, current)
    diagnosis = diagnose(
        DiagnosisInput(
            view=replace(status, service=_strip_service(current, tasks), problems=()),
            tasks=[_strip_task(task) for task in tasks],
            nodes=tuple(view.all(Node)),
            now_ns=now_ns,
        )
    )
    lines = [f"{diagnosis.service}: {diagnosis.summary}"]
    for finding in diagnosis.findings[:FINDINGS_LIMIT]:
        lines.append(f"  {finding.subject}: {finding.message}")
        if finding.advice:
            lines.append(f"    -> {finding.advice}")
    return [*lines, hint]


def _strip_task(task: Task) -> Task:
    status = task.status
    if task.node_id is None:
        return task  # Only the allocator and the scheduler have written its status.
    stripped = TaskStatus(
        state=status.state,
        since_ns=status.since_ns,
        message="readiness check failed" if status.is_unready else "",
        error=status.error and _describe_error(task),
        exit_code=status.exit_code,
        is_healthy=status.is_healthy,
        has_image_check=status.has_image_check,
        cause=status.cause and Cause(code=status.cause.code),
        memory_kills=status.memory_kills,
        memory_killed_at_ns=status.memory_killed_at_ns,
        is_ready=status.is_ready,
        is_leader=status.is_leader,
        awaits_readiness=status.awaits_readiness,
    )
    return replace(task, status=stripped)


def _describe_error(task: Task) -> str:
    status = task.status
    if status.cause is not None and status.cause.code in _CAUSES:
        return _CAUSES[status.cause.code]
    if status.state is TaskState.ORPHANED:
        return "its node was lost"
    if not status.is_healthy:
        return "health check failed"
    return "task failed" if status.exit_code is None else f"exit code {status.exit_code}"


def _strip_service(service: Service, tasks: tuple[Task, ...]) -> Service:
    """Remove the command and environment, and the messages that repeat a task's error."""
    spec, update, job = service.spec, service.update, service.job
    if update is not None:
        cause = update.cause and Cause(code=update.cause.code)
        errors = (
            _describe_error(task)
            for task in tasks
            if task.revision == update.revision and task.status.state in FAILURES
        )
        reason = next(errors, _CAUSES.get(cause.code, "") if cause else "")
        update = replace(update, message="", reason=update.reason and reason, cause=cause)
    if job is not None:
        job = replace(job, runs=tuple(replace(run, message="") for run in job.runs))
    run = replace(spec.task.run, command=(), args=(), env=())
    return replace(
        service,
        spec=replace(spec, task=replace(spec.task, run=run)),
        update=update,
        job=job,
        image_problem="",
        budget_wait=service.budget_wait and "waiting for the disruption budget",
    )
