"""Runs the diagnosis of `skep why` on input that is safe to send to third parties."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.tasktext import drop_task_text
from skep.explain.jobs import diagnose
from skep.explain.services import DiagnosisInput
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.status import service_view

# Diagnosing a larger service would block the leader.
TASKS_LIMIT = 2000
FINDINGS_LIMIT = 4


def describe_service(view: View, service: Service, now_ns: int) -> list[str]:
    """Return the lines of a service's diagnosis, without any text from its tasks."""
    hint = f"Details: skep why service/{service.name}"
    current, tasks = view.get(Service, service.id), tuple(view.tasks_of_service(service.id))
    if current is None or len(tasks) > TASKS_LIMIT:
        return [hint]
    status = service_view(view, current)
    diagnosis = diagnose(
        DiagnosisInput(
            view=drop_task_text(replace(status, service=_strip_service(current))),
            tasks=drop_task_text(tasks),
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


def _strip_service(service: Service) -> Service:
    """Remove the command, the environment, and the registry's response."""
    task = service.spec.task
    run = replace(task.run, command=(), args=(), env=())
    spec = replace(service.spec, task=replace(task, run=run))
    return replace(service, spec=spec, image_problem="")
