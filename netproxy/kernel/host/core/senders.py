"""Decides which source addresses may send VXLAN packets for Skep's networks.

Nodes report their addresses, but that is not enough to keep every working path, because a router
between two nodes may translate them. Each node's source address is therefore also verified with a
challenge. This is a ping over the ingress network with a random token, which only that node
receives. The address that the token returns from is accepted.

The verified addresses are stored in the filter's table. If netproxy starts and finds that the table
was flushed, the filter stays open until every node has responded or missed two challenges.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass

from skep.domain.base import NodeId
from skep.domain.messages.endpoints import NodeEntry
from skep.netproxy.kernel.links.core.names import is_address

# Each challenge needs a rule and a neighbor entry.
ROUND_LIMIT = 64
# A joining node needs a few seconds until it responds. Nodes are not challenged after the last
# delay, because their firewall may drop pings.
RETRY_DELAYS_S = (1.0, 1.0, 2.0, 2.0, 4.0, 8.0, 16.0, 32.0, 60.0)
# A rejected packet may be from a node with a new source address, but anyone can send one. Large
# clusters wait one second per node instead.
RECHECK_PERIOD_S = 10.0


@dataclass(frozen=True, slots=True)
class _Pending:
    attempts: int = 0
    due_at: float = -math.inf


class Senders:
    """The other nodes and their source addresses. Nodes are keyed by their ingress addresses.

    Args:
        verified: The source address of each node, as verified by an earlier process.
        is_open: Whether the node's networks have been running without a filter.
    """

    def __init__(self, verified: Mapping[str, str], *, is_open: bool) -> None:
        self.verified = dict(verified)
        self._is_open = is_open
        self._nodes: dict[str, NodeEntry] = {}
        self._pending: dict[str, _Pending] = {}
        self._lost: Set[NodeId] = frozenset()
        self._recheck_at = -math.inf
        self._is_recheck_requested = False

    def set_nodes(self, nodes: Iterable[NodeEntry]) -> None:
        """Replace the other nodes. New nodes and nodes with a new address are challenged."""
        before = self._nodes
        self._nodes = {n.ingress_address: n for n in nodes if is_address(n.ingress_address)}
        for key, node in self._nodes.items():
            old = before.get(key)
            if old is None or (old.node_id, old.address) != (node.node_id, node.address):
                self._pending[key] = _Pending()
                if old is not None:
                    self.verified.pop(key, None)
        self.verified = {key: ip for key, ip in self.verified.items() if key in self._nodes}
        self._pending = {key: state for key, state in self._pending.items() if key in self._nodes}
        self._is_open = self._is_open and bool(self._pending)

    def set_lost(self, node_ids: Set[NodeId]) -> None:
        """Set the nodes that the managers have lost. Nodes that return are challenged again."""
        returned, self._lost = self._lost - node_ids, node_ids
        if returned:
            keys = (key for key, node in self._nodes.items() if node.node_id in returned)
            self._pending.update(dict.fromkeys(keys, _Pending()))

    def addresses(self) -> frozenset[str]:
        """Return the source addresses to accept."""
        reported = (ip for n in self._nodes.values() for ip in (n.address, *n.other_addresses))
        return frozenset(filter(is_address, (*reported, *self.verified.values())))

    def open_reason(self) -> str:
        """Return why packets from every address must still be accepted, or ""."""
        return "the other nodes' addresses are being verified" if self._is_open else ""

    def request_recheck(self) -> None:
        """Challenge all nodes again, because a packet was rejected."""
        self._is_recheck_requested = True

    def select_due(self, now: float) -> list[str]:
        """Return the nodes to challenge now. Call `record` with the result."""
        if self._is_recheck_requested and now >= self._recheck_at:
            self._is_recheck_requested = False
            self._recheck_at = now + max(RECHECK_PERIOD_S, len(self._nodes))
            last_attempt = _Pending(len(RETRY_DELAYS_S))
            for key in self._nodes:
                # Keeping the count prevents outsiders from lengthening a node's retry delays.
                if (attempts := self._pending.get(key, last_attempt).attempts) > 1:
                    self._pending[key] = _Pending(attempts)
        due = (key for key, state in self._pending.items() if state.due_at <= now)
        return sorted(due, key=lambda key: self._pending[key].attempts)[:ROUND_LIMIT]

    def record(self, now: float, sources: Mapping[str, str]) -> None:
        """Record the address from which each challenged node responded, or "" if it did not."""
        for key, source in sources.items():
            state = self._pending.pop(key, None)
            if state is None:
                continue
            if source:
                self.verified[key] = source
            elif state.attempts < len(RETRY_DELAYS_S):
                delay_s = RETRY_DELAYS_S[state.attempts]
                self._pending[key] = _Pending(state.attempts + 1, now + delay_s)
        if sources and all(state.attempts > 1 for state in self._pending.values()):
            self._is_open = False
