"""Selects the manager that forwards traffic between nodes that have no direct path.

The relay sees that traffic unencrypted, so only a Raft member qualifies. All nodes use the same
relay, because WireGuard accepts a node's packets only from the peer through which it routes to it.
"""

from __future__ import annotations

from collections.abc import Mapping, Set

from skep.domain.base import NodeId, lookup, replace
from skep.domain.rows.nodes import WIREGUARD_KEY_ATTRIBUTE, Availability, Node
from skep.manager.controllers.relay.core.reach import Reach
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

# Long enough for a netproxy to restart, or to move to another manager.
STALLED_AFTER_S = 15.0
# How long another manager must stay better before it takes over. Nodes notice a failed path within
# seconds of each other, but loss takes longer. A relay that is down is replaced at once.
FAILED_DELAY_S, LOSSY_DELAY_S, SLOW_DELAY_S = 3.0, 15.0, 30.0
# A manager is faster if its round trips take at most this share of the time, and save this much.
FASTER_RATIO, FASTER_BY_MS = 0.5, 50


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


class Challenge:
    """Delays a change of the relay, because path reports are noisy and arrive one by one."""

    def __init__(self) -> None:
        self._since: float | None = None

    @property
    def is_pending(self) -> bool:
        """Whether another manager is better, but has not been for long enough."""
        return self._since is not None

    def decide(
        self, now: float, view: View, unreachable: Set[str], reach: Mapping[NodeId, Reach]
    ) -> NodeId | None:
        """Return the manager that should be the relay now. See `select_relay`."""
        best = view.get(Node, select_relay(view, unreachable, reach) or NodeId(""))
        relay = next((node for node in list_candidates(view) if node.is_relay), None)
        since, self._since = now if self._since is None else self._since, None
        if best is None or relay is None or best.id == relay.id:
            return None if best is None else best.id
        pairs = zip(_rank(relay, unreachable, reach), _rank(best, unreachable, reach), strict=True)
        delay_s = next((old[1] for old, new in pairs if old != new), SLOW_DELAY_S)
        if now - since >= delay_s:
            return best.id
        self._since = since
        return relay.id


def list_candidates(view: View) -> list[Node]:
    """Return the managers that are part of the mesh."""
    return [node for node in view.all(Node) if _can_relay(node)]


def select_relay(
    view: View, unreachable: Set[str], reach: Mapping[NodeId, Reach] = {}
) -> NodeId | None:
    """Return the best relay, or None if no manager is part of the mesh yet.

    A change briefly interrupts relayed traffic, so the current relay wins a tie, unless another
    manager is much closer to the relayed nodes.

    Args:
        view: The database.
        unreachable: The IDs of the managers that do not respond to the leader, which is known long
            before the node timeout expires, or that are stalled; see `Absences`.
        reach: How well the relayed nodes reach each manager.
    """
    ranks = {node.id: _rank(node, unreachable, reach) for node in list_candidates(view)}
    if not ranks:
        return None
    rtts_ms = {i: reach.get(i, Reach()).rtt_ms for i in ranks if ranks[i] == min(ranks.values())}
    closest = min(rtts_ms, key=lambda node_id: (rtts_ms[node_id], node_id))
    for node in list_candidates(view):
        if node.is_relay and (rtt_ms := rtts_ms.get(node.id)) is not None:
            is_faster = rtts_ms[closest] <= min(FASTER_RATIO * rtt_ms, rtt_ms - FASTER_BY_MS)
            return closest if is_faster else node.id
    return closest


def update_relay(tx: Transaction, relay_id: NodeId | None) -> None:
    """Mark a manager as the relay, and no other node."""
    for node in [node for node in tx.all(Node) if node.is_relay != (node.id == relay_id)]:
        tx.update(replace(node, is_relay=not node.is_relay))


def _can_relay(node: Node) -> bool:
    # Unlike the role, the control address cannot come from a worker's report.
    if not node.control_address or node.description.mesh is None or not node.ingress_address:
        return False
    return lookup(node.description.attributes, WIREGUARD_KEY_ATTRIBUTE) is not None


def _rank(
    node: Node, unreachable: Set[str], reach: Mapping[NodeId, Reach]
) -> tuple[tuple[int, float], ...]:
    """Return a manager's drawbacks, the most serious first, each with its delay."""
    location, paths = node.mesh_location, reach.get(node.id, Reach())
    assert location is not None
    return (
        (node.id in unreachable, 0.0),
        (node.is_isolated, 0.0),
        (paths.failed, FAILED_DELAY_S),
        (not node.is_responsive, 0.0),
        (paths.lossy, LOSSY_DELAY_S),
        # A new leader needs this delay to receive the path reports.
        (-len(location.public_addresses), FAILED_DELAY_S),
        # A drained machine is probably about to be rebooted.
        (node.availability is Availability.DRAIN, FAILED_DELAY_S),
    )
