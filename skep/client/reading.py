"""Lists all watchable objects."""

from __future__ import annotations

from skep.client.cluster import Cluster
from skep.domain.base import replace
from skep.explain.changes import AnyRow


async def read_all(cluster: Cluster) -> tuple[int, list[AnyRow]]:
    """Return all watchable objects and a version. The objects are at least as recent as that
    version.
    """
    nodes = await cluster.nodes.snapshot()
    rows: list[AnyRow] = [*nodes.nodes, *await cluster.stacks.list()]
    rows += [view.service for view in await cluster.services.list()]
    rows += await cluster.tasks.list(all=True, include_extra=True)
    rows += [view.network for view in await cluster.networks.list()]
    rows += [view.config for view in await cluster.configs.list()]
    # Omit each secret's list of services, as watch events do.
    rows += [replace(view, services=()) for view in await cluster.secrets.list()]
    return nodes.version, rows
