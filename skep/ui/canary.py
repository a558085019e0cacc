"""Compares a canary or blue-green release with the stable revision, and promotes or aborts it."""

from __future__ import annotations

from functools import partial

from skep.client import ClientError, Cluster
from skep.domain.base import SECOND_NS
from skep.domain.messages.history import STEP_S, GetHistoryResponse, HistoryScope
from skep.domain.rows.objects import Service
from skep.explain.canary import describe_release, list_next_steps
from skep.ui.calls import (
    BadRequest,
    Change,
    Params,
    Plan,
    Read,
    require_str,
)
from skep.ui.core import comparison

# A longer release is read at a coarser step, and only its last hour.
_SHORT_RANGE_S, _LONG_RANGE_S, _LONG_STEP_S = 600, 3600, 30


async def compare(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the numbers of both revisions and the verdict so far, or {} between releases."""
    service = (await cluster.services.get(require_str(params, "ref"))).service
    canary, name = service.canary, service.name
    if canary is None or service.update is None or not canary.phase.keeps_stable:
        return {}
    is_short = cluster.clock.wall() - service.update.started_at_ns < _SHORT_RANGE_S * SECOND_NS
    since_s, step_s = (_SHORT_RANGE_S, STEP_S) if is_short else (_LONG_RANGE_S, _LONG_STEP_S)
    query, problem = partial(cluster.history.get, HistoryScope.REVISIONS, name, step_s=step_s), ""
    try:
        history = await query(since_s=since_s)
        span_s = len(comparison.find_window(service, history)) * history.step_s
        averages = await query(since_s=span_s, average=True) if span_s else history
    except ClientError as error:  # Users must still be able to abort.
        history = averages = GetHistoryResponse(first_at_s=0, step_s=step_s)
        span_s, problem = 0, f"No data: {error}"
    new, stable = (
        comparison.build_side(service, revision, history, averages)
        for revision in (canary.revision, canary.stable_revision)
    )
    return {
        "title": "Blue-green release" if service.spec.canary.is_blue_green else "Canary release",
        "progress": describe_release(service).partition("; paused: ")[0],
        "alarm": comparison.describe_alarm(new, stable),
        "verdict": comparison.describe_verdict(service, canary),
        "gap": problem or comparison.describe_gap(service, new, stable, history),
        # The other steps are the buttons.
        "hints": [step for step in list_next_steps(service) if isinstance(step, str)],
        "has_more_errors": comparison.has_more_errors(new, stable),
        "sides": (new, stable),
        "span": span_s,
    }


async def promote(cluster: Cluster, params: Params) -> Plan:
    """Plan the promotion of a service's new revision."""
    service, number = await _find_releasing(cluster, params)
    pace = "at once" if service.spec.canary.is_blue_green else "as its old tasks are replaced"
    effects = [f"revision {number} of {service.name} will get all traffic {pace}"]
    if service.canary is not None and service.canary.is_held:
        effects.append(f"its release is paused: {service.canary.verdict}")
    if alarm := (await compare(cluster, params)).get("alarm"):
        effects.append(f"warning: {alarm}")
    return Plan(
        effects=tuple(effects),
        command=f"skep service approve {service.name}",
        identity=(service.id, number, len(effects)),
        is_dangerous=bool(alarm),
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
READS = (Read("canary", "Control/GetService", compare),)
