"""Reads the cluster's limit on the clients of published ports."""

from __future__ import annotations

from skep.domain.rows.objects import Cluster, PortAccess
from skep.manager.database.store.core.tables import View


def read_port_access(view: View) -> PortAccess | None:
    """Return the limit, or None if anyone may connect."""
    return next((cluster.port_access for cluster in view.all(Cluster)), None)
