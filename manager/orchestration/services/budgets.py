"""Finds a service's disruption budget, the services that share it, and its safe-to-stop check.

The orchestrator enforces the budget; see
`skep.manager.orchestration.orchestrator.core.disruptions`.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import ServiceId, replace
from skep.domain.members import budget_of
from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.modes import REPLICAS_LIMIT
from skep.domain.spec.order import DependencyGraph
from skep.domain.spec.service import DisruptionBudget, ServiceSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.group_rules import list_waiting
from skep.manager.orchestration.services.revisions import latest_revision, stack_name

# A safe-to-stop check is enforced together with the budget, but does not imply a limit.
_NO_LIMIT = DisruptionBudget(max_unavailable=REPLICAS_LIMIT)


def find_budget(view: View, service: Service) -> DisruptionBudget | None:
    """Return the budget that applies to a service now, or None if there is none.

    A budget applies from the start of the deploy that adds it, even if the service is still waiting
    for a dependency, and until the end of the rollback that removes it. A default budget also
    lasts until the end of an update, which may remove it unintentionally, as by scaling down.
    """
    specs = list(_specs_in_effect(view, service))
    if budgets := [budget for spec in specs if (budget := budget_of(spec))]:
        return next((budget for budget in budgets if budget.group), budgets[0])
    return _NO_LIMIT if any(spec.task.run.safe_to_stop for spec in specs) else None


def _specs_in_effect(view: View, service: Service) -> Iterator[ServiceSpec]:
    yield service.spec
    update = service.update
    if update is not None and update.state is UpdateState.ROLLBACK_STARTED:
        abandoned = view.get(Revision, revision_id(service.id, update.revision))
        if abandoned is not None:
            yield abandoned.spec
    elif update is not None and (update.state.is_active or update.state.is_paused):
        base = view.get(Revision, revision_id(service.id, update.base_revision))
        if base is not None:
            yield replace(base.spec, disruption_budget=None)
    pending = list_waiting(view.get(Stack, service.stack_id or "")).get(service.name)
    if pending is not None and _group_of(pending.disruption_budget):
        yield pending


def _group_of(budget: DisruptionBudget | None) -> str:
    return "" if budget is None else budget.group


def find_peers(view: View, service: Service) -> list[Service]:
    """Return the other services that share a service's budget.

    A service that a deploy has yet to create is represented by a row that is not stored.
    """
    group, stack = _group_of(find_budget(view, service)), stack_name(view, service)
    if not group or not stack:
        return []
    peers = [
        other
        for other in view.all(Service)
        if other.id != service.id
        and not other.is_removing
        and other.one_off is None
        and stack_name(view, other) == stack
        and _group_of(find_budget(view, other)) == group
    ]
    existing, row = {peer.name for peer in (service, *peers)}, view.named(Stack, stack)
    graph = DependencyGraph(row.spec.dependencies if row else ())
    peers += (
        Service(id=ServiceId(f"pending.{name}"), name=name, spec=spec)
        for name, spec in list_waiting(row).items()
        if _group_of(spec.disruption_budget) == group and view.named(Service, name) is None
        # If it depends on an existing member, each would wait for the other.
        if existing.isdisjoint(graph.find_dependencies(name))
    )
    return sorted(peers, key=lambda peer: peer.name)


def find_check_revision(view: View, service: Service, task: Task) -> Revision | None:
    """Return the revision with the check that gates a task's stop, or None if there is no check.

    The latest check applies, so that a deploy can add, fix or remove it. A task of another revision
    keeps that revision's check in two cases. During a rollback, the restored check may be outdated.
    And a deployer must not get to run commands in tasks that another user has defined.
    """
    latest = view.get(Revision, revision_id(service.id, service.revision))
    if latest is not None and task.revision != service.task_revision:
        own = latest_revision(view, service.id, task.revision)
        is_trusted = latest.principal.is_admin or (own and own.principal == latest.principal)
        is_rollback = service.update and service.update.state is UpdateState.ROLLBACK_STARTED
        if is_rollback or (latest.spec.task.run.safe_to_stop and not is_trusted):
            latest = own
    return latest if latest is not None and latest.spec.task.run.safe_to_stop else None
