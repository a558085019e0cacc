"""Finds the host's bridges that tasks may send to; see `core.confinement`."""

from __future__ import annotations

from skep.netproxy.kernel.ingress.core.confinement import find_uplinks
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.linux.netlink import Netlink
from skep.runtime import hostnet


def read_uplinks() -> frozenset[str]:
    """Return the uplink bridges of the calling thread's namespace. Raises OSError."""
    routed = {route.interface for route in hostnet.read_routes() if route.is_default}
    with Netlink() as netlink:
        return find_uplinks(messages.links(netlink), routed)
