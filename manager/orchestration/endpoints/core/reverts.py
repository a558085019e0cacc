"""Keeps the endpoints of reverted managers from the nodes that are ahead of them.

A netproxy that is not served keeps its last endpoints, and so the networks and published ports of
tasks that the managers do not know.
"""

from __future__ import annotations

from skep.domain.base import NodeId
from skep.domain.messages.endpoints import FollowRequest
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.positions import StatePosition
from skep.errors import CallError, Code
from skep.manager.database.store.core.tables import View

# By then, a leader has either registered the node's agent, or marked the node down.
REGISTRATION_S = 15.0


class RevertGuard:
    """Decides when one manager may serve a node's netproxy."""

    def __init__(self) -> None:
        self._first_seen: dict[NodeId, tuple[StatePosition, float]] = {}

    def check_not_ahead(self, view: View, node_id: NodeId) -> None:
        """Raise CallError if a node is ahead of the managers."""
        node = view.get(Node, node_id)
        if node is not None and node.is_ahead:
            raise CallError(Code.UNAVAILABLE, f"node {node.name} is ahead of the managers")

    def check_foreign(self, view: View, request: FollowRequest, now: float) -> None:
        """Raise CallError unless the endpoints of an unknown state may be replaced.

        They may once the node's agent has had time to show that its tasks need no newer state. A
        manager that merely lags has caught up long before.
        """
        node = view.get(Node, request.node_id)
        position, since = self._first_seen.get(request.node_id, (None, now))
        if position != request.position:
            self._first_seen[request.node_id] = request.position, now
            since = now
        is_ready = node is not None and node.state is NodeState.READY and not node.is_unresponsive
        if not is_ready or now - since < REGISTRATION_S:
            raise CallError(Code.UNAVAILABLE, "this manager has an older state than the netproxy")
