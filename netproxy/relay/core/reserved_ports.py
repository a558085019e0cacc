"""Tracks the ports that other processes on this node use or have used.

A process may be down only briefly, while it restarts, is upgraded, or starts after the netproxy
during boot. The netproxy does not take its port in the meantime. Otherwise, a service that
publishes port 22 would lock users out of any machine where the SSH server is being upgraded.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.base import NodeId, Struct, replace
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.core.protocol import Key

ANY_HOST, ANY_HOST_6 = "0.0.0.0", "::"
# More than any node needs. The oldest reservations are dropped first.
RESERVED_LIMIT = 1000


class HeldPort(Struct, frozen=True, kw_only=True):
    """An address in use by another process.

    An empty `host` means all IPv4 and IPv6 addresses.
    """

    host: str
    port: int
    protocol: str


class ReservedPorts:
    """The ports reserved for other processes. `is_saved` is true if they match the file on disk."""

    def __init__(self, ports: Iterable[HeldPort] = ()) -> None:
        self._ports = dict.fromkeys(ports)
        # Ports that services may bind regardless of reservations.
        self._granted: frozenset[int] = frozenset()
        self.is_saved = True

    @property
    def ports(self) -> tuple[HeldPort, ...]:
        """The reserved ports, oldest first."""
        return tuple(self._ports)

    def update(self, snapshot: ClusterSnapshot, node_id: NodeId) -> None:
        """Drop reservations for ports that are unused by services or have been granted to them.

        A service can later bind such a port if it is free.
        """
        node = snapshot.nodes.get(node_id)
        used = (port for service in snapshot.services.values() for port in _port_numbers(service))
        self.retain(used, () if node is None else node.service_ports)

    def retain(self, used: Iterable[int], granted: Iterable[int]) -> None:
        """Keep only the reservations for ports that are `used` and not `granted` to services."""
        self._granted = frozenset(granted)
        if self._ports:
            retained = set(used) - self._granted
            self._forget(entry for entry in self._ports if entry.port not in retained)

    def is_reserved(self, key: Key) -> bool:
        """Return whether an address is reserved for another process."""
        return any(_conflicts(entry, key) for entry in self._ports)

    def add(self, key: Key, hosts: Iterable[str]) -> None:
        """Reserve the port of `key` at each of the `hosts` that conflicts with it."""
        if key.port in self._granted:
            return
        listening = [HeldPort(host=host, port=key.port, protocol=key.protocol) for host in hosts]
        conflicts = [entry for entry in listening if _conflicts(entry, key)]
        if not conflicts and any(entry.host == ANY_HOST_6 for entry in listening):
            # An IPv6 socket may also accept IPv4 connections.
            conflicts = [replace(listening[0], host="")]
        for entry in conflicts:
            if entry not in self._ports:
                self._ports[entry] = None
                self.is_saved = False
        self._forget(self.ports[:-RESERVED_LIMIT])

    def _forget(self, ports: Iterable[HeldPort]) -> None:
        for entry in tuple(ports):
            del self._ports[entry]
            self.is_saved = False


def _conflicts(reserved: HeldPort, key: Key) -> bool:
    if (reserved.port, reserved.protocol) != (key.port, key.protocol):
        return False
    if reserved.host in ("", key.host):
        return True
    is_same_family = (":" in reserved.host) == (":" in key.host)
    return is_same_family and not {reserved.host, key.host}.isdisjoint((ANY_HOST, ANY_HOST_6))


def _port_numbers(service: ServiceEndpoints) -> Iterator[int]:
    """Yield the ports that netproxy may listen on for a service.

    These are its published ports and, in the relay data plane, its virtual IP ports.
    """
    yield from service.routed
    for port in service.ports:
        yield port.target
        if port.published is not None:
            yield port.published
    for exposed in service.exposed:
        yield exposed.target
