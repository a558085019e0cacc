"""The firewalls and NAT between machines, as the preflight probes observe them."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from skep.domain.messages.preflight import PortCheck, ProbeArrival, ProbeExchange
from skep.netproxy.linux.exchange import PERIOD_S, Prober


@dataclass
class Underlay:
    """The network between the machines, which are identified by their addresses."""

    blocked: set[tuple[str, int, bool]] = field(default_factory=set)
    """Firewall rules: the machine, the port, and whether the rule is for inbound traffic."""
    unreachable: set[str] = field(default_factory=set)
    nat: dict[str, str] = field(default_factory=dict)
    """The public address of each machine behind NAT."""
    probers: dict[tuple[str, str], SimProber] = field(default_factory=dict)
    """The running probers, keyed by address and token."""

    def can_reach(self, source: str, target: str, port: int) -> bool:
        """Return whether a packet arrives."""
        return (
            target not in self.nat
            and self.unreachable.isdisjoint((source, target))
            and self.blocked.isdisjoint(((source, port, False), (target, port, True)))
        )

    def heal(self) -> None:
        """Remove all faults."""
        self.blocked, self.unreachable, self.nat = set(), set(), {}


class SimProber(Prober):
    """A prober without sockets. A probe arrives only while the receiver is listening."""

    def __init__(self, underlay: Underlay, exchange: ProbeExchange) -> None:
        super().__init__(exchange)
        self._underlay = underlay

    def _listen(self) -> None:
        key = (self._exchange.address, self._exchange.token)
        self._underlay.probers[key] = self
        self._resources.callback(self._underlay.probers.pop, key, None)

    async def _send(self, check: PortCheck) -> None:
        underlay, source, target = self._underlay, self._exchange.address, check.host
        while underlay.can_reach(source, target, check.port):
            peer = underlay.probers.get((target, self._exchange.token))
            if observer := peer if check.needs_peer else self:
                observer._arrivals[check.number] = ProbeArrival(
                    number=check.number, source=underlay.nat.get(source, source), is_full_size=True
                )
                return
            await asyncio.sleep(PERIOD_S)

    _connect = _send
