"""Resets connections to a dead node's tasks so that clients reconnect elsewhere immediately.

Otherwise, a client waiting for a response would hang for 15 minutes or more.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection

from skep.domain.base import NodeId
from skep.netproxy.core.dataplane import Dataplane
from skep.netproxy.core.snapshot import ClusterSnapshot, LostNode, lost_nodes
from skep.netproxy.network.core.dead_nodes import DeadNodeTracker, Step
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Time for five attempts. A slow or lossy path gets more.
PROBE_TIMEOUT_S = 2.5
# Maximum number of lost nodes to probe at once, and of healthy nodes to probe to detect that this
# node is isolated.
LOST_LIMIT, WITNESS_LIMIT = 20, 3


class DeadNodeProber:
    """Probes lost nodes, and resets connections to unresponsive nodes.

    `allowance_s` returns the extra time that the path to a node needs.
    """

    def __init__(
        self,
        env: Env,
        own_id: NodeId,
        plane: Dataplane,
        allowance_s: Callable[[NodeId], float] = lambda node_id: 0.0,
    ) -> None:
        self._allowance_s = allowance_s
        self._env = env
        self._own_id = own_id
        self._plane = plane
        self._snapshot = ClusterSnapshot()
        self._tracker = DeadNodeTracker()
        self._recovered: list[NodeId] = []
        self._removed: list[LostNode] = []
        self._has_changed = asyncio.Event()

    def report(self, node_ids: Collection[NodeId] | None) -> None:
        peers = None if node_ids is None else [i for i in node_ids if i != self._own_id]
        self._recovered += self._tracker.update(self._env.now(), peers)
        self._has_changed.set()

    def set_snapshot(self, snapshot: ClusterSnapshot) -> None:
        """Switch to a new snapshot, and reset connections to nodes that left the cluster.

        Their tasks are no longer routable, even if the machines are still up.
        """
        before, self._snapshot = self._snapshot, snapshot
        if removed := [node_id for node_id in before.nodes if node_id not in snapshot.nodes]:
            self._removed += lost_nodes(before, removed).values()
            self._has_changed.set()

    async def run(self) -> None:
        """Probe lost nodes and act on the results until canceled."""
        while True:
            while self._removed:
                removed = self._removed.pop()
                await self._reset(removed, silent_s=0.0)
                await self._plane.connections.finish(removed.node.node_id)
            while self._recovered:
                await self._finish(self._recovered.pop())
            if due := self._tracker.due(self._env.now()):
                await self._probe(due[:LOST_LIMIT])
                continue
            self._has_changed.clear()
            next_at = self._tracker.next_at()
            if next_at is None:
                await self._has_changed.wait()
            else:
                with contextlib.suppress(TimeoutError):
                    remaining_s = max(next_at - self._env.now(), 0.0)
                    await self._env.clock.within(remaining_s, self._has_changed.wait())

    async def _probe(self, node_ids: list[NodeId]) -> None:
        snapshot = self._snapshot
        lost = lost_nodes(snapshot, node_ids)
        lost_ids = self._tracker.lost
        healthy = [i for i in snapshot.nodes if i != self._own_id and i not in lost_ids]
        witnesses = lost_nodes(snapshot, healthy[:WITNESS_LIMIT])
        probes = {
            node_id: self._env.spawn(
                "lost",
                self._plane.connections.is_reachable(
                    node, PROBE_TIMEOUT_S + self._allowance_s(node_id)
                ),
            )
            for node_id, node in {**lost, **witnesses}.items()
        }
        if probes:
            await asyncio.wait(probes.values())
        is_alone = bool(witnesses) and not any(probes[i].result() for i in witnesses)
        for node_id in node_ids:
            # A node without a netproxy has no connections to reset.
            is_reachable = node_id not in lost or probes[node_id].result()
            now = self._env.now()
            step = self._tracker.record_probe(
                now, node_id, is_reachable=is_reachable, is_isolated=is_alone
            )
            if step is Step.RESET:
                await self._reset(lost[node_id], silent_s=PROBE_TIMEOUT_S)
            elif step is Step.FINISH:
                await self._finish(node_id)

    async def _reset(self, node: LostNode, silent_s: float) -> None:
        log.info("node=%s connections=reset", node.node.node_id)
        try:
            await self._plane.connections.reset(node, silent_s)
        except OSError as error:
            log.warning("node=%s connections=left why=%r", node.node.node_id, str(error))

    async def _finish(self, node_id: NodeId) -> None:
        log.info("node=%s state=reachable", node_id)
        await self._plane.connections.finish(node_id)
