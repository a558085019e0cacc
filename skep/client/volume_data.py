"""Procedures on the files of volumes that take several API calls."""

from __future__ import annotations

from skep.client.cluster import Cluster
from skep.domain.rows.objects import Volume


async def measure_copies(cluster: Cluster, volume: Volume) -> int:
    """Measure a volume on all nodes that have a copy.

    Args:
        cluster: The client.
        volume: The volume.

    Returns:
        The total size in bytes.

    Raises:
        NotFound: The volume no longer exists.
        FailedPrecondition: One of the nodes is down, or the volume is a bind mount.
    """
    nodes = dict.fromkeys(str(location.node_id) for location in volume.ledger.usable) or {"": None}
    return sum([await cluster.volumes.measure(volume.id, node=node) for node in nodes])
