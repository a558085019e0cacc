"""Manages connections that BPF load balances without conntrack; see `core.notrack`.

This module writes the ports and the permit (a lease that enables BPF load balancing) to the BPF
maps, and hands long-lived connections over to conntrack. All calls block and operate on the calling
thread's network namespace. Times come from the kernel's monotonic clock, which the programs also
read.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from typing import TYPE_CHECKING

from skep.netproxy.kernel.bpf.adapters import bpf
from skep.netproxy.kernel.ingress.adapters import fastpath
from skep.netproxy.kernel.ingress.core import notrack
from skep.netproxy.kernel.ingress.core.notrack import Connection, Stage
from skep.netproxy.kernel.ingress.core.table import IngressPort
from skep.netproxy.kernel.nft.adapters import conntrack
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.linux.resets import ConnectionTuple

if TYPE_CHECKING:
    from skep.netproxy.kernel.nft.adapters.firewall import Firewall

log = logging.getLogger(__name__)

# Poll interval while waiting for the last handshakes to complete.
STOP_PERIOD_S = 0.01


class NotrackManager:
    """Manager for the untracked connections of a node.

    `interface` is the node's link to the ingress network. The methods do nothing unless the
    programs are attached to it, and may raise OSError.

    `tracking_reason` explains why the last `scan` sent all connections through nftables, or is "".
    """

    def __init__(self, nft: Nft, interface: str) -> None:
        self._nft = nft
        self._interface = interface
        self._desired: Mapping[int, IngressPort] | None = None
        # The IDs of the maps that were last written, and the ports written to them.
        self._written: tuple[frozenset[int], Mapping[int, IngressPort]] | None = None
        self._paused_until_ns = 0
        self.tracking_reason = ""

    @cached_property
    def _firewall(self) -> Firewall:
        # Only nodes that opt in need the firewall reader.
        from skep.netproxy.kernel.nft.adapters.firewall import Firewall

        return Firewall(self._nft)

    def set_ports(self, ports: Iterable[IngressPort]) -> None:
        """Set the ports and backends that BPF uses for new connections."""
        self._desired = {port.published: port for port in ports if notrack.is_eligible(port)}
        with contextlib.ExitStack() as stack:
            if maps := fastpath.maps_at(self._interface, stack):
                self._write_ports(maps.by_name["skep_ports"], maps.ids, self._desired)

    def scan(self) -> None:
        """Hand long-lived connections over to conntrack, and renew or revoke the BPF lease.

        BPF load balancing is enabled only while the lease is valid. Must be called every
        `SCAN_PERIOD_S`.
        """
        with contextlib.ExitStack() as stack:
            maps = fastpath.maps_at(self._interface, stack)
            if maps is None:
                return
            now_ns = time.monotonic_ns()
            count = _hand_over(
                maps.by_name["skep_untracked"], lambda connection: connection.is_due(now_ns)
            )
            if count > notrack.HANDOVERS_LIMIT:
                self._paused_until_ns = now_ns + notrack.PAUSE_NS
            if self._desired is None:
                return
            self._write_ports(maps.by_name["skep_ports"], maps.ids, self._desired)
            reason = self._firewall.tracking_reason()
            if reason != self.tracking_reason:
                log.info("connections=%s why=%r", "tracked" if reason else "untracked", reason)
            self.tracking_reason = reason
            is_permitted = not reason and now_ns >= self._paused_until_ns
            until_ns = now_ns + notrack.PERMIT_NS if is_permitted else 0
            maps.by_name["skep_permit"].update([notrack.permit_entry(until_ns)])

    def stop(self) -> None:
        """Disable BPF load balancing and hand all connections over to conntrack.

        The programs can be detached afterward. Waits up to `STOP_NS` for handshakes in progress.
        """
        self._desired = None
        with contextlib.ExitStack() as stack:
            if maps := fastpath.maps_at(self._interface, stack):
                maps.by_name["skep_permit"].update([notrack.permit_entry(0)])
                _hand_over_all(maps.by_name["skep_untracked"])

    def _write_ports(
        self, ports_map: bpf.Map, map_ids: frozenset[int], desired: Mapping[int, IngressPort]
    ) -> None:
        written, self._written = self._written, None
        before: Mapping[int, IngressPort] = {}
        if written is not None and written[0] == map_ids:
            before = written[1]
            removed = set(map(notrack.port_key, before.keys() - desired.keys()))
        else:
            removed = {key for key, _ in ports_map.items()} - set(map(notrack.port_key, desired))
        ports_map.delete(sorted(removed))
        if before is not desired:
            changed = (port for number, port in desired.items() if before.get(number) != port)
            ports_map.update(
                [(notrack.port_key(p.published), notrack.port_value(p)) for p in changed]
            )
        self._written = map_ids, desired


def _hand_over_all(flows: bpf.Map) -> None:
    until_ns = time.monotonic_ns() + notrack.STOP_NS
    while True:
        _hand_over(flows, lambda connection: connection.stage is Stage.ESTABLISHED)
        now_ns = time.monotonic_ns()
        if now_ns >= until_ns or not any(c.is_live(now_ns) for c in _connections(flows).values()):
            return
        time.sleep(STOP_PERIOD_S)


def _hand_over(flows: bpf.Map, is_due: Callable[[Connection], bool]) -> int:
    """Hand connections that match `is_due` over to conntrack, and delete abandoned ones.

    Returns the number of matching connections. Connections that do not fit in the conntrack table
    stay untracked.
    """
    now_ns = time.monotonic_ns()
    connections = _connections(flows)
    flows.delete([key for key, candidate in connections.items() if candidate.is_abandoned(now_ns)])
    due = {key: candidate for key, candidate in connections.items() if is_due(candidate)}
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

    client_ends = ConnectionTuple(*connection.client, *connection.node)
    # If the connection has closed, conntrack may be tracking a new one with the same tuple.
    if is_unchanged() and conntrack.adopt(client_ends, connection.task, connection.closed_sides):
        if is_unchanged():
            flows.delete([key])
        else:
            # The connection started closing concurrently, and conntrack would never see it finish.
            conntrack.disown(client_ends)


def _connections(flows: bpf.Map) -> dict[bytes, Connection]:
    return {key: notrack.read_connection(key, value) for key, value in flows.items()}
