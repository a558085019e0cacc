"""Updates cluster-wide settings."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.control import UpdateClusterRequest
from skep.domain.rows.objects import Cluster
from skep.manager.store.core.transaction import Transaction


def update_cluster(tx: Transaction, request: UpdateClusterRequest) -> Cluster:
    """Update the cluster's settings and return the new row."""
    [cluster] = tx.all(Cluster)
    tx.update(replace(cluster, processes=request.processes))
    [changed] = tx.all(Cluster)
    return changed
