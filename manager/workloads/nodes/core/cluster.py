"""Updates cluster-wide settings."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.control import UpdateClusterRequest
from skep.domain.node_timeout import check_node_timeout
from skep.domain.rows.objects import Cluster
from skep.manager.database.store.core.transaction import Transaction


def update_cluster(tx: Transaction, request: UpdateClusterRequest) -> Cluster:
    """Update the cluster's settings and return the new row.

    Raises:
        Rejected: The node timeout is out of range.
    """
    [cluster] = tx.all(Cluster)
    if request.node_timeout_ns is not None:
        check_node_timeout(request.node_timeout_ns)
        cluster = replace(cluster, node_timeout_ns=request.node_timeout_ns)
    tx.update(replace(cluster, processes=request.processes or cluster.processes))
    [changed] = tx.all(Cluster)
    return changed
