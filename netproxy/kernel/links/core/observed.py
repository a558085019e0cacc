"""The observed state of a sandbox, assembled from the kernel's netlink records."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field, replace

from skep.netproxy.kernel.links.core.names import parse_tag
from skep.netproxy.kernel.links.core.overlays import Bridge, Overlay, Port, Vxlan


@dataclass(frozen=True, slots=True)
class LinkRecord:
    """A network interface, as reported by the kernel."""

    index: int
    name: str
    kind: str = ""
    alias: str = ""
    mtu: int = 0
    master: int = 0
    """Index of the interface's bridge, or 0."""
    is_up: bool = False
    vni: int = 0
    """VXLAN network identifier. VXLAN devices only."""
    local: str = ""
    """VXLAN source address."""
    port: int = 0
    """VXLAN UDP port."""
    namespace: int | None = None
    """ID of the namespace that a VXLAN device sends from, or None for its own."""
    is_ethernet: bool = False


Key = tuple[int, str]
"""An interface index and an IPv4 address."""


@dataclass(frozen=True, slots=True)
class Records:
    """The netlink records of one namespace."""

    links: tuple[LinkRecord, ...] = ()
    entries: Set[Key] = frozenset()
    """Static bridge FDB entries for the MACs of these addresses."""
    vteps: Mapping[Key, str] = field(default_factory=dict)
    """FDB entries of VXLAN devices, with the remote VTEP of each."""
    neighbors: Set[Key] = frozenset()
    """Permanent neighbor entries."""
    tunnel: int | None = None
    """ID of the tunnel namespace, as seen from this namespace."""


@dataclass(frozen=True)
class ObservedLinks:
    """The observed state of a node's sandbox."""

    overlays: Mapping[str, Overlay] = field(default_factory=dict)
    """Networks, keyed by ID."""
    ports: Mapping[str, Port] = field(default_factory=dict)
    """Bridge ports, keyed by interface name."""
    egress: Mapping[str, str] = field(default_factory=dict)
    """Egress addresses, keyed by task ID."""


def assemble(node: str, records: Records) -> ObservedLinks:
    """Build the observed state from the interfaces that carry this node's tags."""
    bridges: dict[str, LinkRecord] = {}
    devices: dict[str, LinkRecord] = {}
    ports: list[tuple[Port, LinkRecord]] = []
    egress: dict[str, str] = {}
    for link in records.links:
        fields = parse_tag(link.alias, node)
        if fields is None:
            continue
        network_id, task_id, address = (fields.get(key, "") for key in ("net", "task", "ip"))
        if network_id and (task_id or "ingress" in fields):
            ports.append((Port(link.name, network_id, address, task_id), link))
        elif "egress" in fields:
            egress[task_id] = address
        elif network_id:
            (devices if link.kind == "vxlan" else bridges)[network_id] = link
    overlays = _overlays(bridges, devices, records)
    _add_detached_ports(overlays, bridges, ports, records.entries)
    return ObservedLinks(overlays, {port.interface: port for port, _ in ports}, egress)


def _overlays(
    bridges: Mapping[str, LinkRecord], devices: Mapping[str, LinkRecord], records: Records
) -> dict[str, Overlay]:
    peers: dict[int, dict[str, str]] = defaultdict(dict)
    for key in records.vteps.keys() | records.entries | records.neighbors:
        # A peer is complete if it has a bridge FDB entry, a VXLAN FDB entry and a neighbor entry.
        is_complete = key in records.entries and key in records.neighbors
        peers[key[0]][key[1]] = records.vteps.get(key, "") if is_complete else ""
    overlays = {}
    for network_id in sorted(bridges.keys() | devices.keys()):
        link, device = bridges.get(network_id), devices.get(network_id)
        vxlan = None
        if device is not None:
            is_ready = link is not None and device.is_up and device.master == link.index
            is_encrypted = records.tunnel is not None and device.namespace == records.tunnel
            vxlan = Vxlan(
                *(device.vni, device.local, device.port, device.mtu), is_ready, is_encrypted
            )
        overlays[network_id] = Overlay(
            network_id,
            Bridge(link.mtu, link.is_up) if link else None,
            vxlan,
            peers[device.index] if device else {},
        )
    return overlays


def _add_detached_ports(
    overlays: dict[str, Overlay],
    bridges: Mapping[str, LinkRecord],
    ports: Iterable[tuple[Port, LinkRecord]],
    entries: Set[Key],
) -> None:
    for port, link in ports:
        network_id = port.network_id
        bridge = bridges.get(network_id)
        is_joined = (
            bridge is not None
            and link.master == bridge.index
            and link.is_up
            and (link.index, port.address) in entries
        )
        if not is_joined:
            overlay = overlays.get(network_id, Overlay(network_id))
            overlays[network_id] = replace(overlay, detached_ports=(*overlay.detached_ports, port))
