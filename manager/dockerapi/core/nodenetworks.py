"""The networks that each node's engine has: Docker's clients put services on them as on others,
where Skep has the `network_mode` of containers."""

from __future__ import annotations

import hashlib

from skep.domain.base import NetworkId
from skep.domain.rows.objects import Network
from skep.domain.spec.service import NetworkSpec


def _network(name: str, driver: str) -> Network:
    """A network with an id of the form that engines choose, the same on each manager."""
    id_ = NetworkId(hashlib.sha256(f"skep {name}".encode()).hexdigest())
    return Network(id=id_, name=name, spec=NetworkSpec(name=name, driver=driver))


NODE_NETWORKS = {
    name: _network(name, driver)
    for name, driver in (("bridge", "bridge"), ("host", "host"), ("none", "null"))
}


def node_network(ref: str) -> Network | None:
    """The network of a node with this name or id, or an id that begins so."""
    for name, row in NODE_NETWORKS.items():
        if ref == name or (ref and row.id.startswith(ref)):
            return row
    return None


def is_of_nodes(row: Network) -> bool:
    """Whether a network is one of these."""
    return NODE_NETWORKS.get(row.name) is row
