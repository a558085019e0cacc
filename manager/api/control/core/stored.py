"""Identifies requests that operate only on existing specs.

These requests are exempt from the per-request time limit, because it must always be possible to
scale, restart, roll back and remove a running service, even if its spec was stored by an admin.
"""

from __future__ import annotations

from skep.domain.base import Struct, replace
from skep.domain.messages.control import (
    AbortServiceRequest,
    DeployStackRequest,
    OverrideBudgetRequest,
    PauseJobRequest,
    PromoteServiceRequest,
    RemoveRequest,
    RestartTaskRequest,
    RollbackServiceRequest,
    RunJobRequest,
    StackServicesRequest,
    UpdateServiceRequest,
)
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import StackSpec
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

_BY_REFERENCE = (
    AbortServiceRequest,
    PromoteServiceRequest,
    OverrideBudgetRequest,
    RemoveRequest,
    RollbackServiceRequest,
    RestartTaskRequest,
    RunJobRequest,
    PauseJobRequest,
    StackServicesRequest,
)


def adds_no_spec(view: View, request: Struct) -> bool:
    """Return whether a request only removes, scales, restarts or rolls back an object."""
    match request:
        case UpdateServiceRequest(spec=spec) if service := view.named(Service, spec.name):
            restarted = with_value(service.spec, "task.force_update", spec.task.force_update)
            return spec == replace(restarted, replicas=spec.replicas)
        case PlanStackRequest(configs=(), secrets=()):
            return adds_no_spec(view, request.deploy)
        case DeployStackRequest(spec=spec, rollback=True, preview=None):
            if request.undo_from and spec == StackSpec(name=spec.name):
                return True
            stack = view.named(Stack, spec.name)
            return stack is not None and any(row.spec == spec for row in revisions_of(view, stack))
    return isinstance(request, _BY_REFERENCE)
