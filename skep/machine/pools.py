"""Choose address pools for a new cluster that do not overlap the host's networks.

Every node has a route to the entire ingress network. If its name server or gateway were in that
range, the node would lose access to it on startup.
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

# Private ranges. Docker's bridge networks start at 172.17.0.0.
_FALLBACK_POOLS = ("172.20.0.0/14", "192.168.0.0/16")
_ROUTES = Path("/proc/net/route")
# The second file lists the upstream servers if the first one only has the stub at 127.0.0.53.
_RESOLVERS = (Path("/etc/resolv.conf"), Path("/run/systemd/resolve/resolv.conf"))
# The name prefix of Skep's devices, which an earlier cluster may have left behind.
_DEVICE_PREFIX = "skep"
ROUTE_DEADLINE_S = 3.0
POLL_INTERVAL_S = 0.05


def used_networks() -> list[IPv4Network]:
    """Return the networks that this machine has routes to, and its name servers."""
    texts = []
    for path in _RESOLVERS:
        with contextlib.suppress(OSError):
            texts.append(path.read_text())
    return [*parse_routes(_ROUTES.read_text()), *name_servers("\n".join(texts))]


def find_overlaps() -> list[tuple[IPv4Network, IPv4Network]]:
    """Return each cluster range that overlaps a host network, paired with that network.

    Waits briefly for the cluster's routes, which appear soon after the node is ready.
    """
    deadline = time.monotonic() + ROUTE_DEADLINE_S
    while not (ranges := list(parse_routes(_ROUTES.read_text(), cluster_routes=True))):
        if time.monotonic() > deadline:
            return []
        time.sleep(POLL_INTERVAL_S)
    used = used_networks()
    return [
        (cluster_range, host_range)
        for cluster_range in ranges
        for host_range in used
        if cluster_range.overlaps(host_range)
    ]


def parse_routes(table: str, *, cluster_routes: bool = False) -> Iterator[IPv4Network]:
    """Yield the destinations in a /proc/net/route table, except the default route.

    If `cluster_routes` is true, only routes through Skep's devices are included. Otherwise, all
    other routes are included, along with the gateways.
    """
    for line in table.splitlines()[1:]:
        device, target, gateway, *_, mask = line.split()[:8]
        if int(mask, 16) and device.startswith(_DEVICE_PREFIX) == cluster_routes:
            yield IPv4Network((_address(target), _address(mask)))
        if int(gateway, 16) and not cluster_routes:
            yield IPv4Network(_address(gateway))


def _address(text: str) -> str:
    """Convert the kernel's hexadecimal address, in host byte order, to dotted notation."""
    return socket.inet_ntoa(struct.pack("=I", int(text, 16)))


def name_servers(text: str) -> Iterator[IPv4Network]:
    """Yield the IPv4 name servers listed in a resolv.conf file."""
    for line in text.splitlines():
        match line.split():
            case ["nameserver", address, *_]:
                with contextlib.suppress(ValueError):
                    yield IPv4Network(address)


def free_pools(used: Iterable[IPv4Network], subnet_prefix: int) -> tuple[str, ...]:
    """Return address pools that fit subnets of this size and do not overlap any network in use.

    An empty result selects the default pools. This happens if they are free, or if no free pool
    exists.
    """
    taken = list(used)
    for pools in (DEFAULT_ADDRESS_POOLS, *((pool,) for pool in _FALLBACK_POOLS)):
        ranges = [IPv4Network(pool) for pool in pools]
        if any(candidate.prefixlen > subnet_prefix for candidate in ranges):
            continue
        if not any(candidate.overlaps(network) for candidate in ranges for network in taken):
            return () if pools == DEFAULT_ADDRESS_POOLS else pools
    return ()
