"""A node's WireGuard configuration: keys, peers and the changes between two states.

One device serves all encrypted networks. A node's tunnel address is the same as its ingress
address, which managers guarantee to be unique, and is used only inside the tunnel namespace. Public
keys are computed here because wireguard-go does not report them.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from skep.domain.address import format_address

KEY_BYTES = 32
# The relay's allowed IPs. Direct peers take precedence, because their prefixes are longer.
ALL_ADDRESSES = "0.0.0.0/0"


def clamp(secret: bytes) -> bytes:
    """Clamp random bytes to a valid Curve25519 private key, as WireGuard does."""
    assert len(secret) == KEY_BYTES
    first, last = secret[0] & 248, secret[-1] & 127 | 64
    return bytes((first, *secret[1:-1], last))


def public_key(private: bytes) -> bytes:
    """Derive the public key from a private key."""
    # Imported lazily, so that netproxy can leave it to a child process.
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


def encode_key(key: bytes) -> str:
    """Encode a key in base64."""
    return base64.b64encode(key).decode()


def parse_key(text: str) -> bytes | None:
    """Decode a base64 key. Returns None if the text is not a valid key."""
    try:
        key = base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        return None
    return key if len(key) == KEY_BYTES else None


@dataclass(frozen=True, slots=True)
class TunnelPeer:
    """Another node's tunnel address and underlay endpoint."""

    address: str
    endpoint: str
    """An IP address, or "" if the peer dials this node."""
    port: int = 0
    """The endpoint's UDP port, or 0 for the same port as on this node."""
    keepalive_s: int = 0
    is_relay: bool = False
    """Whether the peer carries the traffic of all nodes that are not peers."""

    @property
    def allowed_ips(self) -> tuple[str, ...]:
        """The peer's prefixes, sorted. On an observed peer, `address` may list several."""
        prefixes = [text if "/" in text else f"{text}/32" for text in self.address.split()]
        return tuple(sorted((*prefixes, ALL_ADDRESSES) if self.is_relay else prefixes))


@dataclass(frozen=True)
class Tunnel:
    """This node's tunnel address and its peers, keyed by public key."""

    address: str
    prefix_length: int
    peers: Mapping[bytes, TunnelPeer] = field(default_factory=dict)
    is_mesh: bool = False
    is_relay: bool = False
    """Whether this node forwards packets between its peers."""


@dataclass(frozen=True)
class Device:
    """The desired or observed configuration of a device."""

    private_key: bytes = field(repr=False)
    port: int
    peers: Mapping[bytes, TunnelPeer] = field(default_factory=dict)


@dataclass(frozen=True)
class Change:
    """A change to a device. Peers are removed before others are set, and None means unchanged."""

    private_key: bytes | None = field(default=None, repr=False)
    port: int | None = None
    removed: tuple[bytes, ...] = ()
    peers: Mapping[bytes, TunnelPeer] = field(default_factory=dict)
    """A peer without an endpoint keeps the endpoint that it has."""
    is_mesh: bool = False
    """Whether to set the peers' keepalive intervals."""


def change(desired: Device, observed: Device) -> Change:
    """Return the change from the observed to the desired device, or `Change()` if they match."""
    return Change(
        None if observed.private_key == desired.private_key else desired.private_key,
        None if observed.port == desired.port else desired.port,
        tuple(sorted(observed.peers.keys() - desired.peers.keys())),
        {key: peer for key, peer in desired.peers.items() if observed.peers.get(key) != peer},
    )


def change_in_mesh(
    desired: Device, observed: Device, previous: Mapping[bytes, TunnelPeer]
) -> Change:
    """Return the change to a device in a mesh, which keeps the endpoints that WireGuard learned.

    Behind NAT, only the learned endpoint works, so an endpoint is written only if the device has
    none, or if it differs from the `previous` desired configuration.
    """
    peers = {}
    for key, peer in desired.peers.items():
        actual, before = observed.peers.get(key, TunnelPeer("", "")), previous.get(key, peer)
        has_moved = (before.endpoint, before.port) != (peer.endpoint, peer.port)
        if peer.endpoint and (has_moved or not actual.endpoint):
            peers[key] = peer
        elif not _has_same_settings(peer, actual):
            peers[key] = replace(peer, endpoint="")
    return replace(change(desired, observed), peers=peers, is_mesh=bool(peers))


def _has_same_settings(peer: TunnelPeer, actual: TunnelPeer) -> bool:
    return (peer.allowed_ips, peer.keepalive_s) == (actual.allowed_ips, actual.keepalive_s)


def differences(desired: Device, observed: Device) -> Iterator[str]:
    """Describe how a device differs from the desired configuration.

    Peer endpoints are ignored, because WireGuard updates them to the source of each peer's latest
    packet.
    """
    if observed.private_key != desired.private_key:
        yield "WireGuard: the private key does not match this node's key"
    if observed.port != desired.port:
        yield f"WireGuard: listening on port {observed.port} instead of {desired.port}"
    for key in sorted(observed.peers.keys() - desired.peers.keys()):
        yield f"WireGuard: peer {encode_key(key)} does not belong to any node"
    for key, peer in sorted(desired.peers.items(), key=lambda item: item[1].address):
        actual = observed.peers.get(key)
        name = peer.endpoint or peer.address
        if actual is None or actual.allowed_ips != peer.allowed_ips:
            yield f"WireGuard: peer {name} is missing or has the wrong address"
        elif peer.keepalive_s and actual.keepalive_s != peer.keepalive_s:
            yield f"WireGuard: peer {name} should have a keepalive of {peer.keepalive_s} s"


# ------------------------------------------ wireguard-go's protocol (wireguard.com/xplatform)


def request_of(step: Change, port: int) -> str:
    """Return the request that applies a change. Peers listen on `port` by default."""
    lines = ["set=1"]
    if step.private_key is not None:
        lines.append(f"private_key={step.private_key.hex()}")
    if step.port is not None:
        lines.append(f"listen_port={step.port}")
    for key in step.removed:
        lines += [f"public_key={key.hex()}", "remove=true"]
    for key, peer in step.peers.items():
        lines.append(f"public_key={key.hex()}")
        if peer.endpoint:
            lines.append(f"endpoint={format_address((peer.endpoint, peer.port or port))}")
        if step.is_mesh:
            lines.append(f"persistent_keepalive_interval={peer.keepalive_s}")
        lines += ["replace_allowed_ips=true", *(f"allowed_ip={ip}" for ip in peer.allowed_ips)]
    return "\n".join((*lines, "", ""))


def parse_device(response: str) -> Device:
    """Parse wireguard-go's description of a device. Raises ValueError if it is malformed."""
    private_key, port = bytes(KEY_BYTES), 0
    peers: dict[bytes, TunnelPeer] = {}
    key = b""
    for line in response.splitlines():
        name, _, value = line.partition("=")
        if name == "private_key":
            private_key = bytes.fromhex(value)
        elif name == "listen_port":
            port = int(value)
        elif name == "public_key":
            key = bytes.fromhex(value)
            peers[key] = TunnelPeer("", "")
        elif name == "endpoint":
            peers[key] = replace(peers[key], endpoint=value.rpartition(":")[0].strip("[]"))
        elif name == "persistent_keepalive_interval":
            peers[key] = replace(peers[key], keepalive_s=int(value))
        elif name == "allowed_ip":
            # Keep all addresses, so that extra addresses show up as a difference.
            addresses = [peers[key].address, value.removesuffix("/32")]
            peers[key] = replace(peers[key], address=" ".join(filter(None, addresses)))
    return Device(private_key, port, peers)
