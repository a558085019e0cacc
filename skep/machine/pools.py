"""The address pools of a new cluster, which leave the machine's own network alone.

A node has a route to the whole ingress network. If its name server or its router were in that
range, it would lose them when it starts.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import time
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network
from pathlib import Path

from skep.domain.rows.objects import DEFAULT_ADDRESS_POOLS

# Private ranges. Docker's own bridges begin at 172.17.0.0.
_OTHER_POOLS = ("172.20.0.0/14", "192.168.0.0/16")
_ROUTES = Path("/proc/net/route")
# The second one has the servers behind the first one's 127.0.0.53.
_RESOLVERS = (Path("/etc/resolv.conf"), Path("/run/systemd/resolve/resolv.conf"))
# Of Skep's devices, which an earlier cluster may have left.
_OWN_PREFIX = "skep"
ROUTE_DEADLINE_S = 3.0
PERIOD_S = 0.05


def used_networks() -> list[IPv4Network]:
    """The networks that this machine has routes to, and its name servers."""
    texts = []
    for path in _RESOLVERS:
        with contextlib.suppress(OSError):
            texts.append(path.read_text())
    return [*routed(_ROUTES.read_text()), *name_servers("\n".join(texts))]


def overlaps() -> list[tuple[IPv4Network, IPv4Network]]:
    """Ranges of the cluster that this node has a route to, each with one that the machine's own
    network uses as well. The route appears soon after the node is ready."""
    ends = time.monotonic() + ROUTE_DEADLINE_S
    while not (ranges := list(routed(_ROUTES.read_text(), of_cluster=True))):
        if time.monotonic() > ends:
            return []
        time.sleep(PERIOD_S)
    used = used_networks()
    return [(each, other) for each in ranges for other in used if each.overlaps(other)]


def routed(table: str, *, of_cluster: bool = False) -> Iterator[IPv4Network]:
    """The destinations of a table in the format of /proc/net/route, without the default route:
    those `of_cluster`, or all others."""
    for line in table.splitlines()[1:]:
        device, target, gateway, *_, mask = line.split()[:8]
        if int(mask, 16) and device.startswith(_OWN_PREFIX) == of_cluster:
            yield IPv4Network((_address(target), _address(mask)))
        if int(gateway, 16) and not of_cluster:
            yield IPv4Network(_address(gateway))


def _address(text: str) -> str:
    """From the kernel's hexadecimal number, whose bytes are in the machine's order."""
    return socket.inet_ntoa(struct.pack("=I", int(text, 16)))


def name_servers(text: str) -> Iterator[IPv4Network]:
    """The IPv4 name servers in the format of resolv.conf."""
    for line in text.splitlines():
        match line.split():
            case ["nameserver", address, *_]:
                with contextlib.suppress(ValueError):
                    yield IPv4Network(address)


def free_pools(used: Iterable[IPv4Network], subnet_prefix: int) -> tuple[str, ...]:
    """Pools for networks of this size that overlap with none in use; empty for the default ones,
    also if no pool is free."""
    taken = list(used)
    for pools in (DEFAULT_ADDRESS_POOLS, *((pool,) for pool in _OTHER_POOLS)):
        ranges = [IPv4Network(pool) for pool in pools]
        if any(each.prefixlen > subnet_prefix for each in ranges):
            continue
        if not any(each.overlaps(other) for each in ranges for other in taken):
            return () if pools == DEFAULT_ADDRESS_POOLS else pools
    return ()
