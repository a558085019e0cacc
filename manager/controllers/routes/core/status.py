"""Maintains `Service.failing_routes`, from which every front end and notification reports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.history import STEP_S
from skep.domain.rows.objects import Service
from skep.domain.rows.routes import FailingRoute
from skep.domain.spec.routing import routing_of
from skep.manager.controllers.routes.core import causes, rule
from skep.manager.controllers.routes.core.rule import Failure, Step
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

ROUTES_LIMIT = 5
# Every write wakes the service's watchers, so the stored share follows only larger changes.
REFRESH_PERCENT = 15
# Without a report for this long, a route keeps its status.
SILENCE_S = 30


def update_routes(
    tx: Transaction, service_id: str, steps: Mapping[str, Sequence[Step]], *, is_warm: bool
) -> None:
    """Judge a service's routes by their `steps`, and store the result if it has changed.

    `is_warm` means that the leader would have received the routers' reports by now, if there were
    any. Before that, missing data must not look like a recovery.
    """
    service = tx.get(Service, service_id)
    if service is None:
        return
    now_s, routes = tx.now_ns // SECOND_NS, []
    stored = {route.host: route for route in service.failing_routes}
    for host in (*stored, *sorted(steps.keys() - stored.keys())):
        if not _is_served(service, host):
            continue
        series, old = steps.get(host, ()), stored.get(host)
        silent_s = now_s - series[-1].at_s if series else rule.MAX_WINDOW_S
        if silent_s >= SILENCE_S:
            if old is not None and not (is_warm and silent_s >= rule.MAX_WINDOW_S):
                routes.append(old)
        elif route := _judge(tx, service, host, series, old):
            routes.append(route)
        if len(routes) == ROUTES_LIMIT:
            break
    if tuple(routes) != service.failing_routes:
        tx.update(replace(service, failing_routes=tuple(routes)))


def _is_served(service: Service, host: str) -> bool:
    """Return whether a name from a worker is one of a service's hosts, except its test host."""
    if service.is_stopped or service.is_removing or host == service.spec.canary.test_host:
        return False
    rules = [value for key, value in routing_of(service.spec).labels if key.endswith(".rule")]
    quoted = [f"{quote}{host}{quote}" for quote in "`\"'"]
    return any(host == "*" or any(text in item for text in quoted) for item in rules)


def _judge(
    view: View, service: Service, host: str, steps: Sequence[Step], old: FailingRoute | None
) -> FailingRoute | None:
    if old is not None and rule.is_idle(steps):
        return _refresh_causes(view, service, old)
    was_rejecting = old is not None and old.is_rejecting
    if failure := rule.judge(steps, was_failing=old is not None and not was_rejecting):
        return _build_route(view, service, host, failure, None if was_rejecting else old)
    if not (failure := rule.judge_rejections(steps, was_failing=was_rejecting)):
        return None
    route = _build_route(view, service, host, failure, old if was_rejecting else None)
    # On an idle site, a scanner causes nothing but rejections too.
    if was_rejecting or (
        route.release and causes.has_never_served(view, route.release, route.since_ns)
    ):
        return replace(route, is_rejecting=True)
    return None


def _build_route(
    view: View, service: Service, host: str, failure: Failure, old: FailingRoute | None
) -> FailingRoute:
    percent = 0 if failure.has_stopped else max(round(failure.ratio * 100), 1)
    since_ns = failure.since_s * SECOND_NS
    # A release can make a route much worse that was failing already.
    if old is None or (percent >= 2 * old.percent > 0 and since_ns > old.since_ns):
        # A sample is taken up to one step after the time that it is stored under.
        release = causes.find_release(view, service, since_ns + STEP_S * SECOND_NS)
        route = FailingRoute(host=host, percent=percent, since_ns=since_ns, release=release)
    elif failure.has_stopped != old.is_recovering or abs(percent - old.percent) >= REFRESH_PERCENT:
        route = replace(old, percent=percent)
    else:
        route = old
    return _refresh_causes(view, service, route)


def _refresh_causes(view: View, service: Service, route: FailingRoute) -> FailingRoute:
    release = route.release if route.release and causes.is_deployed(view, route.release) else None
    return replace(route, release=release, unavailable=causes.list_unavailable(view, service))
