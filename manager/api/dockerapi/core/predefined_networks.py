"""The predefined networks of every Docker engine: bridge, host and none.

Docker clients attach services to them like any other network. Skep represents that as the
container's `network_mode`.
"""

from __future__ import annotations

import hashlib

from skep.domain.base import NetworkId
from skep.domain.rows.objects import Network
from skep.domain.spec.service import NetworkSpec


def _network(name: str, driver: str) -> Network:
    """Create a network with an engine-style ID that is the same on every manager."""
    id_ = NetworkId(hashlib.sha256(f"skep {name}".encode()).hexdigest())
    return Network(id=id_, name=name, spec=NetworkSpec(name=name, driver=driver))


NODE_NETWORKS = {
    name: _network(name, driver)
    for name, driver in (("bridge", "bridge"), ("host", "host"), ("none", "null"))
}


def find_predefined_network(ref: str) -> Network | None:
    """Return the predefined network with the given name, ID or ID prefix, if any."""
    for name, row in NODE_NETWORKS.items():
        if ref == name or (ref and row.id.startswith(ref)):
            return row
    return None


def is_predefined(row: Network) -> bool:
    """Return whether a network is one of the predefined networks."""
    return NODE_NETWORKS.get(row.name) is row
