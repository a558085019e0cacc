"""A node's overlay networks, and the steps that reconcile observed with desired state.

A network is a bridge with a VXLAN device. A peer is a task of the network on another node. Static
entries forward its address to that node, and nothing is learned from traffic.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace


@dataclass(frozen=True, slots=True)
class Peer:
    """A task on another node.

    `vtep` is that node's underlay address, or its tunnel address if the network is encrypted.
    """

    address: str
    vtep: str


@dataclass(frozen=True, slots=True)
class TaskLink:
    """A task's address and interface on a network.

    `subnets` are the network's other subnets, which are routed through the same interface.
    """

    network_id: str
    address: str
    prefix_length: int
    interface: str
    subnets: tuple[str, ...] = ()
    is_guarded: bool = True
    """Whether the task can send only from `address`; see `guards`."""


@dataclass(frozen=True, slots=True)
class Bridge:
    """The bridge of a network. `is_ready` is false if the bridge is down."""

    mtu: int
    is_ready: bool = True


@dataclass(frozen=True, slots=True)
class Vxlan:
    """The VXLAN device that connects a network to the other nodes."""

    vni: int
    local: str
    port: int
    mtu: int
    is_ready: bool = True
    """Whether the device is up and attached to the bridge."""
    is_encrypted: bool = False
    """Whether the device sends from the tunnel namespace, which is connected only through
    WireGuard. Otherwise it sends from the node's namespace.
    """


@dataclass(frozen=True, slots=True)
class Port:
    """The sandbox end of a veth pair, as described by its tag. `task_id` is "" for the node."""

    interface: str
    network_id: str
    address: str
    task_id: str = ""


@dataclass(frozen=True)
class Overlay:
    """The state of one network on one node."""

    network_id: str
    bridge: Bridge | None = None
    vxlan: Vxlan | None = None
    peers: Mapping[str, str] = field(default_factory=dict)
    """The VTEP of each peer address, or "" if the peer's entries are incomplete."""
    detached_ports: tuple[Port, ...] = ()
    """Ports that are not properly attached to the bridge."""


# ----------------------------------------------------------------------------------------- steps


@dataclass(frozen=True, slots=True)
class DropVxlan:
    """Delete a network's VXLAN device and its entries."""

    network_id: str


@dataclass(frozen=True, slots=True)
class MakeBridge:
    """Create a network's bridge."""

    network_id: str
    bridge: Bridge


@dataclass(frozen=True, slots=True)
class ChangeBridge:
    """Set a bridge's MTU and bring it up."""

    network_id: str
    bridge: Bridge


@dataclass(frozen=True, slots=True)
class MakeVxlan:
    """Create a network's VXLAN device and attach it to the bridge."""

    network_id: str
    vxlan: Vxlan


@dataclass(frozen=True, slots=True)
class ChangeVxlan:
    """Set a VXLAN device's MTU, bring it up and attach it. Its other settings are immutable."""

    network_id: str
    vxlan: Vxlan


@dataclass(frozen=True, slots=True)
class SetPeer:
    """Forward an address to the node at `vtep`."""

    network_id: str
    address: str
    vtep: str


@dataclass(frozen=True, slots=True)
class Join:
    """Reattach a port to its network's bridge."""

    network_id: str
    port: Port


@dataclass(frozen=True, slots=True)
class DropPeer:
    """Delete the entries for a peer address."""

    network_id: str
    address: str


@dataclass(frozen=True, slots=True)
class RemoveNetwork:
    """Remove a network's VXLAN device and bridge."""

    network_id: str


Step = (
    DropVxlan
    | MakeBridge
    | ChangeBridge
    | MakeVxlan
    | ChangeVxlan
    | SetPeer
    | Join
    | DropPeer
    | RemoveNetwork
)


def diff(desired: Mapping[str, Overlay], observed: Mapping[str, Overlay]) -> list[Step]:
    """Return the ordered steps that turn `observed` into `desired`.

    Conflicting VXLAN devices are deleted first, because VNIs must be unique. Next, the missing
    parts of each network are created, with peers before ports. Obsolete resources are removed last,
    with peers before networks.
    """
    ops: list[Step] = [
        DropVxlan(network_id) for network_id in _conflicting_vxlans(desired, observed)
    ]
    dropped = {op.network_id for op in ops}
    removals: list[Step] = []
    for network_id, want in sorted(desired.items()):
        have = observed.get(network_id, Overlay(network_id))
        if network_id in dropped:
            have = replace(have, vxlan=None, peers={})
        ops.extend(_setup_steps(want, have))
        removed = have.peers.keys() - want.peers.keys()
        removals.extend(DropPeer(network_id, address) for address in _sort_addresses(removed))
    removals.extend(
        RemoveNetwork(network_id) for network_id in sorted(observed.keys() - desired.keys())
    )
    return ops + removals


def _conflicting_vxlans(
    desired: Mapping[str, Overlay], observed: Mapping[str, Overlay]
) -> Iterator[str]:
    claimed = {
        (want.vxlan.vni, want.vxlan.port): network_id
        for network_id, want in desired.items()
        if want.vxlan is not None
    }
    for network_id, have in sorted(observed.items()):
        if have.vxlan is None:
            continue
        want = desired.get(network_id)
        if want is None:
            conflicts = (have.vxlan.vni, have.vxlan.port) in claimed
        else:
            conflicts = want.vxlan is None or not _is_same_device(want.vxlan, have.vxlan)
        if conflicts:
            yield network_id


def _is_same_device(left: Vxlan, right: Vxlan) -> bool:
    return replace(left, mtu=right.mtu, is_ready=right.is_ready) == right


def _setup_steps(want: Overlay, have: Overlay) -> Iterator[Step]:
    if want.bridge is not None and want.bridge != have.bridge:
        make = MakeBridge if have.bridge is None else ChangeBridge
        yield make(want.network_id, want.bridge)
    if want.vxlan is not None and want.vxlan != have.vxlan:
        tunnel = MakeVxlan if have.vxlan is None else ChangeVxlan
        yield tunnel(want.network_id, want.vxlan)
    if want.peers != have.peers:
        new = (address for address, vtep in want.peers.items() if have.peers.get(address) != vtep)
        for address in _sort_addresses(new):
            yield SetPeer(want.network_id, address, want.peers[address])
    for port in have.detached_ports:
        yield Join(want.network_id, port)


def _sort_addresses(addresses: Iterable[str]) -> list[str]:
    return sorted(addresses, key=lambda address: tuple(map(int, address.split("."))))


def apply_steps(observed: Mapping[str, Overlay], ops: Iterable[Step]) -> dict[str, Overlay]:
    """Return the state of the networks after the given steps."""
    after = dict(observed)
    peers: dict[str, dict[str, str]] = {}
    for op in ops:
        key = op.network_id
        overlay = after.get(key, Overlay(key))
        if isinstance(op, SetPeer | DropPeer) and key not in peers:
            peers[key] = dict(overlay.peers)
        match op:
            case RemoveNetwork():
                after.pop(key, None)
                peers.pop(key, None)
                continue
            case MakeBridge() | ChangeBridge():
                overlay = replace(overlay, bridge=op.bridge)
            case MakeVxlan() | ChangeVxlan():
                overlay = replace(overlay, vxlan=op.vxlan)
            case DropVxlan():
                overlay = replace(overlay, vxlan=None)
                peers[key] = {}
            case SetPeer():
                peers[key][op.address] = op.vtep
            case DropPeer():
                peers[key].pop(op.address, None)
            case Join():
                overlay = replace(
                    overlay,
                    detached_ports=tuple(
                        port for port in overlay.detached_ports if port != op.port
                    ),
                )
        after[key] = overlay
    for key, network_peers in peers.items():
        after[key] = replace(after[key], peers=network_peers)
    return after


def reason(op: Step) -> str:
    """Return a description of the drift that a step corrects."""
    subject = f"network {op.network_id}"
    match op:
        case DropVxlan():
            return f"{subject}: conflicting VXLAN device"
        case MakeBridge():
            return f"{subject}: bridge is missing"
        case ChangeBridge(bridge=bridge):
            return f"{subject}: bridge should be up with MTU {bridge.mtu}"
        case MakeVxlan(vxlan=vxlan):
            kind = "encrypted VXLAN" if vxlan.is_encrypted else "VXLAN"
            return f"{subject}: {kind} device for VNI {vxlan.vni} from {vxlan.local} is missing"
        case ChangeVxlan(vxlan=vxlan):
            return (
                f"{subject}: VXLAN device should be up and attached to the bridge with MTU "
                f"{vxlan.mtu}"
            )
        case SetPeer():
            return f"{subject}: {op.address} should be forwarded to {op.vtep}"
        case Join():
            return (
                f"{subject}: {op.port.interface} ({op.port.address}) is not attached to the bridge"
            )
        case DropPeer():
            return f"{subject}: stale peer entry for {op.address}"
        case RemoveNetwork():
            return f"{subject}: no longer needed on this node"


def check_invariants(overlays: Mapping[str, Overlay]) -> None:
    """Assert that a node's desired or observed networks are consistent."""
    owners: dict[tuple[int, int], str] = {}
    for network_id, overlay in overlays.items():
        assert overlay.network_id == network_id, overlay
        assert overlay.vxlan is not None or not overlay.peers, (
            f"peers without a VXLAN device: {overlay}"
        )
        if overlay.vxlan is not None:
            key = (overlay.vxlan.vni, overlay.vxlan.port)
            assert owners.setdefault(key, network_id) == network_id, f"{key} is used twice"
