"""Finds what an automatic update that is due has to wait for."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from skep.domain.base import Pairs
from skep.domain.groups import owners_of
from skep.domain.options.constraints import normalize_architecture, runs_natively
from skep.domain.releases import step_jobs
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.operations import ClaimResource, Operation
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import architectures_of
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.stacks.core.following.status import is_awaiting_resume


def find_blocker(
    view: View, stack: Stack, services: Sequence[Service], moving: Sequence[Service]
) -> str:
    """Return why the `moving` services cannot be released now, or "" if they can.

    `services` are all services of the stack.
    """
    if is_awaiting_resume(view):
        return "the cluster is paused after a restore or a revert"
    return (
        next(_list_undecided(stack, services), "")
        or next(_list_operations(view, moving), "")
        or next(_list_unavailable(view, stack, moving), "")
    )


def find_missing_platform(view: View, service: Service, platforms: Pairs) -> str:
    """Return why a new image cannot run where a service does, or "" if it can.

    The platforms of an image are often published one at a time.
    """
    old, new = service.spec.task.run.image_architectures, architectures_of(platforms)
    tasks = (task for task in view.tasks_of_service(service.id) if task.is_wanted)
    for node in filter(None, (view.get(Node, task.node_id or "") for task in tasks if new)):
        machine = normalize_architecture(node.description.arch)
        had, has = (any(runs_natively(name, machine) for name in names) for names in (old, new))
        if had and not has:
            return f"the new image is not available for {machine}"
    return ""


def _list_undecided(stack: Stack, services: Sequence[Service]) -> Iterator[str]:
    """Yield the changes in progress. A new release would replace them or end their watch."""
    for service in services:
        if service.is_awaiting_promotion:
            yield f"the release of {service.name} is awaiting approval"
    if (update := stack.update) is not None:
        if update.state.is_paused:
            yield f"the release of revision {update.revision} is paused"
        if update.state.is_active:
            yield f"the release of revision {update.revision} is in progress"
    if stack.active_watch is not None:
        yield f"revision {stack.active_watch.revision} is still being watched for crashes"
    for service in services:
        state = None if service.update is None or service.is_stopped else service.update.state
        if state is not None and (state.is_active or state.is_paused):
            progress = "paused" if state.is_paused else "in progress"
            yield f"the update of {service.name} is {progress}"
        if service.queued_at_ns is not None or service.id in stack.leaving:
            yield f"{service.name} is being stopped or started"


def _list_operations(view: View, moving: Sequence[Service]) -> Iterator[str]:
    names = {service.name for service in moving}
    for operation in view.all(Operation):
        for claim in () if operation.is_finished else operation.claims:
            is_own = claim.resource is ClaimResource.SERVICE and claim.key in names
            # Reboots and upgrades interrupt tasks, for which the new image would be blamed.
            is_maintenance = claim.resource is ClaimResource.MAINTENANCE and claim.is_exclusive
            if claim.is_granted and (is_own or is_maintenance):
                yield f"an operation is in progress: {operation.kind.value}"
    for service in moving:
        if service.holds:
            yield f"an operation is holding {service.name}"
        if service.spec.runs_on_deploy and service.job is not None and service.job.active:
            yield f"job {service.name} is running"


def _list_unavailable(view: View, stack: Stack, moving: Sequence[Service]) -> Iterator[str]:
    """Yield the dependencies that the release would start, or fail because of."""
    specs = [service.spec for service in moving]
    names = {spec.name for spec in specs} | {job.name for spec in specs for job in step_jobs(spec)}
    needed = {d.on for d in stack.spec.dependencies if d.service in names and d.is_required}
    needed.update(owner for spec in specs for owner in owners_of(spec))
    for service in filter(None, (view.named(Service, name) for name in sorted(needed - names))):
        if service.is_stopped:
            yield f"its dependency {service.name} is stopped"
        elif not service.is_sleeping and service.spec.schedule is None:
            status = service_view(view, service)
            if not status.running and status.phase is not Phase.COMPLETED:
                yield f"its dependency {service.name} is not running"
