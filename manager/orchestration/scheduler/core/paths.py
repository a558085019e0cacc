"""Restricts tasks to the nodes on which a deploy found their host paths."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import replace
from skep.domain.devices import is_listed_path
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.scheduler.core.task_requirements import (
    StorageGroup,
    TaskRequirements,
)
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
    listed = _find_listed_devices(view, specs)
    rows = [r for r in host_paths_of(view, service, specs) if r.nodes and r.path not in listed]
    if not rows or not spec.mode.is_counted:
        return requirements
    nodes = frozenset(rows[0].nodes).intersection(*(row.nodes for row in rows))
    rarest = min(rows, key=lambda row: len(row.nodes))
    return replace(requirements, path_nodes=nodes, rarest_path=rarest.path)


def _find_listed_devices(view: View, specs: Iterable[ServiceSpec]) -> set[str]:
    """Return the device paths that the nodes keep reporting, which supersedes a deploy's probe.

    Such a device can be plugged in or moved after the deploy.
    """
    devices = (device for spec in specs for device in spec.task.run.container.devices)
    paths = {device.source for device in devices if is_listed_path(device.source)}
    is_reported = paths and any(node.description.inventory.lists_paths for node in view.all(Node))
    return paths if is_reported else set()
