"""Reads what the last deploy of a stack determined about the host paths of its services."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import replace
from skep.domain.hostpaths import find_path_uses
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import HostPath, Stack
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.tables import View


def host_paths_of(
    view: View, service: Service | None, specs: Iterable[ServiceSpec]
) -> tuple[HostPath, ...]:
    """Return the entries in a service's stack for the paths that these specs use.

    A one-off run has the entries of the service that it was derived from.
    """
    if service is not None and service.one_off is not None:
        origin = service.one_off.origin
        specs = [
            replace(spec, name=origin.service_name) if spec.name == service.name else spec
            for spec in specs
        ]
        service = view.get(Service, origin.service_id)
    stack = None if service is None else view.get(Stack, service.stack_id or "")
    if stack is None or not stack.host_paths:
        return ()
    used = {(spec.name, use.path) for spec in specs for use in find_path_uses(spec)}
    return tuple(row for row in stack.host_paths if (row.service, row.path) in used)
