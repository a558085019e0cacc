"""Addresses and well-known ports of nodes, managers and Skep's endpoints.

Addresses are always IP literals, so that connecting never waits for a DNS resolver.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from functools import lru_cache

from skep.domain.base import ClusterId, Struct
from skep.errors import Rejected

CONTROL_PORT, RAFT_PORT = 7410, 7411
"""The TCP ports of a manager's control API, and of Raft."""
READINESS_PORT, READINESS_PATH = 7412, "/ready"
"""Where netproxy tells load balancers, over plain HTTP, whether its node should get traffic."""
READINESS_LEAD_S = 5
"""How long a node keeps serving after its readiness has ended for a reboot or a router's stop."""
MANAGER_METRICS_PORT = 7413
DOCKER_PORT = 7416
"""The TLS port on which managers serve the Docker API."""
DOCKER_SOCKET = "docker.sock"
"""The Unix socket for the Docker API, in a manager's data directory."""
AGENT_METRICS_PORT, NETPROXY_METRICS_PORT = 7414, 7415
"""The metrics ports of a node's agent and netproxy."""
WEB_UI_PORT = 7417
"""The port of the web UI, on managers and for a local `skep ui`."""
PUBLIC_LISTENERS_HINT = (
    "a manager with a public address listens on this port only after an admin runs 'skep cluster "
    "update --public-listeners'"
)
IMAGES_PORT = 7418
"""The port on which nodes exchange images from the built-in registry."""

VXLAN_PORT = 4789
"""The UDP port for overlay network traffic, as assigned to VXLAN by IANA."""
FIRST_VNI = 1_000_001
"""The lowest VXLAN ID of Skep's networks. Devices that share a UDP port need distinct IDs, and
Docker Swarm, which may run on the same machines, starts at 4096.
"""
WIREGUARD_PORT = 51820
"""The UDP port for encrypted networks. This is WireGuard's conventional port; IANA assigns none."""
GLUSTER_PORT = 24007
"""The TCP port of GlusterFS's management daemon."""
GLUSTER_BRICK_PORTS = range(49152, 61000)
"""The TCP port range from which GlusterFS assigns a port to each brick."""
SKEP_PORTS = range(7410, 7420)
"""The ports reserved for Skep on every node, because any node may become a manager or run an
ingress router.
"""

Address = tuple[str, int]
"""An IP address as text, and a port."""


def parse_address(text: str) -> Address:
    """Parse an address such as "127.0.0.1:7000" or "[::1]:7000" into host and port.

    Raises:
        Rejected: The text is not an IP address followed by a valid port.
    """
    host, colon, port_text = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not colon or not (port_text.isascii() and port_text.isdigit()):
        raise Rejected(f"invalid address {text!r}: must be IP:PORT, such as 127.0.0.1:7000")
    port = int(port_text)
    if port > 65535:
        raise Rejected(f"invalid address {text!r}: port must be at most 65535")
    return parse_host(host), port


def parse_host(text: str) -> str:
    """Return an IP address in canonical form. Raise Rejected if it is invalid."""
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        raise Rejected(f"{text!r} is not an IP address") from None


@lru_cache(maxsize=16_384)
def is_plain_ip(text: str) -> bool:
    """Return whether the text is an IP address that is safe in commands, rules and URLs.

    Addresses with an IPv6 zone ("%eth0") are excluded: a zone may contain arbitrary text and is
    meaningless on another machine.
    """
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def format_address(address: Address) -> str:
    """Format an address as "host:port", the inverse of `parse_address`."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


# Loopback addressing uses node numbers 1 to 31, so that 127.(B+k) stays within the cluster's
# address block. The last 255 addresses of a node's block are reserved for its DNS listeners.
RELAY_VIPS = 255 * 256


def find_subnet(address: str, subnets: Iterable[str]) -> str:
    """Return the first IPv4 subnet that contains the address, or "" if none does."""
    ip = ipaddress.IPv4Address(address)
    return next((subnet for subnet in subnets if ip in ipaddress.IPv4Network(subnet)), "")


def is_loopback(host: str) -> bool:
    """Return whether the host is a loopback address."""
    return ipaddress.ip_address(host).is_loopback


# Python does not count the ranges for documentation as global, but they stand for public addresses.
_PRIVATE_NETWORKS = (
    "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 "
    "198.18.0.0/15 fc00::/7 fe80::/10 ::1/128"
)


@lru_cache(maxsize=16_384)
def is_public(address: str) -> bool:
    """Return whether an IP address is outside the ranges that are reserved for private networks.

    The wildcards 0.0.0.0 and :: are public, because they include a machine's public addresses.

    Raises:
        ValueError: The text is not an IP address.
    """
    ip = ipaddress.ip_address(address)
    if isinstance(ip, ipaddress.IPv6Address):
        ip = ip.ipv4_mapped or ip
    return not any(ip in ipaddress.ip_network(text) for text in _PRIVATE_NETWORKS.split())


def select_private_hosts(advertised: str, listening: str, others: Sequence[str]) -> tuple[str, ...]:
    """Return the addresses at which a manager can listen without being exposed to the internet.

    Args:
        advertised: The address that the manager advertises.
        listening: The address that it binds. A wildcard is replaced by the advertised address.
        others: Its further addresses.
    """
    # A NAT may translate a public IPv4 address to any private address of the machine.
    if is_public(advertised) or any(":" not in host and is_public(host) for host in others):
        return ()
    hosts = (advertised if is_public(listening) else listening, *others)
    return tuple(host for host in dict.fromkeys(hosts) if not is_public(host))


def is_unrestricted(address: str) -> bool:
    """Return whether an address is safe to connect to on behalf of any user.

    Restricted addresses include loopback, where services may trust every local client, and
    link-local addresses, where metadata services expose secrets.
    """
    ip = ipaddress.ip_address(address.partition("%")[0])
    if isinstance(ip, ipaddress.IPv6Address):
        ip = ip.ipv4_mapped or ip.sixtofour or ip
    return not (
        ip.is_loopback or ip.is_link_local or ip.is_multicast or ip.is_unspecified or ip.is_reserved
    )


def web_ui_url(host: str) -> str:
    """Return the URL of the web UI on the manager at `host`."""
    return endpoint_url((host, WEB_UI_PORT))


def endpoint_url(address: Address) -> str:
    """Return the URL of one of Skep's HTTP endpoints: plain HTTP on loopback, otherwise HTTPS."""
    scheme = "http" if is_loopback(address[0]) else "https"
    return f"{scheme}://{format_address(address)}"


def relay_vip(block: int, node_number: int, index: int) -> str:
    """Return the address on which a node listens for a virtual IP in the relay data plane.

    The address is 127.(block + node_number).x.y, where x.y encodes the cluster-wide `index` (1 to
    65,279).
    """
    assert 0 < index < RELAY_VIPS, index
    assert 0 < node_number < 32, node_number
    return f"127.{block + node_number}.{index >> 8}.{index & 255}"


def relay_dns(block: int, node_number: int, index: int) -> str:
    """Return the address of a node's DNS listener in the relay data plane.

    `index` (0 to 254) identifies the set of networks that the listener serves.
    """
    assert 0 <= index < 255, index
    assert 0 < node_number < 32, node_number
    return f"127.{block + node_number}.255.{index}"


# All configured managers may have been replaced by the time a node connects, so the addresses that
# the cluster last reported are tried first. The configured addresses are the fallback, because an
# operator may have corrected the configuration.

MANAGERS_FORMAT = 1
# The name of the file in the agent's data directory that holds `SavedManagers`.
MANAGERS_FILE = "managers"


class SavedManagers(Struct, frozen=True, kw_only=True):
    """A node's persisted manager addresses, which are valid only for `cluster_id`."""

    format: int
    cluster_id: ClusterId
    addresses: tuple[str, ...]


class KnownManagers:
    """A node's configured manager addresses, and the addresses last reported by the cluster."""

    def __init__(self, configured: tuple[str, ...], reported: tuple[str, ...] = ()) -> None:
        assert configured
        self._configured = configured
        self.reported = reported

    def candidates(self, failures: int) -> tuple[str, ...]:
        """Return the distinct addresses to try after `failures` consecutive failures."""
        if not self.reported:
            return self._configured
        if failures < len(self.reported):
            return self.reported
        return tuple(dict.fromkeys((*self.reported, *self._configured)))


@lru_cache(maxsize=1024)
def peer_host(address: str) -> str:
    """Return the host of a gRPC peer name such as "ipv4:10.0.0.7:41234" or "ipv6:[::1]:41234"."""
    address = address.replace("%5B", "[").replace("%5D", "]")
    kind, colon, rest = address.partition(":")
    if not colon or kind not in ("ipv4", "ipv6"):
        return address
    return rest.rpartition(":")[0].strip("[]")
