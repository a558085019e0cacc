"""Procedures on the files of volumes that take several API calls."""

from __future__ import annotations

from skep.client.cluster import Cluster
from skep.domain.messages.restores import RecoveryPlan
from skep.domain.rows.objects import Volume


async def use_old_files(cluster: Cluster, plan: RecoveryPlan, node: str = "") -> None:
    """Recover a service with the files that a node still has.

    Args:
        cluster: The client.
        plan: The result of `Restores.plan_recovery`.
        node: The node that has the files. Defaults to the node that the plan has found.

    Raises:
        NotFound: The node does not exist.
        FailedPrecondition: The node is down, or has no files for one of the volumes.
    """
    node = node or plan.surviving_node or plan.old_node
    for name in plan.volumes:
        if not name.startswith("/"):
            # This fails if the node has no files for the volume.
            await cluster.volumes.measure(name, node=node)
    for name in plan.volumes:
        await cluster.volumes.renew(name, node=node)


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
