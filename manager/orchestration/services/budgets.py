"""Finds the disruption budget that applies to a service, and the services that share it.

The orchestrator enforces the budget; see
`skep.manager.orchestration.orchestrator.core.disruptions`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from skep.domain.base import ServiceId, replace
from skep.domain.members import budget_of
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.modes import REPLICAS_LIMIT
from skep.domain.spec.service import DisruptionBudget, ServiceSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name

# A safe-to-stop check is enforced together with the budget, but does not imply a limit.
_NO_LIMIT = DisruptionBudget(max_unavailable=REPLICAS_LIMIT)


def find_budget(view: View, service: Service) -> DisruptionBudget | None:
    """Return the budget that applies to a service now, or None if there is none.

    A budget applies from the start of the deploy that adds it, even if the service is still waiting
    for a dependency, and until the end of the rollback that removes it. A default budget also
    lasts until the end of an update, which may remove it unintentionally, as by scaling down.
    """
    specs = list(_specs_in_effect(view, service))
    budgets = [budget for spec in specs if (budget := budget_of(spec))]
    if not budgets and any(spec.task.run.safe_to_stop for spec in specs):
        return _NO_LIMIT
    return next((budget for budget in budgets if budget.group), budgets[0] if budgets else None)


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
    stack = view.get(Stack, service.stack_id or "")
    if stack is not None:
        yield from (spec for spec in _pending_specs(stack) if spec.name == service.name)


def _pending_specs(stack: Stack) -> list[ServiceSpec]:
    """Return the specs with a group that the stack's update has yet to apply."""
    if stack.update is None or not stack.update.state.is_active:
        return []
    grouped = [spec for spec in stack.spec.services if _group_of(spec.disruption_budget)]
    changes = stack.update.services if grouped else ()
    waiting = {change.name for change in changes if change.is_waiting}
    return [spec for spec in grouped if spec.name in waiting]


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
    existing = {row.name for row in (service, *peers)}
    peers += _uncreated_peers(view, view.named(Stack, stack), group, existing)
    return sorted(peers, key=lambda peer: peer.name)


def _uncreated_peers(
    view: View, stack: Stack | None, group: str, existing: Collection[str]
) -> list[Service]:
    """Return placeholders for the services of a group that a deploy has yet to create.

    A service that depends on an existing member is skipped, since each would wait for the other.
    """
    if stack is None:
        return []
    return [
        Service(id=ServiceId(f"pending.{spec.name}"), name=spec.name, spec=spec)
        for spec in _pending_specs(stack)
        if _group_of(spec.disruption_budget) == group
        and view.named(Service, spec.name) is None
        and not _depends_on_any(stack, spec.name, existing)
    ]


def _depends_on_any(stack: Stack, name: str, others: Collection[str]) -> bool:
    edges: dict[str, list[str]] = {}
    for dependency in stack.spec.dependencies:
        edges.setdefault(dependency.service, []).append(dependency.on)
    reached = edges.pop(name, [])
    for other in reached:
        reached += edges.pop(other, [])
    return any(other in others for other in reached)
