"""Open connections between tasks on different machines.

A connection has one half on each machine. During a partition, one half can close without the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Set
from typing import NamedTuple

from skep.domain.base import NodeId, TaskId
from skep.domain.rows.objects import Attachment
from skep.netproxy.core.snapshot import LostNode
from tests.sim.environment.world import World

Half = tuple[str, str]
"""The local machine and the remote machine."""


class ClientConnection(NamedTuple):
    """An idle connection from a machine to a task."""

    machine: str
    address: Attachment
    task_id: TaskId


class OpenConnections:
    """All open connections in a cluster. `machines` lists the machines that run tasks.

    `find_task` returns the machine and the task that have an address, if any does.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.machines: list[str] = []
        self.halves: set[Half] = set()
        self.clients: list[ClientConnection] = []
        self.find_task: Callable[[Attachment], tuple[str, TaskId] | None] = lambda address: None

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

    async def find_open(self, addresses: Set[Attachment]) -> _FoundConnections:
        own = (client for client in self._all.clients if client.machine == self._machine)
        clients = [client for client in own if client.address in addresses]
        return _FoundConnections(self._all, self._machine, clients)


class _FoundConnections:
    """Implements `core.dataplane.OpenConnections`."""

    def __init__(
        self, everywhere: OpenConnections, machine: str, clients: list[ClientConnection]
    ) -> None:
        self._all = everywhere
        self._machine = machine
        self._clients = clients
        self.addresses: Collection[Attachment] = dict.fromkeys(item.address for item in clients)

    async def is_answering(self, address: Attachment, deadline_s: float) -> bool:
        if self._reach(address) is None:
            await asyncio.sleep(deadline_s)
        return self._reach(address) is not None

    async def verify(self, addresses: Collection[Attachment]) -> None:
        for client in self._clients:
            if client.address in addresses and self._reach(client.address) not in (
                None,
                client.task_id,
            ):
                self._all.clients.remove(client)

    async def reset(self, addresses: Collection[Attachment], silent_s: float) -> None:
        for client in self._clients:
            if client.address in addresses:
                self._all.clients.remove(client)
                if (holder := self._all.find_task(client.address)) and holder[1] == client.task_id:
                    self._all.world.problem(f"violation: {client} is reset although its task runs")

    def _reach(self, address: Attachment) -> TaskId | None:
        holder = self._all.find_task(address)
        return holder[1] if holder and self._all.reaches(self._machine, holder[0]) else None
