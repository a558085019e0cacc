"""Reads what the last deploy of a stack determined about the host paths of its services."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.hostpaths import find_path_uses
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import HostPath, Stack
from skep.domain.spec.service import ServiceSpec
from skep.manager.store.core.tables import View


def host_paths_of(
    view: View, service: Service | None, specs: Iterable[ServiceSpec]
) -> tuple[HostPath, ...]:
    """Return the entries in a service's stack for the paths that these specs use."""
    stack = None if service is None else view.get(Stack, service.stack_id or "")
    if stack is None or not stack.host_paths:
        return ()
    used = {(spec.name, use.path) for spec in specs for use in find_path_uses(spec)}
    return tuple(row for row in stack.host_paths if (row.service, row.path) in used)
