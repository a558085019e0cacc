"""Completes the spec of a deploy that contains only some services of a stack."""

from __future__ import annotations

from skep.domain.messages.control import DeployStackRequest
from skep.domain.partial_deploy import merge_services
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import StackSpec
from skep.manager.rpc.errors import failed_precondition
from skep.manager.store.core.tables import View


def whole_spec(view: View, request: DeployStackRequest) -> StackSpec:
    """Return the spec that the stack will have after a deploy.

    Raises:
        CallError: The deploy is partial, and would affect other services.
    """
    part = request.spec
    if not request.is_partial:
        return part
    stack = view.named(Stack, part.name)
    is_preview = request.preview is not None or (stack is not None and stack.preview is not None)
    if request.prune or request.is_rollback or is_preview:
        raise failed_precondition(
            "pruning, rollbacks and previews apply to the whole stack; do not select services"
        )
    if stack is None:
        return merge_services(StackSpec(name=part.name), part, ())
    update, names = stack.update, {spec.name for spec in part.services}
    if update is not None and update.state in (UpdateState.UPDATING, UpdateState.PAUSED):
        # The new revision would claim that these services run a spec that they never received.
        waiting = sorted({change.name for change in update.services if change.is_waiting} - names)
        if waiting:
            raise failed_precondition(
                f"the last deploy of stack {stack.name!r} has not reached {', '.join(waiting)} "
                "yet; wait for it, include these services, or deploy the whole stack"
            )
    existing = (row.name for row in view.all(Service) if row.stack_id == stack.id)
    return merge_services(stack.spec, part, existing)
