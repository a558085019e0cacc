"""Datagrams between simulated processes, with loss, duplication, delay and reordering.

Scenarios opt in to datagrams. They use a dedicated random generator, so they do not affect the
seeds of other scenarios.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from skep.runtime.env import DatagramSocket, SendReply
from tests.sim.environment.loop import Owner, SimulatedLoop
from tests.sim.environment.network import SimNetwork

Receive = Callable[[bytes, SendReply], None]


@dataclass
class DatagramNetwork:
    """All sockets of a world. `loss` and `repeated` are probabilities."""

    loop: SimulatedLoop
    network: SimNetwork
    rng: Random
    loss: float = 0.1
    repeated: float = 0.1
    sockets: dict[str, _Socket] = field(default_factory=dict)

    def carry(self, source: _Socket, target: _Socket, data: bytes, reply: SendReply) -> None:
        """Deliver a datagram to a socket zero, one or two times."""
        copies = 0 if self.rng.random() < self.loss else 1 + (self.rng.random() < self.repeated)
        for _ in range(copies):

            def arrive() -> None:
                if not target.is_closed and not self.network.is_cut(source.machine, target.machine):
                    target.receive(data, reply)

            delay_s = self.rng.expovariate(1.0 / self.network.behavior.mean_delay_s)
            self.loop.call_later(delay_s, arrive, context=target.owner.context())


@dataclass(eq=False)
class _Socket:
    machine: str
    owner: Owner
    receive: Receive
    is_closed: bool = False
    send_to: Callable[[bytes], None] = lambda data: None

    def send(self, data: bytes) -> None:
        self.send_to(data)

    def close(self) -> None:
        self.is_closed = True


class SimDatagrams:
    """One process's `skep.runtime.env.Datagrams`."""

    def __init__(self, network: DatagramNetwork, machine: str, owner: Owner) -> None:
        self._network = network
        self._machine = machine
        self._owner = owner

    def listen(self, address: str, receive: Receive) -> DatagramSocket:
        bound = self._network.sockets[address] = _Socket(self._machine, self._owner, receive)
        return bound

    async def connect(self, address: str, receive: Callable[[bytes], None]) -> DatagramSocket:
        client = _Socket(self._machine, self._owner, lambda data, _: receive(data))

        def send(data: bytes) -> None:
            server = self._network.sockets.get(address)
            if server is not None:
                self._network.carry(
                    client,
                    server,
                    data,
                    lambda answer: self._network.carry(server, client, answer, lambda _: None),
                )

        client.send_to = send
        return client
