"""Tests for the paths of a mesh, and for the WireGuard settings that implement them."""

from __future__ import annotations

import itertools

import pytest

from skep.domain.base import NetworkId, NodeId, replace
from skep.domain.mesh import MeshLocation
from skep.domain.messages.endpoints import NetworkEntry, NodeEntry
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.kernel.core.plan import KernelPlan, Planner
from skep.netproxy.kernel.links.core.overlay_plan import Underlay, desired_overlays
from skep.netproxy.kernel.wireguard.adapters.kernel import settings_of
from skep.netproxy.kernel.wireguard.core import (
    Change,
    Device,
    TunnelPeer,
    change_in_mesh,
    differences,
    encode_key,
    parse_device,
    request_of,
)
from skep.netproxy.kernel.wireguard.mesh import (
    WATCHED_LIMIT,
    Redialer,
    describe_paths,
    list_watched,
)

INGRESS = NetworkEntry(
    network_id=NetworkId("ingress"),
    name="ingress",
    vni=7,
    subnet="10.255.0.0/16",
    is_ingress=True,
    is_encrypted=True,
)


def key_of(number: int) -> bytes:
    return bytes((number,)) * 32


def make_node(number: int, address: str, *public: str, site: str = "") -> NodeEntry:
    return NodeEntry(
        node_id=NodeId(f"n{number:02}"),
        address=address,
        ingress_address=f"10.255.0.{number}",
        wireguard_key=encode_key(key_of(number)),
        mesh=MeshLocation(public_addresses=public, site=site),
    )


RELAY = replace(make_node(1, "10.0.0.4", "203.0.113.1", "[2001:db8::1]"), is_relay=True)
HOME = make_node(2, "192.168.1.10", site="home")
NEIGHBOR = make_node(3, "192.168.1.11", site="home")
OTHER_HOME = make_node(4, "192.168.1.10")
FORWARDED = make_node(5, "192.168.1.10", "203.0.113.5:4500")
IPV6 = make_node(6, "2001:db8::6", "[2001:db8::6]")
NODES = (RELAY, HOME, NEIGHBOR, OTHER_HOME, FORWARDED, IPV6)


def plan_for(own: NodeEntry, nodes: tuple[NodeEntry, ...] = NODES) -> KernelPlan:
    by_id = {node.node_id: node for node in nodes}
    snapshot = ClusterSnapshot(1, {}, by_id, {INGRESS.network_id: INGRESS})
    return Planner(own.node_id).plan(snapshot)


def peers_of(own: NodeEntry, nodes: tuple[NodeEntry, ...] = NODES) -> dict[bytes, TunnelPeer]:
    tunnel = plan_for(own, nodes).tunnel
    assert tunnel is not None
    return dict(tunnel.peers)


def test_node_behind_nat_dials_public_nodes_and_its_site() -> None:
    assert peers_of(HOME) == {
        key_of(1): TunnelPeer("10.255.0.1", "203.0.113.1", keepalive_s=25, is_relay=True),
        key_of(3): TunnelPeer("10.255.0.3", "192.168.1.11"),
        key_of(5): TunnelPeer("10.255.0.5", "203.0.113.5", port=4500, keepalive_s=25),
    }
    plan = plan_for(HOME)
    assert list(describe_paths(plan.mesh_paths, is_relay=False)) == [
        "mesh: direct to n01, n03, n05",
        "mesh: relayed via n01 to n04, n06",
    ]
    assert all(peer.vtep == peer.address for peer in plan.peers["ingress"])


def test_public_node_has_no_endpoint_for_a_node_behind_nat() -> None:
    assert peers_of(RELAY)[key_of(4)] == TunnelPeer("10.255.0.4", "")
    assert peers_of(RELAY)[key_of(6)].endpoint == "2001:db8::6"
    assert [peer.endpoint for peer in peers_of(IPV6).values()] == ["2001:db8::1"]


@pytest.mark.slow
@pytest.mark.parametrize(("one", "other"), list(itertools.combinations(NODES, 2)))
def test_both_ends_agree_and_exactly_one_redials(one: NodeEntry, other: NodeEntry) -> None:
    there, back = plan_for(one).mesh_paths[other.node_id], plan_for(other).mesh_paths[one.node_id]
    is_direct = there.peer is not None
    assert (back.peer is not None) == is_direct
    assert there.is_dialer + back.is_dialer == is_direct
    assert all(path.peer and path.peer.endpoint for path in (there, back) if path.is_dialer)


def test_claiming_another_nodes_location_changes_no_other_peer() -> None:
    impostor = make_node(7, NEIGHBOR.address, "203.0.113.1", site="home")
    peers = peers_of(HOME, (*NODES, impostor))
    assert peers.pop(key_of(7)).allowed_ips == ("10.255.0.7/32",)
    assert peers == peers_of(HOME)


def test_learned_endpoint_is_kept_until_the_announced_one_changes() -> None:
    peer = TunnelPeer("10.255.0.1", "203.0.113.1", keepalive_s=25)
    learned = Device(key_of(9), 1, {key_of(1): TunnelPeer("10.255.0.1", "198.51.100.7", 0, 25)})
    desired = Device(key_of(9), 1, {key_of(1): peer})
    assert change_in_mesh(desired, learned, desired.peers) == Change()
    assert change_in_mesh(desired, learned, {}) == Change()
    moved = {key_of(1): TunnelPeer("10.255.0.1", "203.0.113.1", port=4500)}
    assert change_in_mesh(desired, learned, moved).peers == desired.peers
    assert change_in_mesh(desired, Device(key_of(9), 1), {}).peers == desired.peers


def test_new_relay_gets_all_addresses_without_losing_its_endpoint() -> None:
    peer = TunnelPeer("10.255.0.1", "203.0.113.1", keepalive_s=25, is_relay=True)
    desired = Device(bytes(32), 0, {key_of(1): peer})
    response = (
        f"public_key={key_of(1).hex()}\nendpoint=[2001:db8::1]:7\n"
        "persistent_keepalive_interval=25\nallowed_ip=10.255.0.1/32\n"
    )
    step = change_in_mesh(desired, parse_device(response), desired.peers)
    assert request_of(step, 51820) == (
        f"set=1\npublic_key={key_of(1).hex()}\npersistent_keepalive_interval=25\n"
        "replace_allowed_ips=true\nallowed_ip=0.0.0.0/0\nallowed_ip=10.255.0.1/32\n\n"
    )
    assert [settings["peer"] for settings in settings_of(step, 51820)] == [
        {
            "public_key": encode_key(key_of(1)),
            "replace_allowed_ips": True,
            "allowed_ips": ["0.0.0.0/0", "10.255.0.1/32"],
            "persistent_keepalive": 25,
        }
    ]
    assert list(differences(desired, parse_device(response + "allowed_ip=0.0.0.0/0\n"))) == []


def test_dialer_resets_a_silent_peer_long_before_the_other_end() -> None:
    def list_resets(own: NodeEntry, peer: NodeEntry) -> list[int]:
        redialer, paths = Redialer(), plan_for(own).mesh_paths
        return [now for now in range(65) if redialer.select(now, paths, {peer.node_id: now})]

    assert list_resets(HOME, RELAY)[:3] == [2, 5, 8]
    assert list_resets(RELAY, HOME) == [30, 60]
    assert list_resets(HOME, OTHER_HOME) == []


def test_probes_are_bounded_and_include_the_relay() -> None:
    public = [make_node(n, "10.0.0.1", f"203.0.113.{n}") for n in range(10, 50)]
    relay = replace(public.pop(), is_relay=True)
    watched = list_watched(plan_for(HOME, (HOME, *public, relay)).mesh_paths)
    assert (len(watched), relay.node_id in watched) == (WATCHED_LIMIT, True)
    assert list_watched(plan_for(relay, (HOME, *public, relay)).mesh_paths) == frozenset()


def test_mesh_never_sets_up_an_unencrypted_network() -> None:
    underlay = Underlay("2001:db8::6", 4789, 9001, "10.255.0.6", mesh_mtu=1360)
    overlays, _ = desired_overlays([INGRESS], {}, underlay, {})
    assert overlays["ingress"].bridge is not None
    assert overlays["ingress"].bridge.mtu == 1310
    overlays, problems = desired_overlays([replace(INGRESS, is_encrypted=False)], {}, underlay, {})
    assert (overlays, len(problems)) == ({}, 1)
