"""Connects the judge to the database: builds its input, and writes its decisions."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from functools import reduce

from skep.domain import ingress
from skep.domain.base import SECOND_NS, ServiceId, replace
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.analysis import CanaryAnalysis, RouteCounts
from skep.domain.rows.objects import Service
from skep.manager.cluster.livemetrics.core.readings import Query, Reading, list_routers
from skep.manager.controllers.analysis.core.dependents import Observation
from skep.manager.controllers.analysis.core.judge import Action, Decision, Interval
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.endpoints.core.canary import divide_traffic
from skep.manager.orchestration.services import canary as transitions
from skep.manager.workloads.resources.core.evidence_sources import EvidenceSource
from skep.manager.workloads.stacks.core.releases.progress import abort_canary

OUTDATED_ROUTER = (
    "the ingress router does not count requests by revision; run 'skep ingress enable' again, "
    "without disabling its service metrics"
)
# The number of dependents that a verdict names.
NAMES_LIMIT = 3


def identify_release(service: Service) -> Hashable:
    """Return a key for a service's undecided automatic canary, or None if it has none."""
    status, update = service.canary, service.update
    if status is None or update is None or service.is_removing or service.is_stopped:
        return None
    if not (service.spec.canary.is_judged and status.phase.is_undecided and update.state.is_active):
        return None
    return service.id, status.revision, update.started_at_ns, status.resumed_at_ns


def list_queries(sources: Mapping[ServiceId, EvidenceSource]) -> list[Query]:
    """Return the metrics to read for the releases of these services."""
    dependents = (row.id for source in sources.values() for row in source.dependents)
    queries = {service_id: Query(service_id, requests=True) for service_id in dependents}
    for service_id, source in sources.items():
        is_internal = bool(source.dependents)
        queries[service_id] = Query(service_id, cpu=is_internal, requests=not is_internal)
    return list(queries.values())


def build_interval(  # noqa: PLR0913 - independent inputs
    view: View,
    service: Service,
    source: EvidenceSource,
    readings: Mapping[ServiceId, Reading],
    span_ns: int,
    now_ns: int,
) -> Interval:
    """Return what the judge needs to know about the last `span_ns` of a release."""
    assert service.canary is not None, service
    if not service.spec.replicas:
        return Interval(span_ns, task_age_ns=0, health_only_reason="the service has no replicas")
    tasks = [
        task
        for task in view.tasks_of_service(service.id)
        if task.revision == service.canary.revision and is_serving(task)
    ]
    age_ns = min((now_ns - (task.healthy_at_ns or 0) for task in tasks), default=None)
    reading = readings[service.id]
    if not source.dependents:
        is_complete = not reading.missing_routers
        ratio = _find_task_ratio(view, service)
        return Interval(span_ns, reading.buckets, age_ns, is_complete, source.problem, ratio)
    routed = [readings[row.id] for row in source.dependents]
    rates, span_s = reading.received_per_s or reading.cpus, span_ns / SECOND_NS
    seen = Observation(
        names=tuple(sorted(row.name for row in source.dependents)[:NAMES_LIMIT]),
        counts=reduce(RouteCounts.add, (item.routes for item in routed)),
        earlier=reduce(RouteCounts.add, (item.earlier for item in routed)),
        is_reported=any(item.request_rates for item in routed),
        activity=span_s * sum(rates.values()),
        canary_activity=span_s * sum(rates.get(task.id, 0.0) for task in tasks),
        is_in_bytes=bool(reading.received_per_s),
    )
    is_complete = not any(item.missing_routers for item in routed)
    return Interval(span_ns, (), age_ns, is_complete, dependents=seen)


def _find_task_ratio(view: View, service: Service) -> float:
    tasks = list(filter(is_serving, view.tasks_of_service(service.id)))
    withheld = divide_traffic(service, tasks, is_routed=True).withheld
    is_new = [service.is_canary_task(task) for task in tasks if task.id not in withheld]
    return is_new.count(False) / max(is_new.count(True), 1)


def has_outdated_router(view: View) -> bool:
    """Return whether a router's settings prevent it from counting the requests of buckets."""
    return not all(_counts_buckets(row.spec.task.run.args) for row in list_routers(view))


def _counts_buckets(arguments: Sequence[str]) -> bool:
    prefix = f"{ingress.SERVICE_METRICS_FLAG}=".lower()
    flags = [flag for flag in map(str.lower, arguments) if flag.startswith(prefix)]
    return flags[-1:] == [f"{prefix}true"] and set(ingress.PROGRESS_FLAGS) <= set(arguments)


def apply_decision(
    tx: Transaction, judged: Service, analysis: CanaryAnalysis, decision: Decision
) -> None:
    """Store an analysis and carry out its decision, unless the release has changed since."""
    service = tx.get(Service, judged.id)
    if service is None or identify_release(service) != identify_release(judged):
        return
    if (service.canary, service.spec.canary) != (judged.canary, judged.spec.canary):
        return
    assert service.canary is not None, service
    status = replace(service.canary, analysis=analysis)
    service = transitions.write_status(tx, service, status)
    match decision.action:
        case Action.ADVANCE:
            transitions.start_step(tx, service, status.step + 1)
        case Action.PROMOTE:
            transitions.promote(tx, service, decision.verdict)
        case Action.PAUSE:
            transitions.hold(tx, service, decision.verdict)
        case Action.WITHDRAW:
            transitions.withdraw(tx, service, decision.verdict)
        case Action.ROLL_BACK:
            abort_canary(tx, service, decision.verdict)
