"""Selects the project files that nodes compare for a request."""

from __future__ import annotations

import contextlib

from skep.domain.base import Struct
from skep.domain.messages.control import DeployStackRequest, RollbackServiceRequest
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.errors import CallError, Rejected
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.mounts.core.file_queries import PathQuery, query_deploy, query_rollback
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.stack_revisions import resolve_number
from skep.manager.workloads.stacks.core.deploy_scope import find_scope


def list_queries(tx: Transaction, request: Struct) -> list[PathQuery]:
    """Return the comparisons that a request needs. `tx` is never committed.

    The request has not been validated. If it is invalid, it fails later with a better error.
    """
    with contextlib.suppress(CallError, Rejected):
        if isinstance(request, RollbackServiceRequest):
            service = find(tx, Service, request.ref)
            asked = request.revision
            number = (
                service.previous_revision if asked is None else resolve_number(tx, service, asked)
            )
            row = tx.get(Revision, revision_id(service.id, number or 0))
            specs = () if row is None else (row.spec,)
            return list(query_rollback(tx, stack_name(tx, service), specs, request.choices))
        if isinstance(request, DeployStackRequest) and request.spec.local_paths:
            return list(query_deploy(tx, request.spec, request.choices))
        if isinstance(request, DeployStackRequest) and request.rollback:
            scope = find_scope(tx, request)
            written = scope.list_shipping(scope.spec)
            return list(query_rollback(tx, request.spec.name, written, request.choices))
    return []
