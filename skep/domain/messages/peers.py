"""The leader's authorization for a stream between two nodes."""

from __future__ import annotations

from skep.domain.base import Struct
from skep.domain.rows.images import image_port
from skep.domain.rows.nodes import NodeDescription

PEER_PORT_ATTRIBUTE = "peers.port"
"""The port on which a node's agent accepts peer streams. Absent if it does not accept any."""


class PeerLink(Struct, frozen=True, kw_only=True):
    """One side of an authorization. All fields except `token` describe the other side."""

    token: str
    """A random secret that the leader shares only with the two sides."""
    node_id: str = ""
    """The peer's node ID, or "" if the peer is a manager process."""
    key: str = ""
    """SHA-256 of the peer's public key, if the cluster has recorded it."""
    address: str = ""
    """The peer's "host:port". Set only for the side that connects."""


def peer_port(description: NodeDescription) -> int | None:
    """Return the port on which a node accepts peer streams, or None if it has no valid address."""
    if not description.ip_address:
        return None
    return image_port(description.attributes, PEER_PORT_ATTRIBUTE)
