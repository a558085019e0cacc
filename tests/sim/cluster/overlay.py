"""The overlay traffic between machines, which can fail while their other connections work."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from skep.domain.address import VXLAN_PORT
from skep.domain.rows.datapaths import PathTransport
from skep.netproxy.core.probes import PathProbe, Response, Signal
from skep.runtime.env import Env

Source = tuple[str, PathTransport]


class Overlay:
    """The directed links between all machines, which are named like their nodes.

    Attributes:
        blocked: The (sender, receiver) pairs between which all packets are lost.
        narrow: The pairs between which full-size packets are lost.
        loss: The probability that a packet is lost, for the pairs that are lossy.
        delays_s: The time that a packet takes, for the pairs that are slow.
        ping_gaps_s: The minimum time between responses to pings, for machines that limit them.
        packets: The number of packets that each machine has sent as probes.
        inboxes: What each machine's socket has received, by the sender's address.
        addresses: The ingress address of each machine that has been probed.
    """

    def __init__(self) -> None:
        self.blocked: set[tuple[str, str]] = set()
        self.narrow: set[tuple[str, str]] = set()
        self.loss: dict[tuple[str, str], float] = {}
        self.delays_s: dict[tuple[str, str], float] = {}
        self.ping_gaps_s: dict[str, float] = {}
        self.packets: Counter[str] = Counter()
        self.inboxes: dict[str, dict[Source, Signal]] = {}
        self.addresses: dict[str, str] = {}

    def deliver(self, machine: str, source: Source, signal: Signal) -> None:
        """Add a signal to a machine's inbox."""
        inbox = self.inboxes.setdefault(machine, {})
        inbox[source] = inbox.get(source, Signal.NONE) | signal


class FakeProber:
    """One netproxy process's prober. Implements `core.probes.Prober`."""

    def __init__(self, overlay: Overlay, machine: str, env: Env) -> None:
        self._overlay = overlay
        self._now, self._rng = env.now, env.fork_rng("overlay")
        # What will arrive, and when.
        self._in_flight: list[tuple[float, Source, Signal, Response | None]] = []
        self._responses: list[Response] = []
        self._pinged_at: dict[str, float] = {}
        self._machine = machine
        overlay.inboxes.pop(machine, None)

    def send(self, probes: Sequence[PathProbe]) -> None:
        overlay = self._overlay
        for target, is_thorough, number, has_fallbacks in probes:
            peer, transport = target.key
            overlay.addresses[peer] = target.address
            links = there, _ = (self._machine, peer), (peer, self._machine)
            if there not in overlay.blocked and self._machine in overlay.addresses:
                overlay.deliver(peer, (overlay.addresses[self._machine], transport), Signal.HEARD)
            source = target.address, transport
            rtt_s = sum(overlay.delays_s.get(link, 0.0) for link in links)
            packets: list[tuple[Signal, Response | None]] = [
                (Signal.FULL, Response(source, number, rtt_s))
            ]
            if is_thorough:
                packets += [(Signal.FULL, None), (Signal.SMALL, None)]
            if is_thorough or has_fallbacks:
                packets.append((Signal.FALLBACK, Response(source, number, None, is_fallback=True)))
            overlay.packets[self._machine] += len(packets)
            for signal, response in packets:
                if all(self._passes(link, signal) for link in links) and self._admits(peer, signal):
                    self._in_flight.append((self._now() + rtt_s, source, signal, response))

    def _passes(self, link: tuple[str, str], signal: Signal) -> bool:
        overlay = self._overlay
        if link in overlay.blocked or (signal is Signal.FULL and link in overlay.narrow):
            return False
        return link not in overlay.loss or self._rng.random() >= overlay.loss[link]

    def _admits(self, peer: str, signal: Signal) -> bool:
        if signal is Signal.FALLBACK or (gap_s := self._overlay.ping_gaps_s.get(peer)) is None:
            return True
        if self._now() < self._pinged_at.get(peer, -gap_s) + gap_s:
            return False
        self._pinged_at[peer] = self._now()
        return True

    def collect(self) -> Mapping[Source, Signal]:
        now, packets, self._in_flight = self._now(), self._in_flight, []
        for packet in packets:
            at, source, signal, response = packet
            if at > now:
                self._in_flight.append(packet)
                continue
            self._overlay.deliver(self._machine, source, signal)
            if response is not None:
                self._responses.append(response)
        return self._overlay.inboxes.pop(self._machine, {})

    def take_responses(self) -> Sequence[Response]:
        responses, self._responses = self._responses, []
        return responses

    def get_port(self, transport: PathTransport) -> int:
        return VXLAN_PORT

    def retain(self, transports: Collection[PathTransport]) -> None:
        """Do nothing, because the fake has no open resources."""
