"""The methods of the Control service that apply to all kinds of operations."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import GetRequest
from skep.domain.rows.objects import Cluster, OperationSchedule
from skep.domain.rows.operations import (
    CancelOperationRequest,
    ListOperationsRequest,
    ListOperationsResponse,
    Operation,
    OperationPlan,
    PlanOperationRequest,
    ScheduleOperationRequest,
    StartOperationRequest,
)
from skep.domain.rows.users import User
from skep.domain.tasktext import drop_task_text
from skep.errors import invalid_field
from skep.manager.cluster.context import ApiContext
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import author_of
from skep.manager.database.store.core.tables import Tables, View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations import transitions
from skep.manager.operations.core import derived
from skep.manager.operations.core.step import NewId, Step
from skep.manager.operations.registry import get_routine, load_driver
from skep.manager.workloads.authorization.core.ownership import denied, describe_user
from skep.manager.workloads.authorization.core.permissions import check_visible, limited_user
from skep.manager.workloads.resources.core.find import find

MIN_INTERVAL_NS, MAX_INTERVAL_NS = 10 * SECOND_NS, 86_400 * SECOND_NS


def list_operations(context: ApiContext, request: ListOperationsRequest) -> ListOperationsResponse:
    """Return the operations of the caller's stacks, with the drains and releases in progress."""
    view, user = context.store.tables, context.user
    operations = (
        _hide_restricted_output(operation, user)
        for operation in (*view.all(Operation), *derived.list_derived(view))
        if _is_visible(operation, user) and (request.include_finished or not operation.is_finished)
    )
    ordered = sorted(operations, key=lambda operation: operation.created_at_ns)
    return ListOperationsResponse(operations=tuple(ordered))


def get_operation(context: ApiContext, request: GetRequest) -> Operation:
    """Return one operation. Raises CallError if the caller cannot see it, or it does not exist."""
    operation = _find_visible(context.store.tables, request.ref, context.user)
    return _hide_restricted_output(operation, context.user)


def cancel_operation(tx: Transaction, request: CancelOperationRequest, new_id: NewId) -> Operation:
    """Cancel an operation, and return it. It may still have to undo or finish a step.

    Raises:
        CallError: It does not exist, the caller may not cancel it, or it is too late.
    """
    user = limited_user(tx, tx.caller)
    operation = _find_visible(tx, request.ref, user)
    driver = load_driver(operation.kind)
    if operation.is_finished:
        outcome = operation.phase.value
        raise failed_precondition(f"the {operation.title} has already ended: it is {outcome}")
    if driver is None:
        raise failed_precondition(derived.describe_cancellation(tx, operation))
    if user is not None and operation.kind.is_admin_only:
        raise denied(f"only admins may cancel the {operation.title}, not {describe_user(user)}")
    step: Step[Operation] = Step(tx, operation.id, new_id)
    transitions.cancel(step, author_of(tx), force=request.force)
    return _hide_restricted_output(step.operation, user)


async def plan_operation(context: ApiContext, request: PlanOperationRequest) -> OperationPlan:
    """Return what `start_operation` would do. Raises Rejected if the kind takes arguments."""
    store = context.store
    return await get_routine(request.kind).plan(store.tables, store.wall_ns, context.env.clock)


def start_operation(tx: Transaction, request: StartOperationRequest, new_id: NewId) -> Operation:
    """Start or join an operation. Raises Rejected if its kind takes arguments."""
    return get_routine(request.kind).start(tx, new_id, False)


def schedule_operation(tx: Transaction, request: ScheduleOperationRequest) -> Cluster:
    """Set or remove the schedule of a kind, and return the cluster's settings.

    Raises:
        Rejected: The kind takes arguments, or the interval is out of range.
    """
    get_routine(request.kind)
    if request.interval_ns and not MIN_INTERVAL_NS <= request.interval_ns <= MAX_INTERVAL_NS:
        raise invalid_field("interval", "must be between 10s and 24h")
    [cluster] = tx.all(Cluster)
    schedules = [row for row in cluster.schedules if row.kind != request.kind.value]
    if request.interval_ns:
        schedules.append(
            OperationSchedule(kind=request.kind.value, interval_ns=request.interval_ns)
        )
    tx.update(replace(cluster, schedules=tuple(schedules)))
    [changed] = tx.all(Cluster)
    return changed


def _find_visible(view: View, ref: str, user: User | None) -> Operation:
    """Look up an operation by its ID, or by a prefix of the IDs that the user can see."""
    if operation := view.get(Operation, ref) or derived.find_derived(view, ref):
        if user is not None:
            check_visible(view, user, (operation,))
        return operation
    visible = Tables()
    for row in view.all(Operation):
        if _is_visible(row, user):
            visible.put(row)
    return find(visible, Operation, ref)


def _is_visible(operation: Operation, user: User | None) -> bool:
    return user is None or user.covers(operation.stack)


def _hide_restricted_output(operation: Operation, user: User | None) -> Operation:
    """Remove what an operation's commands have printed, if the user may not read its data."""
    restriction, restore = operation.restriction, operation.restore
    if user is None or restriction is None or restriction.allows(user.covers):
        return operation
    return drop_task_text(replace(operation, restore=restore and replace(restore, output="")))
