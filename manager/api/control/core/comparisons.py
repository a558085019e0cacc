"""Selects the project files that nodes compare for a request."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence

from skep.domain.base import Struct
from skep.domain.messages.control import DeployStackRequest, RollbackServiceRequest
from skep.domain.messages.paths import FileQuery
from skep.domain.rows.objects import Revision, Service, Volume, revision_id
from skep.domain.spec.service import ServiceSpec
from skep.errors import CallError, Rejected
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.orchestration.services.shipments import list_mounts
from skep.manager.workloads.mounts.core.file_reports import PathQuery, query_deploy, query_rollback
from skep.manager.workloads.mounts.core.plan import find_previous
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.stack_revisions import resolve_number
from skep.manager.workloads.stacks.core.releases.deploy_scope import find_scope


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
            stack = stack_name(tx, service)
            return _with_dropped(
                tx, stack, specs, query_rollback(tx, stack, specs, request.choices)
            )
        if isinstance(request, DeployStackRequest):
            spec, queries = request.spec, iter(list[PathQuery]())
            if spec.local_paths:
                queries = query_deploy(tx, spec, request.choices)
            elif request.rollback:
                scope = find_scope(tx, request)
                queries = query_rollback(
                    tx, spec.name, scope.list_shipping(scope.spec), request.choices
                )
            return _with_dropped(tx, spec.name, spec.services, queries)
    return []


def _with_dropped(
    tx: Transaction, stack: str, specs: Sequence[ServiceSpec], queries: Iterable[PathQuery]
) -> list[PathQuery]:
    """Add the paths that services stop mounting, to find out whether they have any data."""
    by_path = {(item.volume.name, item.path): item for item in queries}
    previous = find_previous(tx, stack, specs)
    for spec in (spec for spec in specs if spec.name in previous):
        for mount in list_mounts((previous[spec.name],)):
            volume = None if mount in spec.task.run.mounts else tx.named(Volume, mount.source)
            if mount.project and volume and volume.stack == stack:
                path, query = (
                    mount.project.path,
                    FileQuery(volume=volume.name, subpath=mount.subpath),
                )
                by_path.setdefault((volume.name, path), PathQuery(path, volume, query))
    return list(by_path.values())
