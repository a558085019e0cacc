"""Open connections between tasks on different machines.

A connection has one half on each machine. During a partition, one half can close without the other.
"""

from __future__ import annotations

import asyncio

from skep.domain.base import NodeId
from skep.netproxy.core.snapshot import LostNode
from tests.sim.environment.world import World

Half = tuple[str, str]
"""The local machine and the remote machine."""


class OpenConnections:
    """All open connections in a cluster. `machines` lists the machines that run tasks."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.machines: list[str] = []
        self.halves: set[Half] = set()

    def open(self, a: str, b: str) -> None:
        """Connect two machines."""
        self.halves |= {(a, b), (b, a)}

    def reaches(self, a: str, b: str) -> bool:
        """Return whether two machines can reach each other in both directions."""
        network = self.world.network
        return not (network.is_cut(a, b) or network.is_cut(b, a))


class MachineConnections:
    """One machine's connections. Implements `core.dataplane.Connections`."""

    def __init__(self, everywhere: OpenConnections, machine: str) -> None:
        self._all = everywhere
        self._machine = machine
        self._ended: set[Half] = set()

    async def is_reachable(self, node: LostNode, deadline_s: float) -> bool:
        if not self._all.reaches(self._machine, node.node.node_id):
            await asyncio.sleep(deadline_s)
        return self._all.reaches(self._machine, node.node.node_id)

    async def reset(self, node: LostNode, silent_s: float) -> None:
        remote = str(node.node.node_id)
        half = (self._machine, remote)
        if half not in self._all.halves:
            return
        peers = [peer for peer in self._all.machines if peer not in half]
        if self._all.reaches(*half):
            self._all.world.problem(f"violation: {half} is reset although the machine is reachable")
        elif not any(self._all.reaches(self._machine, peer) for peer in peers):
            self._all.world.problem(f"violation: {half} is reset by an isolated machine")
        self._all.halves.discard(half)
        self._ended.add((remote, self._machine))

    async def finish(self, node_id: NodeId) -> None:
        halves = {half for half in self._ended if half[0] == node_id}
        self._ended -= halves
        if self._all.reaches(self._machine, node_id):
            self._all.halves -= halves
