"""Completes the spec of a deploy that contains only some services of a stack."""

from __future__ import annotations

import re
from collections.abc import Set

from skep.domain.hostpaths import find_path_uses
from skep.domain.messages.control import DeployStackRequest
from skep.domain.partial_deploy import merge_services
from skep.domain.project import contains, display
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import StackSpec
from skep.errors import CallError, Rejected, relabel_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.rejections import Rejection
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.mounts.core.project_mounts import find_undecided

_ITEM = re.compile(r"spec\.(?P<kind>service|network)s\[(?P<index>[0-9]+)\]")


def whole_spec(view: View, request: DeployStackRequest) -> StackSpec:
    """Return the spec that the stack will have after a partial deploy.

    Raises:
        CallError: The deploy would affect other services.
    """
    part = request.spec
    stack = view.named(Stack, part.name)
    is_preview = request.preview is not None or (stack is not None and stack.preview is not None)
    if request.prune or request.rollback or is_preview:
        raise failed_precondition(
            "pruning, rollbacks and previews apply to the whole stack; do not select services"
        )
    if stack is None:
        return merge_services(StackSpec(name=part.name), part, ())
    names = {spec.name for spec in part.services}
    existing = (row.name for row in view.all(Service) if row.stack_id == stack.id)
    spec = merge_services(stack.spec, part, existing)
    _reject_split_paths(view, spec, names)
    return spec


def renumber(error: Rejection, whole: StackSpec, part: StackSpec) -> Rejection:
    """Make an error about a field of `whole` refer to the request, which has only `part`."""
    field = error.details.get("field", "") if isinstance(error, CallError) else error.field
    if (match := _ITEM.match(field)) is None:
        return error
    kind = match["kind"]
    name = getattr(whole, f"{kind}s")[int(match["index"])].name
    names = [item.name for item in getattr(part, f"{kind}s")]
    new = f"spec.{kind}s[{names.index(name)}]{field[match.end() :]}" if name in names else ""
    message = relabel_field(str(error), field, new or f"{kind} {name!r}")
    if isinstance(error, CallError):
        return CallError(error.code, message, {**error.details, "field": new})
    return Rejected(message, field=new)


def _reject_split_paths(view: View, spec: StackSpec, selected: Set[str]) -> None:
    """Reject a new project path that may overlap a bind mount of a service that is not selected.

    Docker clients send no project paths, so only that service's entry in the file can tell. A
    new volume would take the place of the bind mount at the next deploy of the whole stack.
    """
    new = {mount.project.path for mount in find_undecided(view, spec) if mount.project}
    related = [
        local.path
        for local in spec.local_paths
        if any(contains(local.path, path) or contains(path, local.path) for path in new)
    ]
    for service in (item for item in spec.services if related and item.name not in selected):
        for use in find_path_uses(service):
            if not (use.is_bind and use.is_data) or (use.mount and use.mount.project):
                continue
            for path in related:
                if path == "." or use.path.endswith(f"/{path.rpartition('../')[2]}"):
                    raise failed_precondition(
                        f"{display(path)} may be the bind mount {use.path} of {service.name}; "
                        "include that service, or deploy the whole stack"
                    )
