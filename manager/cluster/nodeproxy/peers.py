"""Authorizes streams between nodes; see `skep.rpc.peers`."""

from __future__ import annotations

from skep.domain.address import format_address
from skep.domain.base import replace
from skep.domain.identity import Role
from skep.domain.messages.peers import PeerLink, peer_port
from skep.domain.rows.authority import Certificate, identity_id
from skep.domain.rows.nodes import Node
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View


def create_link(
    view: View, token: str, server_id: str, client_id: str
) -> tuple[PeerLink, PeerLink]:
    """Return the links to send to the serving node and to the connecting node, in that order.

    `token` is a new random ID. If `client_id` is "", a manager process connects.

    Raises:
        CallError: The serving node does not exist or does not accept peer streams.
    """
    server = view.get(Node, server_id)
    if server is None:
        raise failed_precondition(f"node {server_id} has been removed")
    port = peer_port(server.description)
    if port is None or not server.peer_address:
        raise failed_precondition(
            f"node {server.name} does not accept connections from other nodes; upgrade it, or "
            "check its agent's log for a port conflict"
        )

    def link_to(node_id: str) -> PeerLink:
        certificate = view.get(Certificate, identity_id(Role.WORKER, node_id))
        return PeerLink(token=token, node_id=node_id, key=certificate.key if certificate else "")

    address = format_address((server.peer_address, port))
    return link_to(client_id), replace(link_to(server_id), address=address)
