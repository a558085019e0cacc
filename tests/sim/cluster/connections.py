"""Open connections between tasks of different machines.

Each has a half on either machine. While nothing gets from one to the other, a half can end without
the other one.
"""

from __future__ import annotations

import asyncio

from skep.domain.base import NodeId
from skep.netproxy.core.snapshot import LostNode
from tests.sim.environment.world import World

Half = tuple[str, str]
"""The machine that it is on, and the other one."""


class OpenConnections:
    """All of a cluster. `machines` are those with tasks."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.machines: list[str] = []
        self.halves: set[Half] = set()

    def open(self, a: str, b: str) -> None:
        """Connect two machines."""
        self.halves |= {(a, b), (b, a)}

    def reaches(self, a: str, b: str) -> bool:
        """Whether one machine gets an answer from another."""
        network = self.world.network
        return not (network.is_cut(a, b) or network.is_cut(b, a))


class MachineConnections:
    """Those of one machine; implements `core.dataplane.Connections`."""

    def __init__(self, everywhere: OpenConnections, machine: str) -> None:
        self._all = everywhere
        self._machine = machine
        self._ended: set[Half] = set()

    async def is_reachable(self, node: LostNode, deadline_s: float) -> bool:
        if not self._all.reaches(self._machine, node.node.node_id):
            await asyncio.sleep(deadline_s)
        return self._all.reaches(self._machine, node.node.node_id)

    async def reset(self, node: LostNode, silent_s: float) -> None:
        other = str(node.node.node_id)
        half = (self._machine, other)
        if half not in self._all.halves:
            return
        others = [each for each in self._all.machines if each not in half]
        if self._all.reaches(*half):
            self._all.world.problem(f"violation: {half} is reset, though the machine answers")
        elif not any(self._all.reaches(self._machine, each) for each in others):
            self._all.world.problem(f"violation: {half} is reset by a machine that reaches none")
        self._all.halves.discard(half)
        self._ended.add((other, self._machine))

    async def finish(self, node_id: NodeId) -> None:
        found = {half for half in self._ended if half[0] == node_id}
        self._ended -= found
        if self._all.reaches(self._machine, node_id):
            self._all.halves -= found
