"""Overrides disruption budgets, and checks requests that stop tasks without the orchestrator."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import replace
from skep.domain.messages.control import (
    OverrideBudgetRequest,
    OverrideBudgetResponse,
    OverrideScope,
)
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.slots import is_live, slots_of
from skep.manager.orchestration.services.revisions import ignore_budget
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.stacks.core.releases import records


def override_budget(tx: Transaction, request: OverrideBudgetRequest) -> OverrideBudgetResponse:
    """Let an operation that is in progress stop tasks regardless of disruption budgets.

    The override is stored with the operation, so it ends when the operation does.

    Raises:
        CallError: The object does not exist, or the node is not being drained.
    """
    match request.scope:
        case OverrideScope.SERVICE:
            service = find(tx, Service, request.ref)
            is_current = request.revision in (None, service.revision)
            is_applied = is_current and _override_service(tx, service)
        case OverrideScope.STACK:
            stack = find(tx, Stack, request.ref)
            is_current = request.revision in (None, stack.revision)
            is_applied = is_current and _override_stack(tx, stack, request.services)
        case OverrideScope.TASK:
            task = find(tx, Task, request.ref)
            tasks = tx.tasks_of_service(task.service_id)
            is_applied = _override_successors(tx, (t for t in tasks if t.slot == task.slot))
        case OverrideScope.NODE:
            node, is_applied = find(tx, Node, request.ref), True
            if node.availability is not Availability.DRAIN:
                raise failed_precondition(f"node {node.name!r} is not being drained")
            if not node.ignores_budget:
                tx.update(replace(node, ignores_budget=True))
    return OverrideBudgetResponse(is_applied=is_applied)


def _override_service(tx: Transaction, service: Service) -> bool:
    """Override the budget for a service's update, and for its pending restarts and moves."""
    tasks = tx.tasks_of_service(service.id)
    # The successors that an update has prepared are covered for as long as the update is active.
    same_revision = {(task.slot, task.revision) for task in tasks if task.status.is_up}
    is_updating = ignore_budget(tx, service)
    pending = (t for t in tasks if not is_updating or (t.slot, t.revision) in same_revision)
    if service.holds:
        holds = tuple(replace(hold, ignores_budget=True) for hold in service.holds)
        tx.update(replace(find(tx, Service, service.id), holds=holds))
    return _override_successors(tx, pending) or is_updating or bool(service.holds)


def _override_stack(tx: Transaction, stack: Stack, names: tuple[str, ...]) -> bool:
    selected = {*names, *(f"{stack.name}_{name}" for name in names)}
    services = records.list_services(tx, stack.id)
    applied = [ignore_budget(tx, row) for row in services if not names or row.name in selected]
    for release in records.list_open(tx, stack.id):
        if release.status.state is UpdateState.UPDATING:
            changes = tuple(
                replace(change, ignores_budget=True)
                if change.is_waiting and (not names or change.name in selected)
                else change
                for change in release.status.services
            )
            records.save(tx, records.with_status(release, services=changes))
            applied += (change.ignores_budget for change in changes)
    return any(applied)


def _override_successors(tx: Transaction, tasks: Iterable[Task]) -> bool:
    """Mark the tasks that are waiting to replace a running task. Return whether there are any."""
    slots = slots_of(tasks, 0).values()
    successors = [slot.current for slot in slots if any(map(is_live, slot.predecessors))]
    for task in successors:
        if not task.ignores_budget:
            tx.update(replace(task, ignores_budget=True))
    return bool(successors)
