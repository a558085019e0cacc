"""Ends the connections to tasks that are gone, but have not closed them.

That happens after a power cut, and whenever a task's last packets are lost. A client that only
waits would otherwise hang forever. See `core.departures` for the rules.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from skep.domain.base import NodeId, replace
from skep.domain.messages.endpoints import Endpoint
from skep.domain.rows.objects import Attachment
from skep.netproxy.core.dataplane import Dataplane, OpenConnections
from skep.netproxy.core.snapshot import ClusterSnapshot, LostNode
from skep.netproxy.network.core import departures
from skep.netproxy.network.core.departures import Action
from skep.netproxy.network.dead_nodes import PROBE_TIMEOUT_S
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Lets the FINs of an orderly exit arrive, and limits the scans during a rolling update.
DELAY_S = 1.0
# Maximum number of addresses to probe at once.
PROBED_LIMIT = 64
# About five minutes. A path that stays down for longer is reported as failed.
ATTEMPTS_LIMIT = 80


class DepartureWatcher:
    """Watches the snapshots for tasks that are gone.

    `allowance_s` returns the extra time that the path to a node needs, and `applying` is held
    while a snapshot is applied.
    """

    def __init__(
        self,
        env: Env,
        plane: Dataplane,
        allowance_s: Callable[[NodeId], float],
        applying: asyncio.Lock,
    ) -> None:
        self._applying = applying
        self._env = env
        self._plane = plane
        self._allowance_s = allowance_s
        self._snapshot = ClusterSnapshot()
        self._queued: dict[Attachment, None] = {}
        self._current: tuple[Attachment, ...] = ()
        self._attempts: Counter[Attachment] = Counter()
        self._has_work = asyncio.Event()

    def list_pending(self, snapshot: ClusterSnapshot) -> tuple[Attachment, ...]:
        """Return the addresses that have not been handled, and that a later snapshot will add."""
        upcoming = departures.find_departed(self._snapshot.services, snapshot.services)
        return (*self._current, *self._queued, *upcoming)

    def add(self, addresses: Iterable[Attachment]) -> None:
        """Queue addresses that tasks have left."""
        self._queued.update(dict.fromkeys(addresses))
        if self._queued:
            self._has_work.set()

    def set_snapshot(self, snapshot: ClusterSnapshot) -> None:
        """Switch to a new snapshot. The first one is what the previous process has saved."""
        before, self._snapshot = self._snapshot, snapshot
        self.add(departures.find_departed(before.services, snapshot.services))

    async def run(self) -> None:
        """Handle departures until canceled."""
        while True:
            await self._has_work.wait()
            await self._env.clock.sleep(DELAY_S)
            # The probes must take the routes to the successors.
            async with self._applying:
                self._has_work.clear()
                self._current, self._queued = tuple(self._queued), {}
            unfinished = await self._sweep(self._current)
            self._attempts = Counter({item: self._attempts[item] for item in unfinished})
            self.add(item for item in unfinished if self._attempts[item] < ATTEMPTS_LIMIT)
            self._current = ()

    async def _sweep(self, addresses: Sequence[Attachment]) -> Sequence[Attachment]:
        """Handle the connections to some addresses, and return the addresses to try again."""
        try:
            connections = await self._plane.connections.find_open(frozenset(addresses))
        except OSError as error:
            log.warning("tasks=gone connections=unknown why=%r", str(error))
            self._attempts.update(addresses)
            return addresses
        if not connections.addresses:
            return []
        successors = departures.find_successors(self._snapshot.services, connections.addresses)
        # Addresses that keep failing must not hold up the others.
        ordered = sorted(connections.addresses, key=self._attempts.__getitem__)
        self._attempts.update(ordered[:PROBED_LIMIT])
        probes = {
            address: self._env.spawn(
                "gone", self._probe(connections, address, successors.get(address))
            )
            for address in ordered[:PROBED_LIMIT]
        }
        groups: dict[Action, list[Attachment]] = {action: [] for action in Action}
        for address, probe in probes.items():
            action = await probe
            groups[action].append(address)
            log.info("address=%s task=gone connections=%s", address.address, action.value)
        try:
            await connections.verify(groups[Action.VERIFY])
            await connections.reset(groups[Action.RESET], PROBE_TIMEOUT_S)
        except OSError as error:
            log.warning("tasks=gone connections=left why=%r", str(error))
        return [*ordered[PROBED_LIMIT:], *groups[Action.RETRY]]

    async def _probe(
        self, connections: OpenConnections, address: Attachment, successor: Endpoint | None
    ) -> Action:
        node = None if successor is None else self._snapshot.nodes.get(successor.node_id)
        deadline_s, reaching = PROBE_TIMEOUT_S, None
        if node is not None:
            deadline_s += self._allowance_s(node.node_id)
            # Without its own address, the node is probed only over the ingress network.
            peer = LostNode(replace(node, address=""))
            reaching = self._env.spawn(
                "gone", self._plane.connections.is_reachable(peer, deadline_s)
            )
        silent_at = self._env.now() + PROBE_TIMEOUT_S
        is_answering = await connections.is_answering(address, deadline_s)
        if not is_answering:
            # A probe can fail at once, but a reset spares the connections that were just in use.
            await self._env.clock.sleep(max(silent_at - self._env.now(), 0.0))
        is_node_answering = reaching is None or await reaching
        return departures.decide(
            successor, is_answering=is_answering, is_node_answering=is_node_answering
        )
