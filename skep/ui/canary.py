"""Plans the promotion and the abort of a canary or blue-green release."""

from __future__ import annotations

from skep.client import Cluster
from skep.domain.rows.objects import Service
from skep.ui.calls import (
    BadRequest,
    Change,
    Params,
    Plan,
    require_str,
)


async def promote(cluster: Cluster, params: Params) -> Plan:
    """Plan the promotion of a service's new revision."""
    service, number = await _find_releasing(cluster, params)
    pace = "at once" if service.spec.canary.is_blue_green else "as its old tasks are replaced"
    effects = [f"revision {number} of {service.name} will get all traffic {pace}"]
    if service.canary is not None and service.canary.is_held:
        effects.append(f"its release is paused: {service.canary.verdict}")
    return Plan(
        effects=tuple(effects),
        command=f"skep service approve {service.name}",
        identity=(service.id, number, len(effects)),
        apply=lambda: cluster.services.promote(service.id, revision=number),
    )


async def abort(cluster: Cluster, params: Params) -> Plan:
    """Plan the abort of a service's release."""
    service, number = await _find_releasing(cluster, params)
    effects = [f"revision {number} of {service.name} will lose its traffic and stop"]
    if service.stack_id is not None:
        effects.append("other services of the same deploy will be rolled back too")
    return Plan(
        effects=tuple(effects),
        command=f"skep service rollback {service.name}",
        redefines=service.stack_id,
        apply=lambda: cluster.services.abort(service.id, revision=number),
    )


async def _find_releasing(cluster: Cluster, params: Params) -> tuple[Service, int]:
    """Return a service and the revision of its canary."""
    service = (await cluster.services.get(require_str(params, "ref"))).service
    if service.canary is None:
        raise BadRequest(f"{service.name} has no canary or blue-green release in progress")
    return service, service.canary.revision


CHANGES = (
    Change("promote", "Control/PromoteService", promote),
    Change("abort", "Control/AbortService", abort),
)
