"""netproxy starts after its VXLAN filter was flushed. Other nodes then join, fail and leave.

Nodes send from their advertised address, from a second address, or through a router that translates
it. The filter must never cut a working path, even if netproxy is killed, and must eventually reject
outsiders and removed nodes. It must never reject another VXLAN ID.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest

from skep.domain.base import replace
from skep.domain.messages.endpoints import NodeEntry
from tests.sim.cluster.cluster import errors_are_problems
from tests.sim.cluster.host import SimHost, make_node
from tests.sim.environment.world import Violation, World

ADVERTISED, SECOND, TRANSLATED = SUBNETS = ("192.168.0", "192.168.1", "198.51.100")
OUTSIDER, SWARM_VNI = "203.0.113.66", 4097
EVENTS = ("join", "join", "join", "leave", "restart", "reroute", "outage")
# More than the longest retry delay of 60 s.
SETTLED_WITHIN_S = 80


@dataclass
class _Peer:
    number: int
    subnet: str
    is_working: bool = False
    """Whether its packets must be accepted."""
    is_lost: bool = False
    pings_to_drop: int = 0

    @property
    def source(self) -> str:
        return f"{self.subnet}.{self.number}"

    @property
    def entry(self) -> NodeEntry:
        node = make_node(self.number)
        return replace(node, other_addresses=(f"{SECOND}.{self.number}",))


async def vxlan_filter(world: World) -> None:
    """Start netproxy, and then apply the events in random order."""
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        run, rng = _Run(world, SimHost(world, patch)), world.rng("events")
        world.always(run.check_paths)
        for _ in range(rng.randint(1, 3)):
            await run.host.restart()
            await asyncio.sleep(rng.uniform(0.0, 3.0))
        await run.settle()
        for event in rng.sample(EVENTS, len(EVENTS)):
            world.trace.note("event", event)
            await run.apply(event)
            await run.settle()


class _Run:
    def __init__(self, world: World, host: SimHost) -> None:
        self.world, self.host, self.rng = world, host, world.rng("peers")
        self.numbers = iter(range(2, 255))
        self.peers: list[_Peer] = []
        self.outsiders = [OUTSIDER]
        for subnet in SUBNETS:
            self._add_peer(subnet).is_working = True
        host.on_challenge = self._respond
        self._publish()

    def check_paths(self) -> None:
        for peer in self.peers:
            if peer.is_working and not self.host.table.accepts(peer.source):
                raise Violation(f"the filter cuts a working path: {peer}")
        if not self.host.table.accepts(OUTSIDER, SWARM_VNI):
            raise Violation("the filter rejects another VXLAN ID")

    async def apply(self, event: str) -> None:
        peer = self.rng.choice(self.peers)
        if event == "join":
            peer = self._add_peer(self.rng.choice(SUBNETS))
            self._publish()
            await asyncio.sleep(0.1)
            # A new node with a translated address has no working path until it is verified.
            peer.is_working = peer.subnet != TRANSLATED
        elif event == "leave":
            self.peers.remove(peer)
            self.outsiders.append(peer.source)
        elif event == "reroute":
            peer.subnet, peer.is_working = "198.51.101", False
        elif event == "outage":
            # The node fails before it is verified, and later returns.
            peer = self._add_peer(self.rng.choice(SUBNETS))
            peer.is_lost = True
            self._publish()
            await self.settle()
            peer.is_lost = False
        else:
            await self.host.restart()
        self._publish()

    async def settle(self) -> None:
        """Send packets until the filter accepts the live nodes, and rejects all outsiders."""
        table, live = self.host.table, [peer for peer in self.peers if not peer.is_lost]
        for _ in range(SETTLED_WITHIN_S):
            await asyncio.sleep(1.0)
            for source in (*self.outsiders, *(peer.source for peer in live)):
                table.receive(source, self.rng.randbytes(8))
            if accepted := list(filter(table.accepts, self.outsiders)):
                problem = f"outsiders are still accepted: {accepted}"
            elif rejected := [peer for peer in live if not table.accepts(peer.source)]:
                problem = f"nodes are still rejected: {rejected}"
            else:
                for peer in live:
                    peer.is_working = True
                return
        raise Violation(problem)

    def _add_peer(self, subnet: str) -> _Peer:
        # While it is open, the filter tolerates only one lost ping for each node.
        drops = self.rng.randint(0, 1)
        self.peers.append(_Peer(next(self.numbers), subnet, pings_to_drop=drops))
        return self.peers[-1]

    def _publish(self) -> None:
        lost = [peer.entry.node_id for peer in self.peers if peer.is_lost]
        self.host.publish([peer.entry for peer in self.peers], lost)

    def _respond(self, address: str, token: bytes) -> None:
        peer = next((peer for peer in self.peers if peer.entry.ingress_address == address), None)
        if peer is None or peer.is_lost:
            return
        if peer.pings_to_drop:
            peer.pings_to_drop -= 1
            return
        delay_s = self.rng.uniform(0.001, 0.5)
        self.world.after(delay_s, lambda: self.host.table.receive(peer.source, token))
