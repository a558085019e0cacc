"""The ports that other programs of this node have, or had before they ended.

A program may be away for a moment only: it restarts, is upgraded, or starts after netproxy when the
machine boots. Its port isn't taken then. Otherwise a service with port 22 would lock people out of
each machine whose SSH server is upgraded.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.base import NodeId, Struct, replace
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.core.protocol import Key

ANY_HOST, ANY_HOST_6 = "0.0.0.0", "::"
# More than any node has. The oldest are forgotten first.
HELD_LIMIT = 1000


class HeldPort(Struct, frozen=True, kw_only=True):
    """Where a program listens; `host` "" stands for all addresses, of IPv4 and IPv6."""

    host: str
    port: int
    protocol: str


class HeldPorts:
    """`is_saved` says that `ports` are on disk."""

    def __init__(self, ports: Iterable[HeldPort] = ()) -> None:
        self._ports = dict.fromkeys(ports)
        # Those that services may take, whatever other programs do.
        self._given: frozenset[int] = frozenset()
        self.is_saved = True

    @property
    def ports(self) -> tuple[HeldPort, ...]:
        """The oldest first."""
        return tuple(self._ports)

    def update(self, snapshot: ClusterSnapshot, node_id: NodeId) -> None:
        """Forget ports that no service has any more, so that a later service gets them if they are
        free, and those that an operator has given to services."""
        own = snapshot.nodes.get(node_id)
        used = (port for each in snapshot.services.values() for port in _numbers(each))
        self.keep(used, () if own is None else own.service_ports)

    def keep(self, used: Iterable[int], given: Iterable[int]) -> None:
        """Forget all ports but those that are `used`, and not `given` to services."""
        self._given = frozenset(given)
        if self._ports:
            kept = set(used) - self._given
            self._forget(each for each in self._ports if each.port not in kept)

    def is_held(self, key: Key) -> bool:
        """Whether another program has this address, or had it."""
        return any(_meets(each, key) for each in self._ports)

    def add(self, key: Key, hosts: Iterable[str]) -> None:
        """Remember the programs that keep netproxy from listening at an address: they listen on the
        same port, at these `hosts`."""
        if key.port in self._given:
            return
        there = [HeldPort(host=host, port=key.port, protocol=key.protocol) for host in hosts]
        found = [each for each in there if _meets(each, key)]
        if not found and any(each.host == ANY_HOST_6 for each in there):
            # Sockets for IPv6 may take IPv4 as well.
            found = [replace(there[0], host="")]
        for each in found:
            if each not in self._ports:
                self._ports[each] = None
                self.is_saved = False
        self._forget(self.ports[:-HELD_LIMIT])

    def _forget(self, ports: Iterable[HeldPort]) -> None:
        for each in tuple(ports):
            del self._ports[each]
            self.is_saved = False


def _meets(held: HeldPort, key: Key) -> bool:
    if (held.port, held.protocol) != (key.port, key.protocol):
        return False
    if held.host in ("", key.host):
        return True
    is_same_family = (":" in held.host) == (":" in key.host)
    return is_same_family and not {held.host, key.host}.isdisjoint((ANY_HOST, ANY_HOST_6))


def _numbers(service: ServiceEndpoints) -> Iterator[int]:
    """The ports at which netproxy may listen for a service: published ones, and in the relay plane
    those of its virtual addresses."""
    yield from service.routed
    for port in service.ports:
        yield port.target
        if port.published is not None:
            yield port.published
    for exposed in service.exposed:
        yield exposed.target
