"""Maintains `Service.failing_routes`, from which every front end and notification reports.

Only services of the route's own stack are named, because its owner may not be allowed to know more.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import SECOND_NS, replace
from skep.domain.crashes import CrashFinder
from skep.domain.messages.history import STEP_S
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.routes import STALL_S, FailingRoute, SuspectRelease
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import StackSpec
from skep.domain.storage import has_writable_storage
from skep.manager.controllers.routes.core import rule
from skep.manager.controllers.routes.core.rule import Failure, Step
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.services.group_rules import group_of
from skep.manager.workloads.resources.core.readiness import as_alone

ROUTES_LIMIT = 5
# Every write wakes the service's watchers, so the stored share follows only larger changes.
REFRESH_PERCENT = 15
# Without a report for this long, a route keeps its status.
SILENCE_S = 30

# Failures that start later than this after a rollout are not attributed to it.
ONSET_NS = 3600 * SECOND_NS
# A front end often names its back ends only in a file. Another service of the stack is therefore
# blamed too, but only if the failures have started this soon after its rollout.
PROMPT_ONSET_NS = 120 * SECOND_NS
# Rejections that start later than this after a rollout were preceded by a success of its version.
REJECTION_ONSET_NS = (STALL_S + 20) * SECOND_NS
NAMES_LIMIT = 5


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
    if was_rejecting or (route.release and _has_never_served(view, route.release, route.since_ns)):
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
        release = find_release(view, service, since_ns + STEP_S * SECOND_NS)
        route = FailingRoute(host=host, percent=percent, since_ns=since_ns, release=release)
    elif failure.has_stopped != old.is_recovering or abs(percent - old.percent) >= REFRESH_PERCENT:
        route = replace(old, percent=percent)
    else:
        route = old
    return _refresh_causes(view, service, route)


def _refresh_causes(view: View, service: Service, route: FailingRoute) -> FailingRoute:
    release = route.release if route.release and _is_deployed(view, route.release) else None
    return replace(route, release=release, unavailable=list_unavailable(view, service))


def list_unavailable(view: View, service: Service) -> tuple[str, ...]:
    """Return the names of the service and its dependencies, if they have no running task."""
    rows = (service, *_list_dependencies(view, service))
    names = (row.name for row in rows if row.stack_id == service.stack_id and _is_down(view, row))
    return tuple(names)[:NAMES_LIMIT]


def find_release(view: View, service: Service, since_ns: int) -> SuspectRelease | None:
    """Return the latest release before the failures started, unless an outage explains them."""
    known = [service, *_list_dependencies(view, service)]
    rows = [row for row in known if row.stack_id == service.stack_id]
    suspects = [row for row in rows if _precedes(row, since_ns, ONSET_NS)]
    if not any(_precedes(row, since_ns, PROMPT_ONSET_NS) for row in suspects):
        others = _list_siblings(view, service)
        suspects = [row for row in others if _precedes(row, since_ns, PROMPT_ONSET_NS)] or suspects
    if not suspects:
        return None
    revision = max(row.revision for row in suspects)
    changed = [row for row in suspects if row.revision == revision]
    is_prompt = any(_precedes(row, since_ns, PROMPT_ONSET_NS) for row in changed)
    # A release can explain that its own services are down, unless they ran well for a while.
    bystanders = [row for row in known if not (is_prompt and row in changed)]
    if any(_is_down(view, row) for row in bystanders) or _has_lost_task(view, known, since_ns):
        return None
    return SuspectRelease(
        revision=revision,
        services=tuple(sorted(row.name for row in changed))[:NAMES_LIMIT],
        can_roll_back=len(changed) == 1 and not has_writable_storage(changed[0].spec),
    )


def _is_deployed(view: View, release: SuspectRelease) -> bool:
    """Return whether the services of a release still have its revision."""
    rows = (view.named(Service, name) for name in release.services)
    return all(row is not None and row.revision == release.revision for row in rows)


def _has_never_served(view: View, release: SuspectRelease, since_ns: int) -> bool:
    """Return whether rejections from `since_ns` on mean that no success has followed a release."""
    rows = (view.named(Service, name) for name in release.services)
    return any(row is not None and _precedes(row, since_ns, REJECTION_ONSET_NS) for row in rows)


def _precedes(service: Service, since_ns: int, within_ns: int) -> bool:
    update = service.update
    if update is None or update.state.is_rollback or update.revision != service.revision:
        return False
    return update.started_at_ns <= since_ns <= (update.finished_at_ns or since_ns) + within_ns


def _is_down(view: View, service: Service) -> bool:
    tasks = tuple(map(as_alone, view.tasks_of_service(service.id)))
    is_done = bool(tasks) and all(task.status.state is TaskState.COMPLETE for task in tasks)
    return not (service.is_sleeping or is_done or any(map(is_running, tasks)))


def _has_lost_task(view: View, services: Sequence[Service], since_ns: int) -> bool:
    tasks = (task for service in services for task in view.tasks_of_service(service.id))
    return any(
        task.lost_at_ns is not None and abs(task.lost_at_ns - since_ns) <= PROMPT_ONSET_NS
        for task in tasks
    )


def _list_siblings(view: View, service: Service) -> list[Service]:
    stack = view.get(Stack, service.stack_id or "")
    rows = (view.named(Service, spec.name) for spec in (stack.spec.services if stack else ()))
    return [row for row in rows if row is not None and row.stack_id == service.stack_id]


def _list_dependencies(view: View, service: Service) -> list[Service]:
    stack = view.get(Stack, service.stack_id or "")
    finder = CrashFinder(
        stack.spec if stack else StackSpec(name=""),
        (),
        0,
        lambda name: view.named(Service, name),
        view.tasks_of_service,
        lambda node_id: view.get(Node, node_id),
    )
    # The requests of an owner's routes may be served by its dependents.
    group = group_of(view, service)
    members = [
        row for name in (group.members if group else ()) if (row := view.named(Service, name))
    ]
    servers = [service, *(row for row in members if not row.is_stopped)]
    rows = [*servers, *(row for server in servers for row in finder.find_dependencies(server.spec))]
    return list({row.id: row for row in rows if row.id != service.id}.values())
