"""Restricts tasks to the nodes on which a deploy found their host paths."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.devices import is_listed_path
from skep.domain.rows.objects import Service
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.scheduler.core.filters import StorageGroup, TaskRequirements
from skep.manager.orchestration.volumes.host_paths import host_paths_of


def restrict_to_paths(
    view: View,
    requirements: TaskRequirements,
    service: Service,
    spec: ServiceSpec,
    group: StorageGroup | None,
) -> TaskRequirements:
    """Return the requirements with the nodes that have all paths of the service and its group."""
    specs = (spec,) if group is None else group.services
    # Nodes keep reporting these paths, so a device can be plugged in or moved after a deploy.
    current = {item.source for member in specs for item in member.task.run.container.devices}
    rows = [
        row
        for row in host_paths_of(view, service, specs)
        if row.nodes and not (row.path in current and is_listed_path(row.path))
    ]
    if not rows or not spec.mode.is_counted:
        return requirements
    nodes = frozenset(rows[0].nodes).intersection(*(row.nodes for row in rows))
    rarest = min(rows, key=lambda row: len(row.nodes))
    return replace(requirements, path_nodes=nodes, rarest_path=rarest.path)
