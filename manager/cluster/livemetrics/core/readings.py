"""Selects the nodes to poll, and converts their cumulative counters to readings.

Responses are untrusted. Only the tasks and services that were requested from a node are read, and a
counter that is invalid or has decreased yields no data rather than zero.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from skep.domain import ingress
from skep.domain.base import SECOND_NS, NodeId, ServiceId, TaskId, replace
from skep.domain.messages.endpoints import is_placed
from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.domain.messages.livemetrics import (
    BucketCounts,
    MetricsRequest,
    MetricsResponse,
    RouterCounters,
    ServiceCounters,
    TaskCpu,
)
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.analysis import RouteCounts
from skep.domain.rows.objects import Service, Task
from skep.manager.database.store.core.tables import View

# An average over a longer time says too little about the current load.
MAX_SPAN_NS = 30 * SECOND_NS
# Far more requests than a router completes in that time. Keeps sums within 64 bits.
INCREASE_LIMIT = 10**9
_NO_LATENCIES = (0,) * (len(LATENCY_BOUNDS_S) + 1)
_BUCKET_COUNTERS = (
    "requests",
    "errors",
    "chosen_errors",
    "rejected",
    "redirects",
    "unknown",
    "slow_failures",
)


class Query(NamedTuple):
    """The metrics to read for one service."""

    service_id: ServiceId
    cpu: bool = False
    requests: bool = False


@dataclass
class Reading:
    """A service's metrics since the previous poll."""

    cpus: dict[TaskId, float] = field(default_factory=dict)
    """The number of CPUs that each task used. Tasks without data are omitted."""
    request_rates: dict[NodeId, float] = field(default_factory=dict)
    """Completed requests per second, by the router's node. Routers without data are omitted."""
    missing_routers: frozenset[NodeId] = frozenset()
    """The nodes that may be running a router but have no data, including nodes that are down."""
    buckets: list[BucketCounts] = field(default_factory=list)
    """The new requests of a traffic split, with one entry per router, revision and bucket."""
    routes: RouteCounts = field(default_factory=RouteCounts)
    """The results of the new requests to the service's routes."""
    earlier: RouteCounts = field(default_factory=RouteCounts)
    """The results of about two minutes before them."""
    received_per_s: dict[TaskId, float] = field(default_factory=dict)
    """The bytes per second that each task received. Tasks without a network namespace have none."""

    @property
    def requests_per_s(self) -> float | None:
        """The total of the routers that have data, or None if no router has."""
        return sum(self.request_rates.values()) if self.request_rates else None


def list_routers(view: View) -> list[Service]:
    """Return the ingress router services, of which there is normally at most one."""
    return [service for service in view.all(Service) if ingress.is_router(service.spec)]


def plan_requests(view: View, queries: Sequence[Query]) -> dict[NodeId, MetricsRequest]:
    """Return a request, without an ID, for each node that has data for the queries."""
    task_ids: defaultdict[NodeId, list[TaskId]] = defaultdict(list)
    for query in queries:
        for task in (
            view.tasks_of_service(query.service_id, include_extra=True) if query.cpu else ()
        ):
            if task.node_id is not None and task.status.is_up:
                task_ids[task.node_id].append(task.id)
    service_ids = tuple(query.service_id for query in queries if query.requests)
    routers = {
        task.node_id
        for router in (list_routers(view) if service_ids else ())
        for task in view.tasks_of_service(router.id, include_extra=True)
        if task.node_id is not None and is_placed(task)
    }
    return {
        node_id: MetricsRequest(
            principal=CLUSTER_PRINCIPAL,
            task_ids=tuple(task_ids.get(node_id, ())),
            service_ids=service_ids if node_id in routers else (),
        )
        for node_id in sorted(routers | task_ids.keys())
    }


class Baselines:
    """The previous response of each node."""

    def __init__(self) -> None:
        self._responses: dict[NodeId, MetricsResponse] = {}

    def read(
        self,
        view: View,
        queries: Iterable[Query],
        requests: Mapping[NodeId, MetricsRequest],
        responses: Mapping[NodeId, MetricsResponse],
    ) -> dict[ServiceId, Reading]:
        """Return a reading for every query, and make `responses` the new baselines.

        `requests` is the result of `plan_requests`. Silent nodes are absent from `responses`.
        """
        readings = {query.service_id: Reading() for query in queries}
        for node_id, request in requests.items():
            old, new = self._responses.get(node_id), responses.get(node_id)
            increases: Mapping[ServiceId, ServiceCounters] = {}
            span_ns = new.at_ns - old.at_ns if old and new else 0
            if old and new and 0 < span_ns <= MAX_SPAN_NS:
                increases = _subtract_routers(old.router, new.router)
                used = _subtract_tasks(old, new)
                for task_id in request.task_ids:
                    if task_id in used and (task := view.get(Task, task_id)):
                        _add_usage(readings[task.service_id], used[task_id], span_ns)
            for service_id in request.service_ids:
                reading = readings[service_id]
                if (increase := increases.get(service_id)) is None:
                    reading.missing_routers |= {node_id}
                else:
                    reading.request_rates[node_id] = increase.requests * SECOND_NS / span_ns
                    reading.buckets += increase.buckets
                    reading.routes = reading.routes.add(increase.total)
                    reading.earlier = reading.earlier.add(increase.recent)
        latest = {**self._responses, **responses}
        self._responses = {node_id: latest[node_id] for node_id in requests if node_id in latest}
        return readings


def _add_usage(reading: Reading, used: TaskCpu, span_ns: int) -> None:
    reading.cpus[used.task_id] = used.cpu_ns / span_ns
    if used.received_bytes is not None:
        reading.received_per_s[used.task_id] = used.received_bytes * SECOND_NS / span_ns


def _subtract_tasks(old: MetricsResponse, new: MetricsResponse) -> dict[TaskId, TaskCpu]:
    before, increases = {task.task_id: task for task in old.tasks}, {}
    for task in new.tasks:
        if (base := before.get(task.task_id)) is not None and task.cpu_ns >= base.cpu_ns:
            received = None
            if task.received_bytes is not None and base.received_bytes is not None:
                received = max(task.received_bytes - base.received_bytes, 0)
            used_ns = task.cpu_ns - base.cpu_ns
            increases[task.task_id] = replace(task, cpu_ns=used_ns, received_bytes=received)
    return increases


def _subtract_routers(
    old: RouterCounters | None, new: RouterCounters | None
) -> dict[ServiceId, ServiceCounters]:
    if old is None or new is None or old.epoch != new.epoch:
        return {}
    before = {service.service_id: service for service in old.services}
    return {
        service.service_id: increase
        for service in new.services
        if service.service_id in before
        and (increase := _subtract_service(before[service.service_id], service)) is not None
    }


def _subtract_service(old: ServiceCounters, new: ServiceCounters) -> ServiceCounters | None:
    """Return the increase of a service's counters, or None if they are not comparable."""
    if any(len(counts.latencies) != len(_NO_LATENCIES) for counts in (*old.buckets, *new.buckets)):
        return None
    before = {(counts.revision, counts.bucket): counts for counts in old.buckets}
    zero = BucketCounts(revision=0, bucket=0, latencies=_NO_LATENCIES)
    total = new.total.add(old.total, -1)
    buckets, values = [], [new.requests - old.requests]
    for routes in (total, old.recent):
        values += (routes.successes, routes.errors, routes.others)
    for counts in new.buckets:
        base = before.get((counts.revision, counts.bucket), zero)
        added = {name: getattr(counts, name) - getattr(base, name) for name in _BUCKET_COUNTERS}
        latencies = tuple(b - a for a, b in zip(base.latencies, counts.latencies, strict=True))
        increase = replace(counts, latencies=latencies, **added)
        assigned_errors = increase.errors - increase.chosen_errors
        values += (*added.values(), increase.successes, assigned_errors, *latencies)
        buckets.append(increase)
    if min(values) < 0 or max(values) > INCREASE_LIMIT:
        return None
    return replace(new, requests=values[0], buckets=tuple(buckets), total=total, recent=old.recent)
