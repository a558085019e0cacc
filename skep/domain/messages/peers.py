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


class StoreJob(Struct, frozen=True, kw_only=True):
    """A job for a node that stores backups of the `nodes` destination.

    The node's first output reports its space usage as JSON: the limit, the limit per stack, and the
    bytes used by each directory of repositories. The job lasts until the leader closes its stream,
    or until the node reports a problem.
    """

    path: str = ""
    """The repository to serve or delete."""
    link: PeerLink | None = None
    """The peer to serve the repository to."""
    is_read_only: bool = False
    delete: bool = False
    limit_bytes: int = 0
    """As in `BackupDestination`."""
    stack_limit_bytes: int = 0

    @property
    def has_full_access(self) -> bool:
        """Whether the peer is a manager."""
        return self.link is not None and not self.link.node_id
