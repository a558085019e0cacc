"""Gives BPF the ports and the permit to choose tasks, and hands its connections to the kernel; see
`core.notrack`.

All of it blocks, and works on the namespace that the calling thread is in. Times are those of the
kernel's monotonic clock, which the programs read.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Mapping

from skep.netproxy.kernel.bpf.adapters import bpf
from skep.netproxy.kernel.ingress.adapters import fastpath
from skep.netproxy.kernel.ingress.core import notrack
from skep.netproxy.kernel.ingress.core.notrack import Connection, Stage
from skep.netproxy.kernel.ingress.core.table import IngressPort
from skep.netproxy.kernel.nft.adapters import conntrack
from skep.netproxy.kernel.nft.adapters.firewall import Firewall
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.linux.resets import Ends

log = logging.getLogger(__name__)

# Between two looks for the last handshakes.
STOP_PERIOD_S = 0.01


class Untracked:
    """The untracked connections of a node, whose link to the ingress network is `interface`.
    Without the programs there, the methods do nothing. They raise OSError.

    `hindrance` is why all connections go by the rules since the last `look`, in words, or "".
    """

    def __init__(self, nft: Nft, interface: str) -> None:
        self._firewall = Firewall(nft)
        self._interface = interface
        self._wanted: Mapping[int, IngressPort] | None = None
        # The kernel's numbers of the maps that were written last, and their ports.
        self._written: tuple[frozenset[int], Mapping[int, IngressPort]] | None = None
        self._paused_until_ns = 0
        self.hindrance = ""

    def choose_among(self, ports: Iterable[IngressPort]) -> None:
        """New connections reach only the tasks of these ports from now on."""
        self._wanted = {port.published: port for port in ports if notrack.can_choose(port)}
        with contextlib.ExitStack() as stack:
            if maps := fastpath.maps_at(self._interface, stack):
                self._write_ports(maps.by_name["skep_ports"], maps.numbers, self._wanted)

    def look(self) -> None:
        """Hand over what is due, and renew the permit or withdraw it. To be called every
        `LOOK_PERIOD_S`."""
        with contextlib.ExitStack() as stack:
            maps = fastpath.maps_at(self._interface, stack)
            if maps is None:
                return
            now_ns = time.monotonic_ns()
            count = _hand_over(maps.by_name["skep_untracked"], lambda each: each.is_due(now_ns))
            if count > notrack.HANDOVERS_LIMIT:
                self._paused_until_ns = now_ns + notrack.PAUSE_NS
            if self._wanted is None:
                return
            self._write_ports(maps.by_name["skep_ports"], maps.numbers, self._wanted)
            hindrance = self._firewall.why_it_needs_all()
            if hindrance != self.hindrance:
                log.info(
                    "connections=%s why=%r", "tracked" if hindrance else "untracked", hindrance
                )
            self.hindrance = hindrance
            is_permitted = not hindrance and now_ns >= self._paused_until_ns
            until_ns = now_ns + notrack.PERMIT_NS if is_permitted else 0
            maps.by_name["skep_permit"].update([notrack.permit_entry(until_ns)])

    def stop(self) -> None:
        """Withdraw the permit and hand over all connections, so that the programs may go. Waits up
        to `STOP_NS` for those that are being opened."""
        self._wanted = None
        with contextlib.ExitStack() as stack:
            if maps := fastpath.maps_at(self._interface, stack):
                maps.by_name["skep_permit"].update([notrack.permit_entry(0)])
                _hand_over_all(maps.by_name["skep_untracked"])

    def _write_ports(
        self, there: bpf.Map, numbers: frozenset[int], wanted: Mapping[int, IngressPort]
    ) -> None:
        written, self._written = self._written, None
        before: Mapping[int, IngressPort] = {}
        if written is not None and written[0] == numbers:
            before = written[1]
            gone = set(map(notrack.port_key, before.keys() - wanted.keys()))
        else:
            gone = {key for key, _ in there.items()} - set(map(notrack.port_key, wanted))
        there.delete(sorted(gone))
        if before is not wanted:
            changed = (port for number, port in wanted.items() if before.get(number) != port)
            there.update([(notrack.port_key(p.published), notrack.port_value(p)) for p in changed])
        self._written = numbers, wanted


def _hand_over_all(flows: bpf.Map) -> None:
    until_ns = time.monotonic_ns() + notrack.STOP_NS
    while True:
        _hand_over(flows, lambda each: each.stage is Stage.ESTABLISHED)
        now_ns = time.monotonic_ns()
        if now_ns >= until_ns or not any(c.is_wanted(now_ns) for c in _connections(flows).values()):
            return
        time.sleep(STOP_PERIOD_S)


def _hand_over(flows: bpf.Map, is_due: Callable[[Connection], bool]) -> int:
    """Have the kernel track the connections that are due, and forget abandoned ones. Returns how
    many were due. Those for which the kernel has no room stay."""
    now_ns = time.monotonic_ns()
    found = _connections(flows)
    flows.delete([key for key, each in found.items() if each.is_abandoned(now_ns)])
    due = {key: each for key, each in found.items() if is_due(each)}
    errors = []
    for key, connection in due.items():
        try:
            _hand_over_one(flows, key, connection)
        except OSError as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return len(due)


def _hand_over_one(flows: bpf.Map, key: bytes, connection: Connection) -> None:
    def is_unchanged() -> bool:
        value = flows.lookup(key)
        return value is not None and notrack.read_connection(key, value) == connection

    seen = Ends(*connection.client, *connection.node)
    # After its end, the kernel may track another one between the same ends.
    if is_unchanged() and conntrack.adopt(seen, connection.task, connection.ended_sides):
        if is_unchanged():
            flows.delete([key])
        else:
            # It has begun to end meanwhile, which the kernel would wait for in vain.
            conntrack.disown(seen)


def _connections(flows: bpf.Map) -> dict[bytes, Connection]:
    return {key: notrack.read_connection(key, value) for key, value in flows.items()}
