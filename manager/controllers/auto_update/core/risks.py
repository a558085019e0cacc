"""Decides which services are only reported as outdated, because a bad release would stay."""

from __future__ import annotations

from collections.abc import Collection

from skep.domain.releases import step_jobs
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.order import DependencyGraph, optional_dependencies
from skep.domain.spec.service import FailureAction, RestartCondition, ServiceSpec
from skep.domain.storage import has_writable_storage
from skep.manager.controllers.auto_update.core.failures import get_tag
from skep.manager.database.store.core.tables import View


def find_risk(view: View, stack: Stack, service: Service) -> str:
    """Return why a bad release would not be undone, or "" if it would be or the file accepts it."""
    spec = service.spec
    assert spec.auto_update is not None, spec.name
    action = spec.update.failure_action
    risks = {
        "has writable storage": has_writable_storage(spec, view.tasks_of_service(service.id)),
        "has pre_start hooks, which may migrate data": spec.task.run.pre_start,
        "runs to completion, and may migrate data": _runs_once(spec) or service.done_revision,
        "is a job that a release does not run": spec.schedule is not None,
        "never rolls back because of its failure_action": action
        in (FailureAction.PAUSE, FailureAction.CONTINUE),
        "never rolls back because of its max_failure_ratio": spec.update.max_failure_ratio >= 1,
        "is an optional dependency, whose failure does not roll the stack back": spec.name
        in optional_dependencies(stack.spec.dependencies),
        # A release wakes a sleeping service.
        "has no replicas to verify a release": spec.mode.is_counted
        and not (spec.replicas or spec.can_sleep),
    }
    risk = next((text for text, applies in risks.items() if applies), "")
    if not risk or spec.auto_update.accept_risk:
        return ""
    return f"{spec.name} {risk}; to update it anyway, add 'accept_risk: true' to its x-auto-update"


def find_skipped_migration(
    view: View, stack: Stack, service: Service, moving: Collection[str]
) -> str:
    """Return why a service must not be updated without a job that it depends on, or "".

    `moving` names the services that are updated together. The new version would otherwise start
    without its migration.
    """
    steps = {job.name for spec in stack.spec.services for job in step_jobs(spec)}
    needed = DependencyGraph(stack.spec.dependencies).find_dependencies(service.name)
    for spec in stack.spec.services:
        if spec.name not in needed or spec.name in moving or spec.name in steps:
            continue
        row = view.named(Service, spec.name)
        is_migration = _runs_once(spec) or (row is not None and row.done_revision)
        if is_migration and get_tag(spec) == get_tag(service.spec):
            return (
                f"{service.name} depends on {spec.name}, which has the same image and would not "
                "run; deploy it with the same x-auto-update"
            )
    return ""


def _runs_once(spec: ServiceSpec) -> bool:
    if spec.mode.is_job:
        return spec.runs_on_deploy
    # A server that sets `restart: on-failure` is not a one-shot service.
    is_server = spec.ports or spec.exposed or spec.routes or spec.task.run.has_startup_test
    return spec.task.restart.condition is not RestartCondition.ANY and not is_server
