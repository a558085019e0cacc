"""Tests for the operations that turn the observed link state into the desired state."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.messages.endpoints import NetworkEntry
from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.links.core.gateway import free_address, gateway_of
from skep.netproxy.kernel.links.core.names import (
    BRIDGE,
    NAME_LIMIT,
    address_of,
    check_id,
    interface_name,
    mac_of,
    parse_tag,
    tag,
)
from skep.netproxy.kernel.links.core.observed import (
    LinkRecord,
    Records,
    assemble,
)
from skep.netproxy.kernel.links.core.overlay_plan import OverlayError, Underlay, desired_overlays
from skep.netproxy.kernel.links.core.overlays import (
    Bridge,
    ChangeBridge,
    ChangeVxlan,
    DropPeer,
    DropVxlan,
    Join,
    MakeBridge,
    MakeVxlan,
    Overlay,
    Peer,
    Port,
    RemoveNetwork,
    SetPeer,
    Vxlan,
    apply_steps,
    check_invariants,
    diff,
    reason,
)
from tests.unit.netproxy.kernel.support import network

HERE, THERE, ELSEWHERE = "10.200.0.1", "10.200.0.2", "10.200.0.3"
UNDERLAY = Underlay(HERE, 4789, 1500)
A = Overlay("a", Bridge(1450), Vxlan(1, HERE, 4789, 1450), {"10.0.1.9": THERE, "10.0.1.10": THERE})
B = Overlay("b", Bridge(1450), Vxlan(2, HERE, 4789, 1450))
PORT = Port("skt-x", "a", "10.0.1.5", "t1")


def by_id(*overlays: Overlay) -> dict[str, Overlay]:
    return {overlay.network_id: overlay for overlay in overlays}


def test_diff_is_empty_when_state_matches() -> None:
    assert diff(by_id(A, B), by_id(B, A)) == []


def test_additions_come_before_removals() -> None:
    old = replace(B, peers={"10.0.1.7": THERE})
    changed = replace(A, peers={"10.0.1.9": ELSEWHERE, "10.0.1.8": THERE}, detached_ports=(PORT,))
    obsolete = Overlay("z", Bridge(1450), Vxlan(9, HERE, 4789, 1450), {"10.0.1.1": THERE})
    new = Overlay("c", Bridge(1450), Vxlan(3, HERE, 4789, 1450), {"10.0.1.3": THERE})
    assert diff(by_id(A, B, new), by_id(old, changed, obsolete)) == [
        SetPeer("a", "10.0.1.9", THERE),
        SetPeer("a", "10.0.1.10", THERE),
        Join("a", PORT),
        MakeBridge("c", Bridge(1450)),
        MakeVxlan("c", Vxlan(3, HERE, 4789, 1450)),
        SetPeer("c", "10.0.1.3", THERE),
        DropPeer("a", "10.0.1.8"),
        DropPeer("b", "10.0.1.7"),
        RemoveNetwork("z"),
    ]


def test_vni_is_released_before_it_is_reused() -> None:
    """Cover two networks that swap VNIs, and a new network that takes over an old one's VNI."""
    vxlan1, vxlan2 = Vxlan(1, HERE, 4789, 1450), Vxlan(2, HERE, 4789, 1450)
    swapped = by_id(replace(A, vxlan=vxlan2), replace(B, vxlan=vxlan1))
    assert diff(swapped, by_id(A, B)) == [
        DropVxlan("a"),
        DropVxlan("b"),
        MakeVxlan("a", vxlan2),
        SetPeer("a", "10.0.1.9", THERE),
        SetPeer("a", "10.0.1.10", THERE),
        MakeVxlan("b", vxlan1),
    ]
    successor = Overlay("h", Bridge(1450), vxlan1)
    assert diff(by_id(successor), by_id(replace(A, peers={}))) == [
        DropVxlan("a"),
        MakeBridge("h", Bridge(1450)),
        MakeVxlan("h", vxlan1),
        RemoveNetwork("a"),
    ]


def test_devices_are_changed_rather_than_replaced() -> None:
    assert A.vxlan is not None
    tunnel = replace(A.vxlan, mtu=1350)
    desired = replace(A, bridge=Bridge(1350), vxlan=tunnel)
    assert diff(by_id(desired), by_id(A)) == [
        ChangeBridge("a", Bridge(1350)),
        ChangeVxlan("a", tunnel),
    ]
    down = replace(A, vxlan=replace(A.vxlan, is_ready=False))
    assert diff(by_id(A), by_id(down)) == [ChangeVxlan("a", A.vxlan)]
    moved = replace(A, vxlan=replace(A.vxlan, local=ELSEWHERE), peers={})
    assert diff(by_id(moved), by_id(A))[:2] == [DropVxlan("a"), MakeVxlan("a", moved.vxlan)]  # type: ignore[arg-type]


ADDRESSES = st.sampled_from(["10.0.1.2", "10.0.1.3", "10.0.1.20"])
PEERS = st.dictionaries(ADDRESSES, st.sampled_from([THERE, ELSEWHERE]))


@st.composite
def overlay_states(draw: st.DrawFn, *, observed_state: bool) -> dict[str, Overlay]:
    overlays = []
    vnis = draw(st.permutations([1, 2, 3]))
    for name, vni in zip("abc", vnis, strict=True):
        if not draw(st.booleans()):
            continue
        mtu = draw(st.sampled_from([1450, 1350]))
        bridge: Bridge | None = Bridge(mtu)
        vxlan: Vxlan | None = Vxlan(vni, HERE, 4789, mtu)
        if observed_state and draw(st.booleans()):
            bridge = draw(st.none() | st.just(bridge))
            vxlan = draw(st.none() | st.just(vxlan))
        peers = draw(PEERS) if vxlan else {}
        loose = (replace(PORT, network_id=name),) if observed_state and draw(st.booleans()) else ()
        overlays.append(Overlay(name, bridge, vxlan, peers, loose))
    return by_id(*overlays)


@given(overlay_states(observed_state=False), overlay_states(observed_state=True))
def test_operations_converge_to_desired_state(
    desired: dict[str, Overlay], observed: dict[str, Overlay]
) -> None:
    ops = diff(desired, observed)
    current = observed
    for op in ops:
        current = apply_steps(current, [op])
        check_invariants(current)  # after every step, so the kernel would accept each one
        assert reason(op)
    assert current == desired == apply_steps(observed, ops)
    assert diff(desired, current) == []


# ----------------------------------------------------------------------------------- desired state


def test_networks_and_peers_are_translated_to_overlays() -> None:
    networks = [network("a", 7), network("b", 8)]
    peers = {"a": [Peer("10.0.1.9", THERE), Peer("10.0.1.5", HERE)], "x": [Peer("1.2.3.4", THERE)]}
    assert desired_overlays(networks, peers, UNDERLAY, {}) == (
        by_id(
            Overlay(
                "a",
                Bridge(1450),
                Vxlan(7, HERE, 4789, 1450),
                {"10.0.1.9": THERE},
            ),
            Overlay("b", Bridge(1450), Vxlan(8, HERE, 4789, 1450)),
        ),
        [],
    )


@pytest.mark.parametrize(
    "bad",
    [
        network("a", 0),
        network("a", 1 << 24),
        network("a", 7, "10.0.1.1/24"),
        network("a", 7, "fd00::/64"),
        network("a", 8),
    ],
)
def test_invalid_network_is_left_unchanged(bad: NetworkEntry) -> None:
    good = network("b", 8)
    desired, problems = desired_overlays([bad, good], {}, UNDERLAY, by_id(A))
    assert desired["a"] == A
    assert problems[0].network_id == "a"
    assert problems[0].message.startswith("network a: ")
    assert ("b" in desired) == (bad.vni != good.vni)


# -------------------------------------------------------------------------------------- encryption

ENCRYPTED = network("s", 9, encrypted=True)
TUNNELED = replace(UNDERLAY, tunnel="10.255.0.2")
TUNNEL_PEERS = {"s": [Peer("10.0.1.9", "10.255.0.3"), Peer("10.0.1.5", "10.255.0.2")]}
# Overhead: 60 bytes for WireGuard, up to 15 for its padding, and 50 for VXLAN.
ENCRYPTED_OVERLAY = Overlay(
    "s",
    Bridge(1375),
    Vxlan(9, "10.255.0.2", 4789, 1375, is_encrypted=True),
    {"10.0.1.9": "10.255.0.3"},
)


def test_encrypted_network_uses_tunnel_addresses() -> None:
    networks = [ENCRYPTED, network("a", 7, "10.0.2.0/24")]
    desired, problems = desired_overlays(networks, TUNNEL_PEERS, TUNNELED, {})
    assert problems == []
    assert desired["s"] == ENCRYPTED_OVERLAY
    assert desired["a"].vxlan == Vxlan(7, HERE, 4789, 1450)
    assert TUNNELED.tunnel_mtu == 1425


def test_encrypted_network_without_tunnel_is_rejected_or_left_unchanged() -> None:
    no_wireguard = replace(UNDERLAY, no_tunnel_reason="no WireGuard")
    errors = [
        OverlayError("s", "network s: encryption is not available on this node: no WireGuard")
    ]
    assert desired_overlays([ENCRYPTED], TUNNEL_PEERS, no_wireguard, {}) == ({}, errors)
    result = desired_overlays([ENCRYPTED], TUNNEL_PEERS, no_wireguard, by_id(ENCRYPTED_OVERLAY))
    assert result == (by_id(ENCRYPTED_OVERLAY), errors)


def test_encrypted_network_never_keeps_a_plaintext_device() -> None:
    clear = Overlay("s", Bridge(1450), Vxlan(9, HERE, 4789, 1450), {"10.0.1.9": THERE})
    without_tunnel, _ = desired_overlays([ENCRYPTED], TUNNEL_PEERS, UNDERLAY, by_id(clear))
    assert diff(without_tunnel, by_id(clear)) == [DropVxlan("s")]
    desired, _ = desired_overlays([ENCRYPTED], TUNNEL_PEERS, TUNNELED, by_id(clear))
    assert diff(desired, by_id(clear))[0] == DropVxlan("s")
    # The device is replaced even if it differs only in encryption.
    assert ENCRYPTED_OVERLAY.vxlan is not None
    unencrypted = replace(
        ENCRYPTED_OVERLAY, vxlan=replace(ENCRYPTED_OVERLAY.vxlan, is_encrypted=False)
    )
    assert diff(by_id(ENCRYPTED_OVERLAY), by_id(unencrypted))[:2] == [
        DropVxlan("s"),
        MakeVxlan("s", ENCRYPTED_OVERLAY.vxlan),
    ]


def test_encrypted_network_stays_encrypted_if_managers_report_otherwise() -> None:
    clear, peers = network("s", 9), {"s": [Peer("10.0.1.9", THERE)]}
    overlays, problems = desired_overlays([clear], peers, TUNNELED, by_id(ENCRYPTED_OVERLAY))
    assert diff(overlays, by_id(ENCRYPTED_OVERLAY)) == []
    assert ["reports this encrypted network as unencrypted" in text for _, text in problems] == [
        True
    ]


def test_ids_that_could_escape_the_directory_or_tag_are_rejected() -> None:
    for text in ("", "..", ".x", "a/b", "a:b", "a=b", "x" * 65, "ä"):
        with pytest.raises(Rejected):
            check_id(text, "a task")
    assert check_id("0abc_d.e-f", "a task") == "0abc_d.e-f"


# ------------------------------------------------------------------------------------------- names


def test_interface_names_macs_and_tags_are_well_formed() -> None:
    assert interface_name(BRIDGE, "a") == interface_name(BRIDGE, "a")
    names = {interface_name(BRIDGE, str(number)) for number in range(1000)}
    assert len(names) == 1000
    assert all(len(name) <= NAME_LIMIT for name in names)
    assert mac_of("10.0.1.255") == "02:42:0a:00:01:ff"
    assert address_of(mac_of("10.0.1.255")) == "10.0.1.255"
    assert address_of("00:00:00:00:00:00") == ""
    text = tag("n1", task="t1", net="a")
    assert text == "skep:n1:task=t1:net=a"
    assert parse_tag(text, "n1") == {"task": "t1", "net": "a"}
    for foreign_tag in ("", "skep:n2:net=a", "skep:n11:net=a", "kube:n1:net=a"):
        assert parse_tag(foreign_tag, "n1") is None


# ---------------------------------------------------------------------------------- observed state


def records() -> Records:
    """Return the records of a network with a peer and a task port, plus a foreign interface."""
    net = tag("n1", net="a")
    return Records(
        links=(
            LinkRecord(1, "lo"),
            LinkRecord(2, "br", "bridge", net, 1450, is_up=True),
            LinkRecord(3, "vx", "vxlan", net, 1450, 2, True, 7, HERE, 4789),
            LinkRecord(
                4, "skt-x", "veth", tag("n1", task="t1", net="a", ip="10.0.1.5"), 1450, 2, True
            ),
            LinkRecord(5, "ske-x", "veth", tag("n1", task="t1", egress="1", ip="172.29.0.2")),
            LinkRecord(6, "other", "bridge", tag("n2", net="x")),
        ),
        entries={(4, "10.0.1.5"), (3, "10.0.1.9")},
        vteps={(3, "10.0.1.9"): THERE},
        neighbors={(3, "10.0.1.9")},
    )


def test_sandbox_state_is_assembled_from_records() -> None:
    observed = assemble("n1", records())
    expected = Overlay("a", Bridge(1450), Vxlan(7, HERE, 4789, 1450), {"10.0.1.9": THERE})
    assert observed.overlays == by_id(expected)
    assert observed.ports == {PORT.interface: PORT}
    assert observed.egress == {"t1": "172.29.0.2"}


@pytest.mark.parametrize(
    ("underlay_ns", "tunnel", "is_encrypted"),
    [(None, None, False), (None, 1, False), (0, None, False), (0, 1, False), (1, 1, True)],
)
def test_device_is_encrypted_if_its_underlay_is_the_tunnel_namespace(
    underlay_ns: int | None, tunnel: int | None, is_encrypted: bool
) -> None:
    """None means that the underlay is the sandbox, or that the sandbox knows of no tunnel."""
    parts = records()
    links = [replace(record, namespace=underlay_ns) for record in parts.links]
    observed = assemble("n1", replace(parts, links=tuple(links), tunnel=tunnel))
    vxlan = observed.overlays["a"].vxlan
    assert vxlan is not None
    assert vxlan.is_encrypted is is_encrypted


@pytest.mark.parametrize(
    "overrides", [{"entries": {(4, "10.0.1.5")}}, {"vteps": {}}, {"neighbors": set()}]
)
def test_peer_with_a_missing_entry_is_incomplete(overrides: dict[str, Any]) -> None:
    assert assemble("n1", replace(records(), **overrides)).overlays["a"].peers == {"10.0.1.9": ""}


@pytest.mark.parametrize("change", [{"master": 0}, {"is_up": False}, {"index": 9}])
def test_misconfigured_port_is_reported_as_loose(change: dict[str, int]) -> None:
    parts = records()
    links = [
        replace(record, **change) if record.name == "skt-x" else record  # type: ignore[arg-type]
        for record in parts.links
    ]
    observed = assemble("n1", replace(parts, links=tuple(links)))
    assert observed.overlays["a"].detached_ports == (PORT,)


# ----------------------------------------------------------------------------------------- gateway


def test_egress_addresses_are_allocated_lowest_first() -> None:
    gateway = gateway_of("172.29.0.0/29")
    assert (gateway.address, gateway.prefix_length) == ("172.29.0.1", 29)
    allocated: list[str] = []
    for _ in range(5):
        allocated.append(free_address(gateway, allocated))
    assert allocated == [f"172.29.0.{number}" for number in range(2, 7)]
    assert free_address(gateway, allocated[:2] + allocated[3:]) == "172.29.0.4"
    with pytest.raises(Retryable, match=r"172\.29\.0\.0/29"):
        free_address(gateway, allocated)
    for bad in ("172.29.0.0/31", "172.29.0.1/16", "out"):
        with pytest.raises(Rejected):
            gateway_of(bad)
