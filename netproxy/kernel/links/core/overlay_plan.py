"""Validates the overlay networks that managers send and converts them to `Overlay` objects."""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from skep.domain.messages.endpoints import NetworkEntry
from skep.errors import Rejected
from skep.netproxy.kernel.links.core.names import check_id, is_address
from skep.netproxy.kernel.links.core.overlays import Bridge, Overlay, Peer, Vxlan

VNI_LIMIT = 1 << 24
# Per-frame overhead of VXLAN over IPv4, in bytes: Ethernet 14, IP 20, UDP 8, VXLAN 8.
VXLAN_OVERHEAD = 50
# Per-packet overhead of WireGuard over IPv4, in bytes: IP 20, UDP 8, header and tag 32.
WIREGUARD_OVERHEAD = 60
# Packets are padded to a multiple of 16 bytes, and wireguard-go pads even beyond the MTU. All nodes
# reserve space for this, regardless of their driver.
WIREGUARD_PADDING = 15


@dataclass(frozen=True, slots=True)
class Underlay:
    """The underlay network that carries a node's overlay traffic."""

    address: str
    """The node's address."""
    port: int
    """The VXLAN UDP port, which is the same on all nodes."""
    mtu: int
    """MTU of the interface that has the address."""
    tunnel: str = ""
    """The node's address in the WireGuard tunnel, or "" if there is no tunnel."""
    no_tunnel_reason: str = "unknown reason"
    """The reason the tunnel is unavailable."""
    mesh_mtu: int = 0
    """The MTU of the WireGuard tunnel if the cluster is a mesh, or else 0."""

    @property
    def overlay_mtu(self) -> int:
        """The MTU of overlay networks."""
        return self.mtu - VXLAN_OVERHEAD

    @property
    def tunnel_mtu(self) -> int:
        """The MTU of the WireGuard tunnel."""
        return self.mesh_mtu or self.mtu - WIREGUARD_OVERHEAD - WIREGUARD_PADDING

    @property
    def encrypted_mtu(self) -> int:
        """The MTU of encrypted networks."""
        return self.tunnel_mtu - VXLAN_OVERHEAD


class OverlayError(NamedTuple):
    """A problem with one network's overlay. The message names the network."""

    network_id: str
    message: str


def desired_overlays(
    networks: Sequence[NetworkEntry],
    peers: Mapping[str, Sequence[Peer]],
    underlay: Underlay,
    observed: Mapping[str, Overlay],
) -> tuple[dict[str, Overlay], list[OverlayError]]:
    """Return the desired overlays of a node, and any error messages.

    Invalid peers are skipped. An invalid network is left unchanged, so that a manager bug does not
    disconnect its tasks. An encrypted network is never downgraded, even if a manager without
    encryption support reports it as unencrypted.
    """
    desired: dict[str, Overlay] = {}
    problems: list[tuple[str, object]] = []
    vnis = Counter(network.vni for network in networks)
    for network in networks:
        try:
            if vnis[network.vni] > 1:
                raise Rejected(f"VNI {network.vni} is assigned to {vnis[network.vni]} networks")
            if not network.is_encrypted and _is_encrypted(observed.get(network.network_id)):
                raise Rejected(
                    "a manager reports this encrypted network as unencrypted, but encryption "
                    "cannot be disabled; check that all managers run the same release"
                )
            overlay, peer_errors = _overlay(network, peers.get(network.network_id, ()), underlay)
        except Rejected as error:
            problems.append((network.network_id, error))
            if network.network_id in observed:
                desired[network.network_id] = _preserve(observed[network.network_id], network)
            continue
        desired[network.network_id] = overlay
        problems.extend((network.network_id, text) for text in peer_errors)
    return desired, [OverlayError(id_, f"network {id_}: {text}") for id_, text in problems]


def _is_encrypted(overlay: Overlay | None) -> bool:
    return overlay is not None and overlay.vxlan is not None and overlay.vxlan.is_encrypted


def _preserve(observed: Overlay, network: NetworkEntry) -> Overlay:
    preserved = replace(observed, detached_ports=())
    is_unencrypted = observed.vxlan is not None and not observed.vxlan.is_encrypted
    if network.is_encrypted and is_unencrypted:
        preserved = replace(preserved, vxlan=None, peers={})
    return preserved


def _overlay(
    network: NetworkEntry, peers: Sequence[Peer], underlay: Underlay
) -> tuple[Overlay, list[str]]:
    check_id(network.network_id, "network ID")
    if not 0 < network.vni < VNI_LIMIT:
        raise Rejected(f"invalid VNI {network.vni}: must be between 1 and {VNI_LIMIT - 1}")
    try:
        for subnet in network.subnets:
            ipaddress.IPv4Network(subnet)
    except ValueError as error:
        raise Rejected(f"invalid subnet {subnet!r}: must be an IPv4 network: {error}") from None
    if network.is_encrypted and not underlay.tunnel:
        raise Rejected(f"encryption is not available on this node: {underlay.no_tunnel_reason}")
    if underlay.mesh_mtu and not network.is_encrypted:
        raise Rejected("a manager reports this network as unencrypted, but this node is in a mesh")
    local, mtu = underlay.address, underlay.overlay_mtu
    if network.is_encrypted:
        local, mtu = underlay.tunnel, underlay.encrypted_mtu
    valid_peers, errors = {}, []
    for peer in peers:
        if not is_address(peer.address) or not is_address(peer.vtep):
            errors.append(
                f"invalid peer {peer.address!r} via {peer.vtep!r}: both must be IPv4 addresses"
            )
        elif peer.vtep != local:
            # An entry for a local task would create a loop.
            valid_peers[peer.address] = peer.vtep
    overlay = Overlay(
        network.network_id,
        Bridge(mtu),
        Vxlan(network.vni, local, underlay.port, mtu, is_encrypted=network.is_encrypted),
        valid_peers,
    )
    return overlay, errors
