"""Fetches metrics for diagnosing slow services."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from skep.client.errors import ClientError
from skep.client.history import History
from skep.domain.messages.control import ServiceView
from skep.domain.messages.history import HistoryScope
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.explain.services import Observation
from skep.explain.slowness import RELEASES, ServiceMetrics, findings

QUARTER_S, HOUR_S, DAY_S = 900, 3600, 86400


async def fetch_findings(
    history: History, view: ServiceView, tasks: Iterable[Task], nodes: Iterable[Node]
) -> list[Observation]:
    """Return performance findings for a running service, or none if metrics are unavailable."""
    if not view.running:
        return []
    name = view.service.name
    live = [task for task in tasks if not task.is_terminal]
    nodes_by_id = {node.id: node for node in nodes}
    slots = {
        f"{name}.{t.slot_name}": nodes_by_id[t.node_id] for t in live if t.node_id in nodes_by_id
    }
    is_blamed = any(route.release for route in view.service.failing_routes)
    with contextlib.suppress(ClientError):
        since_s, step_s = await _query_range(history, view)
        metrics = ServiceMetrics(
            service=await history.get(HistoryScope.SERVICES, name, since_s=since_s, step_s=step_s),
            hosts=await history.get(HistoryScope.HOSTS, name, since_s=since_s, step_s=step_s),
            tasks=await history.get(HistoryScope.TASKS, *slots, since_s=60, step_s=5),
            nodes=await history.get(
                HistoryScope.NODES, *{node.name for node in slots.values()}, since_s=60, step_s=5
            ),
        )
        return findings(name, metrics, slots, is_blamed=is_blamed)
    return []


async def _query_range(history: History, view: ServiceView) -> tuple[int, int]:
    """Return the `since_s` and `step_s` of a query that covers the service's latest update."""
    response = await history.get(
        HistoryScope.SERVICES, view.service.name, since_s=DAY_S, step_s=900
    )
    last_update_s = max(
        (mark.at_s for mark in response.annotations if mark.kind in RELEASES), default=0
    )
    return _range_covering(response.first_at_s + DAY_S - last_update_s)


def _range_covering(age_s: int) -> tuple[int, int]:
    if age_s < QUARTER_S:
        return 2 * QUARTER_S, 10
    return (HOUR_S, 60) if age_s < HOUR_S // 2 else (DAY_S, QUARTER_S)
