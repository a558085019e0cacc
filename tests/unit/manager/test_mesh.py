"""Tests for what managers accept from the nodes of a mesh, and what they tell them."""

from __future__ import annotations

import pytest

from skep.domain.base import ClusterId, NodeId, replace
from skep.domain.identity import Identity, IssuedIdentity, Role
from skep.domain.mesh import MeshLocation, parse_public_address
from skep.domain.messages.endpoints import project_node
from skep.domain.messages.joining import JoinRequest
from skep.domain.messages.session import SESSION_FORMAT, MachineClaim, RegisterRequest
from skep.domain.rows.datapaths import PathReport, PathResult, PathState
from skep.domain.rows.nodes import (
    ENCRYPTION_ATTRIBUTE,
    WIREGUARD_KEY_ATTRIBUTE,
    Availability,
    Duplicate,
    Machine,
    Node,
    NodeDescription,
    NodeRole,
    NodeState,
    OverlayPorts,
    parse_overlay_ports,
    unavailable_reason,
)
from skep.domain.rows.objects import Cluster
from skep.errors import CallError, Rejected
from skep.manager.controllers.relay.core.reach import Reach, measure_reach
from skep.manager.controllers.relay.core.selection import (
    FAILED_DELAY_S,
    LOSSY_DELAY_S,
    SLOW_DELAY_S,
    STALLED_AFTER_S,
    Absences,
    Challenge,
    select_relay,
    update_relay,
)
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.machines import Verdict, classify
from skep.manager.orchestration.dispatcher.core.nodes import register
from skep.manager.orchestration.identity.core.joining import join
from skep.manager.orchestration.mesh import list_manager_addresses

CLUSTER = ClusterId("c")
HIDDEN = MeshLocation()


def make_node(name: str, address: str, location: MeshLocation = HIDDEN, control: str = "") -> Node:
    key = f"{name:A<42}A="
    attributes = ((ENCRYPTION_ATTRIBUTE, "wireguard"), (WIREGUARD_KEY_ATTRIBUTE, key))
    return Node(
        id=NodeId(name),
        name=name,
        role=NodeRole.MANAGER if control else NodeRole.WORKER,
        description=NodeDescription(
            hostname=name, address=address, plane="kernel", attributes=attributes, mesh=location
        ),
        state=NodeState.READY,
        control_address=control,
        ingress_address="10.255.0.9",
    )


DUAL = MeshLocation(public_addresses=("[2001:db8::1]",), site="cloud")
M1 = make_node("m1", "10.0.0.4", DUAL, "203.0.113.1:7410")
M2 = make_node("m2", "10.0.0.4", control="203.0.113.2:7410")
M3 = make_node("m3", "10.0.0.4", control="203.0.113.3:7410")
W1 = make_node("w1", "192.168.1.10")


def begin(*nodes: Node, mesh_mtu: int = 1360) -> Transaction:
    tables = Tables()
    for row in (Cluster(id=CLUSTER, mesh_mtu=mesh_mtu), *nodes):
        tables.put(row)
    return Transaction(tables, 0)


def report(tx: Transaction, description: NodeDescription) -> Node:
    """Register as w1, claiming to be a manager, and return the stored row."""
    request = RegisterRequest(
        format=SESSION_FORMAT,
        cluster_id=CLUSTER,
        node_id=W1.id,
        name="w1",
        role=NodeRole.MANAGER,
        description=description,
    )
    register(tx, request)
    node = tx.get(Node, W1.id)
    assert node is not None
    return node


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("203.0.113.7", "203.0.113.7"),
        ("203.0.113.7:4500", "203.0.113.7:4500"),
        ("2001:DB8::0:7", "[2001:db8::7]"),
        ("[2001:db8::7]:10", "[2001:db8::7]:10"),
    ],
)
def test_public_address_is_canonical(text: str, canonical: str) -> None:
    assert parse_public_address(text) == parse_public_address(canonical) == canonical


@pytest.mark.parametrize(
    "text", ["", "example.com", "0.0.0.0", "127.0.0.1", "203.0.113.7:0", "[2001:db8::7%a]:1"]
)
def test_unusable_public_address_is_rejected(text: str) -> None:
    with pytest.raises(Rejected, match="invalid public address"):
        parse_public_address(text)


def test_agent_without_mesh_support_is_rejected() -> None:
    with pytest.raises(CallError, match="this cluster is a mesh"):
        report(begin(W1), replace(W1.description, mesh=None))


def test_location_is_ignored_outside_a_mesh() -> None:
    assert report(begin(mesh_mtu=0), W1.description).peer_address == "192.168.1.10"


def test_invalid_location_is_dropped() -> None:
    hostile = MeshLocation(public_addresses=("203.0.113.7:1\nallowed_ip=0.0.0.0/0",))
    assert report(begin(W1), replace(W1.description, mesh=hostile)).description.mesh == HIDDEN


@pytest.mark.parametrize("ending", ["A=", "B="], ids=("same text", "same bytes"))
@pytest.mark.parametrize("mesh_mtu", [1360, 0])
def test_worker_cannot_take_another_nodes_key(ending: str, mesh_mtu: int) -> None:
    stolen = (
        (ENCRYPTION_ATTRIBUTE, "wireguard"),
        (WIREGUARD_KEY_ATTRIBUTE, f"{'m1':A<42}{ending}"),
    )
    node = report(begin(M1, W1, mesh_mtu=mesh_mtu), replace(W1.description, attributes=stolen))
    entry = project_node(node)
    assert entry is not None
    assert entry.wireguard_key == ""
    assert "m1 has the same" in unavailable_reason(
        node.description.attributes, ENCRYPTION_ATTRIBUTE
    )


def test_worker_cannot_become_the_relay() -> None:
    tx = begin()
    node = report(tx, replace(W1.description, mesh=DUAL))
    tx.update(replace(node, ingress_address="10.255.0.9"))
    assert select_relay(tx, frozenset()) is None


def test_relay_changes_only_for_a_better_manager() -> None:
    relay = replace(M3, is_relay=True)
    assert select_relay(begin(M2, relay), frozenset()) == "m3"
    assert select_relay(begin(M2, relay), {"m3"}) == "m2"
    assert select_relay(begin(M2, relay), {"m2", "m3"}) == "m3"
    assert select_relay(begin(M2, replace(relay, is_unresponsive=True)), frozenset()) == "m2"
    drained = replace(relay, availability=Availability.DRAIN)
    assert select_relay(begin(M2, drained), frozenset()) == "m2"
    # Only a dual-stack manager can connect IPv4 nodes with IPv6 nodes.
    assert select_relay(begin(M1, relay), frozenset()) == "m1"


def test_reach_counts_only_relayed_nodes_that_are_alive() -> None:
    public = make_node("w3", "10.0.0.5", MeshLocation(public_addresses=("203.0.113.9",)))
    w2, w4 = make_node("w2", "192.168.1.10"), make_node("w4", "192.168.1.10")
    dead = PathResult(peer_id=M2.id, state=PathState.DEAD)
    lossy = PathResult(peer_id=M3.id, state=PathState.LOSSY, rtt_ms=80)
    reports = {
        W1.id: PathReport(relays=(dead, lossy)),
        public.id: PathReport(relays=(dead,)),
        M3.id: PathReport(failures=(replace(dead, peer_id=w4.id),)),
    }
    # w1 has lost the leader, but its netproxy still reports. w4 is off.
    tx = begin(M2, M3, replace(W1, state=NodeState.DOWN), w2, public, w4)
    reach = measure_reach(tx, (M2, M3), reports, {w4.id})
    assert reach == {"m2": Reach(failed=1), "m3": Reach(lossy=1, rtt_ms=40.0)}


def test_manager_without_a_direct_path_cannot_relay_for_a_node() -> None:
    tx = begin(M1, M2, W1, make_node("w2", "2001:db8::9"))
    assert measure_reach(tx, (M1, M2), {}, set()) == {"m1": Reach(), "m2": Reach(failed=1)}


@pytest.mark.parametrize(
    ("current", "other", "delay_s"),
    [
        (Reach(failed=1), Reach(lossy=2), FAILED_DELAY_S),
        (Reach(lossy=1), Reach(rtt_ms=300), LOSSY_DELAY_S),
        (Reach(rtt_ms=300), Reach(rtt_ms=100), SLOW_DELAY_S),
        (Reach(rtt_ms=300), Reach(rtt_ms=200), None),
        (Reach(rtt_ms=40), Reach(), None),
        (Reach(lossy=1), Reach(lossy=1), None),
    ],
)
def test_relay_moves_once_another_manager_has_stayed_better(
    current: Reach, other: Reach, delay_s: float | None
) -> None:
    tx, challenge = begin(M2, replace(M3, is_relay=True)), Challenge()
    reach = {M3.id: current, M2.id: other}
    assert challenge.decide(-100.0, tx, set(), reach) == "m3"
    assert challenge.decide(-99.0, tx, set(), {}) == "m3"
    moves = (now for now in range(100) if challenge.decide(now, tx, set(), reach) == "m2")
    assert next(moves, None) == delay_s


def test_manager_is_stalled_only_if_its_netproxy_stays_away() -> None:
    absences = Absences()
    assert absences.find_stalled(0.0, {"m1", "m2"}) == set()
    assert absences.find_stalled(1.0, {"m1"}) == set()
    assert absences.find_stalled(STALLED_AFTER_S, {"m1", "m2"}) == {"m1"}
    assert absences.find_stalled(STALLED_AFTER_S + 1.0, set()) == set()


def test_demoted_manager_stops_relaying() -> None:
    tx = begin(M2, replace(M3, is_relay=True, control_address=""))
    update_relay(tx, select_relay(tx, frozenset()))
    assert [node.id for node in tx.all(Node) if node.is_relay] == ["m2"]


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        (W1, "203.0.113.1:7410"),
        (M2, "203.0.113.1:7410"),
        (M1, "10.0.0.4:7410"),
        (make_node("w2", "10.0.0.5", MeshLocation(site="cloud")), "10.0.0.4:7410"),
        (make_node("w2", "2001:db8::2"), "[2001:db8::1]:7410"),
    ],
)
def test_each_node_gets_a_manager_address_that_it_can_reach(node: Node, expected: str) -> None:
    managers = ((M1.id, M1.control_address),)
    assert list_manager_addresses(begin(M1, node), node.id, managers) == (expected,)


def test_address_does_not_identify_a_machine() -> None:
    machine = Machine(address="192.168.1.10", fingerprint="disk", start_id="s2", boot_id="b1")
    copy = Machine(address="192.168.1.11", fingerprint="copy", start_id="s3", boot_id="b2")
    node = replace(W1, machine=machine, duplicates=(Duplicate(id="d", machine=copy),))
    # DHCP has given the node the address that its copy had.
    claim = MachineClaim(address=copy.address, fingerprint="disk", start_ids=("s1", "s2"))
    assert classify(node, claim, 0) is Verdict.SAME
    assert classify(node, replace(claim, start_ids=("s1",)), 0) is Verdict.CHANGED
    assert not node.is_duplicate_address(copy.address)
    assert not node.is_duplicate_machine(copy.address, "b1")
    assert node.is_duplicate_machine(machine.address, "b2")
    other = MachineClaim(address=machine.address, fingerprint="third", start_ids=("s1",))
    assert classify(node, other, 0) is Verdict.DUPLICATE


def test_join_requires_the_node_and_the_cluster_to_agree_on_a_mesh() -> None:
    identity = Identity(cluster_id=CLUSTER, role=Role.WORKER, name="w1")
    issued = IssuedIdentity(
        uri=identity.uri, certificate=b"", roots=b"", starts_at_ns=0, expires_at_ns=1
    )
    request = JoinRequest(public_key=b"", name="w1", address="192.168.1.10")
    with pytest.raises(CallError, match="this cluster is a mesh"):
        join(begin(), request, issued, "key")
    with pytest.raises(CallError, match="require a mesh"):
        join(begin(mesh_mtu=0), replace(request, mesh=DUAL), issued, "key")
    assert join(begin(), replace(request, mesh=DUAL), issued, "key").description.mesh == DUAL


def test_ports_are_retained_if_the_agent_starts_before_netproxy() -> None:
    """Machines that join are configured with a manager's ports."""
    tx, ports = begin(W1), OverlayPorts(wireguard=51821)
    attributes = (*W1.description.attributes, *ports.attributes)
    report(tx, replace(W1.description, attributes=attributes))
    node = report(tx, replace(W1.description, attributes=()))
    assert parse_overlay_ports(node.description.attributes) == ports
