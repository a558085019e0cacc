"""Tracks the nodes that may be ahead of the leader, but cannot be recorded as such."""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Cluster
from skep.domain.rows.positions import UnknownNode
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.nodestates import try_write
from skep.runtime.env import Env

UNKNOWN_NODES_LIMIT = 16
# A rejected worker tries each manager in turn, every 2 s.
UNKNOWN_NODE_EXPIRY_S = 30.0


class Census:
    """The nodes that the leader of one term has not verified.

    `is_first_leader` means that this manager has seen no other leader since it started, so nothing
    but its disk vouches for its state.
    """

    def __init__(self, env: Env, store: Store, term: int, *, is_first_leader: bool) -> None:
        self._env = env
        self._store = store
        self._term = term
        nodes = store.tables.all(Node) if is_first_leader else ()
        self._expected = {node.id for node in nodes if node.runs_tasks and node.is_responsive}
        self._unknown = dict.fromkeys(self._list_stored(), env.now())

    def awaits_nodes(self) -> bool:
        """Return whether a node has neither registered nor timed out since a cold start."""
        rows = (self._store.tables.get(Node, node_id) for node_id in self._expected)
        return any(node is not None and node.is_responsive for node in rows)

    def registered(self, node_id: NodeId) -> None:
        """Record that a node's position has been verified."""
        self._expected.discard(node_id)

    def rejected(self, node: UnknownNode) -> None:
        """Record an attempt to register by a worker that the database does not list."""
        if node in self._unknown or len(self._unknown) < UNKNOWN_NODES_LIMIT:
            self._unknown[node] = self._env.now()

    async def record(self) -> None:
        """Store the unknown nodes that are still trying to register."""
        since = self._env.now() - UNKNOWN_NODE_EXPIRY_S
        self._unknown = {node: at for node, at in self._unknown.items() if at > since}
        nodes = tuple(self._unknown)

        def write(tx: Transaction) -> None:
            for cluster in tx.all(Cluster):
                tx.update(replace(cluster, unknown_nodes=nodes))

        if nodes != self._list_stored():
            await try_write("unknown nodes", self._store.update(write, term=self._term))

    def _list_stored(self) -> tuple[UnknownNode, ...]:
        return next((row.unknown_nodes for row in self._store.tables.all(Cluster)), ())
