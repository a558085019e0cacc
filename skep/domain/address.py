"""Addresses of machines, of managers, and of what Skep serves.

They are numbers: a name would make a connect wait for a resolver."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from functools import lru_cache

from skep.domain.base import ClusterId, Struct
from skep.errors import Rejected

DOCKER_PORT = 7416
"""Where managers answer Docker's clients by TLS."""
DOCKER_SOCKET = "docker.sock"
"""The unix socket for them, in a manager's data folder."""
AGENT_METRICS_PORT, NETPROXY_METRICS_PORT = 7414, 7415
"""Where a node's processes show their metrics."""
PAGE_PORT = 7417
"""Where managers serve the web page, and `skep ui` on the user's own machine."""
IMAGES_PORT = 7418
"""Where nodes give each other the cluster's own images."""

VXLAN_PORT = 4789
"""The UDP port at which nodes take packets of networks; IANA's for VXLAN."""
WIREGUARD_PORT = 51820
"""The UDP port of encrypted networks. It is the usual one; IANA has assigned none."""
GLUSTER_PORT = 24007
"""The TCP port of GlusterFS's management daemon."""
GLUSTER_BRICK_PORTS = range(49152, 61000)
"""The TCP ports from which GlusterFS picks one for each brick."""
OWN_PORTS = range(7410, 7420)
"""The ports of Skep's programs. Any node may become a manager, or get an ingress router."""

Address = tuple[str, int]
"""An IP address as text, and a port."""


def parse_address(text: str) -> Address:
    """The two parts of "127.0.0.1:7000" or "[::1]:7000". Raises Rejected."""
    host, colon, port_text = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not colon or not (port_text.isascii() and port_text.isdigit()):
        raise Rejected(f"{text!r} is not an address such as 127.0.0.1:7000")
    port = int(port_text)
    if port > 65535:
        raise Rejected(f"{text!r}: a port is at most 65535")
    return parse_host(host), port


def parse_host(text: str) -> str:
    """An IP address in its shortest form. Raises Rejected."""
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        raise Rejected(f"{text!r} is not an IP address") from None


@lru_cache(maxsize=16_384)
def is_plain_ip(text: str) -> bool:
    """Whether the text is an IP address that is safe in commands, rules and URLs. An IPv6 zone
    ("%eth0") is not: it may contain any text, and means nothing to another machine."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def show_address(address: Address) -> str:
    """The text that `parse_address` reads."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


# Node numbers of the loopback plan are 1 to 31, so that 127.(B+k) stays in the cluster's own block.
# The last 255 addresses of a node's block are for its DNS listeners.
RELAY_VIPS = 255 * 256


def subnet_of(address: str, subnets: Iterable[str]) -> str:
    """The first of these IPv4 subnets that holds an address; "" if none does."""
    number = ipaddress.IPv4Address(address)
    return next((each for each in subnets if number in ipaddress.IPv4Network(each)), "")


def is_loopback(host: str) -> bool:
    """Whether an address is of the machine alone."""
    return ipaddress.ip_address(host).is_loopback


def page_url(host: str) -> str:
    """Where the manager at this address serves the web page."""
    return own_url((host, PAGE_PORT))


def own_url(address: Address) -> str:
    """Where a program of Skep serves people or other tools: by TLS, unless nothing of it leaves the
    machine."""
    scheme = "http" if is_loopback(address[0]) else "https"
    return f"{scheme}://{show_address(address)}"


def relay_vip(block: int, node_number: int, index: int) -> str:
    """Where node `node_number` of a relay-plane cluster listens for the virtual address with this
    cluster-wide index (1 to 65,279): 127.(B+k).x.y."""
    assert 0 < index < RELAY_VIPS, index
    assert 0 < node_number < 32, node_number
    return f"127.{block + node_number}.{index >> 8}.{index & 255}"


def relay_dns(block: int, node_number: int, index: int) -> str:
    """Where node `node_number` of a relay-plane cluster answers names of its set of networks with
    this number (0 to 254)."""
    assert 0 <= index < 255, index
    assert 0 < node_number < 32, node_number
    return f"127.{block + node_number}.255.{index}"


# All configured managers may have been replaced by the time a node looks for one, so the addresses
# that the cluster reported last come first. The configured ones are tried once no other answers: an
# operator may have corrected the configuration.

MANAGERS_FORMAT = 1
# The name of the file in the agent's data directory that holds `SavedManagers`.
MANAGERS_FILE = "managers"


class SavedManagers(Struct, frozen=True, kw_only=True):
    """The managers' addresses as a node saves them on disk, valid for this cluster alone."""

    format: int
    cluster_id: ClusterId
    addresses: tuple[str, ...]


class KnownManagers:
    """The control addresses that one node knows. `reported` are the cluster's latest."""

    def __init__(self, configured: tuple[str, ...], reported: tuple[str, ...] = ()) -> None:
        assert configured
        self._configured = configured
        self.reported = reported

    def candidates(self, failures: int) -> tuple[str, ...]:
        """The addresses to try after so many failures in a row, without repetitions."""
        if not self.reported:
            return self._configured
        if failures < len(self.reported):
            return self.reported
        return tuple(dict.fromkeys((*self.reported, *self._configured)))


@lru_cache(maxsize=1024)
def peer_host(address: str) -> str:
    """The host in gRPC's name of a peer, such as "ipv4:10.0.0.7:41234" or "ipv6:[::1]:41234"."""
    address = address.replace("%5B", "[").replace("%5D", "]")
    kind, colon, rest = address.partition(":")
    if not colon or kind not in ("ipv4", "ipv6"):
        return address
    return rest.rpartition(":")[0].strip("[]")
