"""A node's WireGuard configuration: keys, peers and the changes between two states.

One device serves all encrypted networks. A node's tunnel address is the same as its ingress
address, which managers guarantee to be unique, and is used only inside the tunnel namespace. Public
keys are computed here because wireguard-go does not report them.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

KEY_BYTES = 32


def clamp(secret: bytes) -> bytes:
    """Clamp random bytes to a valid Curve25519 private key, as WireGuard does."""
    assert len(secret) == KEY_BYTES
    first, last = secret[0] & 248, secret[-1] & 127 | 64
    return bytes((first, *secret[1:-1], last))


def public_key(private: bytes) -> bytes:
    """Derive the public key from a private key."""
    # Imported lazily, because only nodes with encrypted networks need it.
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


@dataclass(frozen=True)
class Tunnel:
    """This node's tunnel address and its peers, keyed by public key."""

    address: str
    prefix_length: int
    peers: Mapping[bytes, TunnelPeer] = field(default_factory=dict)


@dataclass(frozen=True)
class Device:
    """The desired or observed configuration of a device. All nodes use the same UDP port."""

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


def change(desired: Device, observed: Device) -> Change:
    """Return the change from the observed to the desired device, or `Change()` if they match."""
    return Change(
        None if observed.private_key == desired.private_key else desired.private_key,
        None if observed.port == desired.port else desired.port,
        tuple(sorted(observed.peers.keys() - desired.peers.keys())),
        {key: peer for key, peer in desired.peers.items() if observed.peers.get(key) != peer},
    )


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
        if actual is None or actual.address != peer.address:
            yield f"WireGuard: peer {peer.endpoint} is missing or has the wrong address"


# ------------------------------------------ wireguard-go's protocol (wireguard.com/xplatform)


def request_of(step: Change, port: int) -> str:
    """Return the request that applies a change. Peers listen on `port`."""
    lines = ["set=1"]
    if step.private_key is not None:
        lines.append(f"private_key={step.private_key.hex()}")
    if step.port is not None:
        lines.append(f"listen_port={step.port}")
    for key in step.removed:
        lines += [f"public_key={key.hex()}", "remove=true"]
    for key, peer in step.peers.items():
        lines += [
            f"public_key={key.hex()}",
            f"endpoint={peer.endpoint}:{port}",
            "replace_allowed_ips=true",
            f"allowed_ip={peer.address}/32",
        ]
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
            peers[key] = TunnelPeer(peers[key].address, value.rpartition(":")[0])
        elif name == "allowed_ip":
            # Skep gives each peer one address. Keep all of them so that extra addresses show up as
            # a difference.
            addresses = [peers[key].address, value.removesuffix("/32")]
            peers[key] = TunnelPeer(" ".join(filter(None, addresses)), peers[key].endpoint)
    return Device(private_key, port, peers)
