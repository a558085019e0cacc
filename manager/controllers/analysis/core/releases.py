"""Connects the judge to the database: builds its input, and writes its decisions."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from skep.domain import ingress
from skep.domain.base import replace
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.analysis import CanaryAnalysis
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import routing_of
from skep.manager.cluster.livemetrics.core.readings import Reading, list_routers
from skep.manager.controllers.analysis.core.judge import Action, Decision, Interval
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.endpoints.core.canary import divide_traffic
from skep.manager.orchestration.services import canary as transitions
from skep.manager.workloads.authorization.core.rollbacks import find_rollback_denial

OUTDATED_ROUTER = (
    "the ingress router does not count requests by revision; run 'skep ingress enable' again, "
    "without disabling its service metrics"
)


def identify_release(service: Service) -> Hashable:
    """Return a key for a service's undecided automatic canary, or None if it has none."""
    status, update = service.canary, service.update
    if status is None or update is None or service.is_removing or service.is_stopped:
        return None
    if not (service.spec.canary.is_judged and status.phase.is_undecided and update.state.is_active):
        return None
    return service.id, status.revision, update.started_at_ns


def build_interval(
    view: View, service: Service, reading: Reading, span_ns: int, now_ns: int
) -> Interval:
    """Return what the judge needs to know about the last `span_ns` of a release."""
    assert service.canary is not None, service
    if not service.spec.replicas:
        return Interval(span_ns, task_age_ns=0, health_only_reason="the service has no replicas")
    ages_ns = [
        now_ns - (task.healthy_at_ns or 0)
        for task in view.tasks_of_service(service.id)
        if task.revision == service.canary.revision and is_serving(task)
    ]
    reason = ""
    if not routing_of(service.spec).ports:
        reason = "the service has no HTTP routes"
    elif not (reading.request_rates or list_routers(view)):
        reason = "the ingress router is not enabled"
    is_complete = not reading.missing_routers
    interval = Interval(span_ns, reading.buckets, min(ages_ns, default=None), is_complete, reason)
    return interval._replace(task_ratio=_find_task_ratio(view, service))


def _find_task_ratio(view: View, service: Service) -> float:
    tasks = list(filter(is_serving, view.tasks_of_service(service.id)))
    withheld = divide_traffic(service, tasks, is_routed=True).withheld
    is_new = [service.is_canary_task(task) for task in tasks if task.id not in withheld]
    return is_new.count(False) / max(is_new.count(True), 1)


def has_outdated_router(view: View) -> bool:
    """Return whether a router's settings prevent it from counting the requests of buckets."""
    return not all(_has_service_metrics(row.spec.task.run.args) for row in list_routers(view))


def _has_service_metrics(arguments: Sequence[str]) -> bool:
    prefix = f"{ingress.SERVICE_METRICS_FLAG}=".lower()
    flags = [flag for flag in map(str.lower, arguments) if flag.startswith(prefix)]
    return flags[-1:] == [f"{prefix}true"]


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
        case Action.ROLL_BACK:
            transitions.abort(tx, service, decision.verdict, find_rollback_denial)
