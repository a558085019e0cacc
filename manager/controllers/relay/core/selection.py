"""Selects the manager that forwards traffic between nodes that have no direct path.

The relay sees that traffic unencrypted, so only a Raft member qualifies. All nodes use the same
relay, because WireGuard accepts a node's packets only from the peer through which it routes to it.
"""

from __future__ import annotations

from collections.abc import Set

from skep.domain.base import NodeId, lookup, replace
from skep.domain.rows.nodes import WIREGUARD_KEY_ATTRIBUTE, Availability, Node
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

# Long enough for a netproxy to restart, or to move to another manager.
STALLED_AFTER_S = 15.0


class Absences:
    """Tracks how long the managers' netproxies have been disconnected.

    A manager without a netproxy looks healthy, because its kernel responds to probes. However, it
    neither starts to forward when it is selected, nor learns about new nodes.
    """

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def find_stalled(self, now: float, absent: Set[str]) -> set[str]:
        """Record which managers have no netproxy now, and return those that cannot relay."""
        self._since = {node_id: self._since.get(node_id, now) for node_id in absent}
        return {node_id for node_id, at in self._since.items() if now - at >= STALLED_AFTER_S}


def select_relay(view: View, unreachable: Set[str]) -> NodeId | None:
    """Return the best relay, or None if no manager is part of the mesh yet.

    A change briefly interrupts relayed traffic, so the current relay wins a tie.

    Args:
        view: The database.
        unreachable: The IDs of the managers that do not respond to the leader, which is known long
            before the node timeout expires, or that are stalled; see `Absences`.
    """
    candidates = filter(_can_relay, view.all(Node))
    best = min(
        candidates,
        key=lambda node: (*_rank(node, unreachable), not node.is_relay, node.id),
        default=None,
    )
    return None if best is None else best.id


def update_relay(tx: Transaction, unreachable: Set[str]) -> None:
    """Mark the best relay, and no other node."""
    relay_id = select_relay(tx, unreachable)
    for node in [node for node in tx.all(Node) if node.is_relay != (node.id == relay_id)]:
        tx.update(replace(node, is_relay=not node.is_relay))


def _can_relay(node: Node) -> bool:
    # Unlike the role, the control address cannot come from a worker's report.
    if not node.control_address or node.description.mesh is None or not node.ingress_address:
        return False
    return lookup(node.description.attributes, WIREGUARD_KEY_ATTRIBUTE) is not None


def _rank(node: Node, unreachable: Set[str]) -> tuple[int, ...]:
    """Return a manager's drawbacks, the most serious first."""
    location = node.mesh_location
    assert location is not None
    return (
        node.id in unreachable,
        node.is_isolated,
        not node.is_responsive,
        -len(location.public_addresses),
        # A drained machine is probably about to be rebooted.
        node.availability is Availability.DRAIN,
    )
