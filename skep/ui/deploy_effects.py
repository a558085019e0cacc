"""The effects of a deploy, for every change that deploys a stack."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from skep import client
from skep.client import Cluster
from skep.client.conflicts import route_warnings
from skep.domain.messages.planning import PlannedChange, PlannedService, PlanStackResponse
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.spec.service import ServiceSpec
from skep.explain.canary import describe_strategy
from skep.explain.handovers import describe_handover
from skep.explain.mounts import mount_notes
from skep.explain.storage import anonymous_volume_notes, may_have_notes, placement_notes
from skep.explain.text import join_names
from skep.ui.accounts import compute

_EFFECTS = {
    PlannedChange.CREATE: "{} will be created",
    PlannedChange.RUN: "{} will run",
    PlannedChange.REPLACE: "{} will be updated and its tasks replaced",
    PlannedChange.ADJUST: "{} will be updated without replacing tasks",
    PlannedChange.RESTART: "{} will be restarted because a dependency is updated",
    PlannedChange.REMOVE: "{} will be removed and its tasks stopped",
}


def _describe_effects(plan: PlanStackResponse) -> Iterator[str]:
    for change, sentence in _EFFECTS.items():
        if names := [service.name for service in plan.services if service.change is change]:
            yield sentence.format(", ".join(names))
    if names := [service.name for service in plan.services if service.is_interrupted]:
        yield f"warning: this will interrupt {join_names(names)}"
    if plan.retained:
        yield f"{', '.join(plan.retained)} will keep running although no longer in the file"
    for name in plan.networks_created:
        yield f"network {name} will be created"
    for name in plan.files_created:
        yield f"{name} will be created"
    yield from mount_notes(plan.mounts)
    yield from (*plan.path_notes, *plan.data_notes, *plan.spec_notes, *plan.evidence_notes)
    yield from plan.image_notes
    yield from (describe_handover(item, "will take") for item in plan.handovers)
    yield from (f"warning: {note}" for note in plan.backup_notes)
    for service in plan.services:
        if service.is_canary and service.new is not None:
            yield (
                f"{service.name} will keep its current tasks until the release is promoted "
                f"({describe_strategy(service.new)})"
            )
        if service.budget_wait:
            yield f"{service.name} will wait: {service.budget_wait}"
        if service.unplaced:
            count = f"{service.unplaced} of {service.tasks} tasks"
            yield f"{service.name}: {count} cannot be scheduled: {service.problem}"
    if not plan.retained and all(service.change is PlannedChange.NONE for service in plan.services):
        yield "no service will change"


def is_dangerous(plan: PlanStackResponse) -> bool:
    """Return whether a deploy removes a service, starts one without data, or opens a database."""
    changes = (service.change for service in plan.services)
    return plan.has_new_storage or plan.opens_database or PlannedChange.REMOVE in changes


async def _read_storage_notes(cluster: Cluster, plan: PlanStackResponse) -> list[str]:
    """Return notes on how a deploy affects the data of its services."""
    specs = [service.new for service in plan.services if service.new is not None]
    if not any(map(may_have_notes, specs)) and not any(s.task.run.mounts for s in specs):
        return []
    nodes = await cluster.nodes.list()
    volumes = [view.volume for view in await cluster.volumes.list(bind_mounts=True)]
    return await compute(_describe_storage, specs, nodes, volumes)


def _describe_storage(
    specs: Sequence[ServiceSpec], nodes: Sequence[Node], volumes: Sequence[Volume]
) -> list[str]:
    return [*placement_notes(specs, specs, volumes, nodes), *anonymous_volume_notes(specs, ())]


async def describe_plan(cluster: Cluster, plan: PlanStackResponse) -> list[str]:
    """Return the effects of a deploy on services, data and routes."""
    routes = await route_warnings(cluster, (item.new for item in plan.services if item.new))
    return [
        *_describe_effects(plan),
        *await _read_storage_notes(cluster, plan),
        *(line.removeprefix("skep: warning: ") for line in routes),
    ]


async def list_members(
    cluster: Cluster, stack: str, planned: Sequence[PlannedService]
) -> list[Service]:
    """Return the existing services that a deploy of `planned` keeps in a stack."""
    names = {service.name for service in planned if service.change is not PlannedChange.REMOVE}
    try:
        views = await cluster.services.list(stack=stack)
    except client.NotFound:
        return []
    return [view.service for view in views if view.service.name in names]
