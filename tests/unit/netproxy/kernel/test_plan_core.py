"""Tests for planning a node's kernel state from the managers' snapshot."""

from __future__ import annotations

import random
from collections.abc import Mapping

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId, replace
from skep.domain.messages.endpoints import Endpoint, NodeEntry, ServiceEndpoints
from skep.domain.messages.netproxy_errors import port_error, service_error
from skep.domain.rows.datapaths import PathState, PathTransport
from skep.domain.rows.objects import Attachment, Vip
from skep.domain.spec.service import Port, PortMode, Protocol, ProxyProtocol
from skep.errors import Retryable
from skep.netproxy.core.probes import PathKey
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.kernel.core.plan import KernelPlan, Planner
from skep.netproxy.kernel.core.subnets import check_no_overlap
from skep.netproxy.kernel.ingress.core.return_routes import SourceRoute
from skep.netproxy.kernel.ingress.core.table import IngressPort
from skep.netproxy.kernel.links.core.overlays import Peer
from skep.netproxy.kernel.wireguard.core import Tunnel, TunnelPeer, encode_key
from tests.unit.netproxy.kernel.snapshots import APP, HERE, NETWORKS, SECRET, THERE, WEB, task

NODES = {
    node_id: NodeEntry(
        node_id=node_id,
        address=f"192.0.2.{number}",
        ingress_address=f"10.255.0.{number}",
    )
    for number, node_id in ((2, HERE), (3, THERE))
}


def plan(*services: ServiceEndpoints, here: tuple[NetworkId, ...] = (APP,)) -> KernelPlan:
    by_id = {service.service_id: service for service in services}
    return Planner(HERE).plan(ClusterSnapshot(7, by_id, NODES, NETWORKS, frozenset(here)))


def hosts(result: KernelPlan) -> list[tuple[str, int, str]]:
    return [(listener.host, listener.port, listener.protocol) for listener in result.listeners]


def test_service_plan_has_vips_ports_peers_and_listeners() -> None:
    result = plan(WEB)
    assert result.version == 7
    assert result.problems == ()
    assert result.vips == {(4098, "10.0.1.2"): ("10.0.1.11", "10.0.1.12")}
    assert result.ports == (IngressPort("tcp", 8080, 80, ("10.255.1.11", "10.255.1.12"), "web"),)
    assert result.peers == {
        "app": (Peer("10.0.1.12", "192.0.2.3"),),
        "ingress": (Peer("10.255.1.12", "192.0.2.3"), Peer("10.255.0.3", "192.0.2.3")),
    }
    assert result.sources == (SourceRoute(2, "10.255.0.2"), SourceRoute(3, "10.255.0.3"))
    assert result.ingress_address == "10.255.0.2"
    # Loopback and IPv6 are handled in user space, which also detects whether the port is free.
    assert hosts(result) == [("0.0.0.0", 8080, "tcp"), ("::", 8080, "tcp")]
    assert [c.address for c in result.listeners[0].candidates] == ["10.255.1.11", "10.255.1.12"]


def test_network_is_planned_only_if_a_local_task_uses_it() -> None:
    assert [n.network_id for n in plan(WEB, here=()).networks] == ["ingress"]
    assert plan(WEB).networks[0] == NETWORKS[APP]
    assert plan(WEB, here=(NetworkId("gone"),)).networks == plan(WEB, here=()).networks
    # Virtual IPs cost nothing, so they are set up before the first task needs them.
    assert plan(WEB, here=()).vips == plan(WEB).vips


def test_non_serving_tasks_are_reachable_only_by_address() -> None:
    draining = replace(WEB, endpoints=(task(11, HERE),), inactive_endpoints=(task(12, THERE),))
    result = plan(draining)
    assert result.vips == {(4098, "10.0.1.2"): ("10.0.1.11",)}
    assert result.ports[0].backends == ("10.255.1.11",)
    assert result.peers == plan(WEB).peers
    empty = plan(replace(WEB, endpoints=()))
    assert empty.vips == {(4098, "10.0.1.2"): ()}
    assert empty.ports[0].backends == ()


def test_port_bound_to_one_address_uses_the_relay() -> None:
    result = plan(replace(WEB, ports=(replace(WEB.ports[0], host_ip="127.0.0.1"),)))
    assert (result.ports, hosts(result)) == ((), [("127.0.0.1", 8080, "tcp")])


def test_two_services_can_publish_one_port_on_different_addresses() -> None:
    web_port, api_port = (replace(WEB.ports[0], host_ip=f"127.0.0.{number}") for number in (1, 2))
    api = replace(
        WEB, service_id=ServiceId("api"), name="api", ports=(api_port,), endpoints=(), vips=()
    )
    result = plan(replace(WEB, ports=(web_port,)), api)
    assert result.problems == ()
    assert {(listener.service_name, listener.host) for listener in result.listeners} == {
        ("web", "127.0.0.1"),
        ("api", "127.0.0.2"),
    }


def test_proxy_protocol_port_uses_the_relay() -> None:
    port = replace(WEB.ports[0], proxy_protocol=ProxyProtocol.V2)
    result = plan(replace(WEB, ports=(port,)))
    assert result.ports == ()
    assert hosts(result) == [("0.0.0.0", 8080, "tcp"), ("::", 8080, "tcp")]
    assert {listener.sends_proxy for listener in result.listeners} == {"v2"}
    accepting = plan(replace(WEB, ports=(replace(WEB.ports[0], accepts_proxy_protocol=True),)))
    assert accepting.ports == ()
    assert all(listener.accepts_proxy for listener in accepting.listeners)


def test_host_mode_port_routes_only_to_local_tasks() -> None:
    port = replace(WEB.ports[0], mode=PortMode.HOST)
    result = plan(replace(WEB, ports=(port,)))
    assert result.ports == (IngressPort("tcp", 8080, 80, ("10.255.1.11",), "web"),)
    assert [c.task_id for c in result.listeners[0].candidates] == ["t11"]
    elsewhere = plan(replace(WEB, ports=(port,), endpoints=(task(12, THERE),)))
    assert (elsewhere.ports, elsewhere.listeners) == ((), ())


def test_port_numbers_conflict_only_within_a_protocol() -> None:
    udp = Port(target=53, published=8080, protocol=Protocol.UDP)
    result = plan(replace(WEB, ports=(*WEB.ports, udp)))
    assert [(p.protocol, p.published, p.target) for p in result.ports] == [
        ("tcp", 8080, 80),
        ("udp", 8080, 53),
    ]
    assert result.problems == ()
    conflicting = replace(WEB, service_id=ServiceId("zeb"), name="zeb", vips=())
    both = plan(WEB, conflicting)
    assert both.ports == plan(WEB).ports
    assert both.problems == (port_error("zeb", 8080, "already in use by web"),)


def test_missing_node_and_ingress_network_are_reported() -> None:
    only_this_node = {HERE: NODES[HERE]}
    result = Planner(HERE).plan(
        ClusterSnapshot(1, {WEB.service_id: WEB}, only_this_node, NETWORKS, frozenset((APP,)))
    )
    assert result.problems == (
        service_error("web", "task t12 is unreachable: node there has no address"),
    )
    app = {APP: NETWORKS[APP]}
    early = Planner(HERE).plan(
        ClusterSnapshot(1, {WEB.service_id: WEB}, NODES, app, frozenset((APP,)))
    )
    assert early.problems == (port_error("web", 8080, "no ingress network yet"),)
    assert early.ports == ()
    unnumbered = replace(WEB, ports=(Port(target=80),))
    assert plan(unnumbered).ports == ()


def test_incremental_plan_equals_fresh_plan() -> None:
    planner = Planner(HERE)
    snapshots = [
        ClusterSnapshot(1, {WEB.service_id: WEB}, NODES, NETWORKS),
        ClusterSnapshot(2, {WEB.service_id: replace(WEB, endpoints=())}, NODES, NETWORKS),
        ClusterSnapshot(3, {WEB.service_id: WEB}, {HERE: NODES[HERE]}, NETWORKS),
        ClusterSnapshot(4, {}, NODES, NETWORKS),
        ClusterSnapshot(5, {WEB.service_id: WEB}, NODES, {APP: NETWORKS[APP]}),
        ClusterSnapshot(6, {WEB.service_id: WEB}, NODES, NETWORKS),
    ]
    for snapshot in snapshots:
        assert planner.plan(snapshot) == Planner(HERE).plan(snapshot)


# Each step: the variant of each service, whether the other node exists, and whether this node has a
# task on the app network.
STEPS = st.lists(
    st.tuples(
        st.dictionaries(st.sampled_from("abc"), st.integers(0, 4)), st.booleans(), st.booleans()
    ),
    max_size=8,
)


def variant(name: str, number: int) -> ServiceEndpoints:
    """Return a variant of the service. Most variants claim the same port and virtual IP."""
    service = replace(WEB, service_id=ServiceId(name), name=name)
    return (
        service,
        replace(service, endpoints=WEB.endpoints[:1], inactive_endpoints=WEB.endpoints[1:]),
        replace(service, endpoints=(task(ord(name), THERE),)),
        replace(service, vips=(), ports=()),
        replace(service, vips=(Vip(network_id=APP, index=9, address=f"10.0.1.{ord(name)}"),)),
    )[number]


# Two services claim one address, and the one that did not get it changes.
@pytest.mark.slow
@example([({"a": 0, "b": 0}, True, True), ({"a": 1, "b": 0}, True, True)])
@given(STEPS)
def test_incremental_plan_equals_fresh_plan_for_any_steps(
    steps: list[tuple[dict[str, int], bool, bool]],
) -> None:
    planner = Planner(HERE)
    cache: dict[tuple[str, int], ServiceEndpoints] = {}
    for version, (variants, has_other_node, has_task) in enumerate(steps):
        services = {
            ServiceId(name): cache.setdefault((name, number), variant(name, number))
            for name, number in variants.items()
        }
        nodes = NODES if has_other_node else {HERE: NODES[HERE]}
        here = frozenset((APP,) if has_task else ())
        snapshot = ClusterSnapshot(version, services, nodes, NETWORKS, here)
        assert planner.plan(snapshot) == Planner(HERE).plan(snapshot)
        planner.check_invariants()


@pytest.mark.parametrize("seed", range(5))
def test_incremental_plan_follows_nodes_and_paths(seed: int) -> None:
    rng, planner = random.Random(seed), Planner(HERE)
    node_ids = [NodeId(f"n{number}") for number in range(4)]
    services = {}
    for number, name in enumerate("abc"):
        tasks = [
            replace(task(10 * number + slot, node_id), is_health_unknown=rng.random() < 0.3)
            for slot, node_id in enumerate(rng.sample(node_ids, 3))
        ]
        services[ServiceId(name)] = replace(
            variant(name, 4),
            ports=(Port(target=80, published=8080 + number),),
            endpoints=tuple(tasks[:2]),
            inactive_endpoints=tuple(tasks[2:]),
        )
    nodes, avoided = dict(NODES), dict[PathKey, PathState]()
    for version in range(100):
        node_id = rng.choice(node_ids)
        if rng.random() < 0.5:
            nodes = {key: node for key, node in nodes.items() if key != node_id}
            if host := rng.randrange(3):
                nodes[node_id] = NodeEntry(node_id=node_id, address=f"192.0.3.{host}")
        else:
            avoided = {key: state for key, state in avoided.items() if key.node_id != node_id}
            if state := rng.choice((None, PathState.LOSSY, PathState.SMALL_ONLY)):
                avoided[PathKey(node_id, PathTransport.VXLAN)] = state
        snapshot = ClusterSnapshot(
            version, services, nodes, NETWORKS, frozenset((APP,)), avoided=avoided
        )
        assert planner.plan(snapshot) == Planner(HERE).plan(snapshot)


def test_node_without_tasks_replans_no_service(monkeypatch: pytest.MonkeyPatch) -> None:
    planner, services, new = Planner(HERE), {WEB.service_id: WEB}, NodeId("new")
    planner.plan(ClusterSnapshot(1, services, NODES, NETWORKS))
    monkeypatch.delattr("skep.netproxy.kernel.core.plan.plan_service")
    nodes = {**NODES, new: NodeEntry(node_id=new, ingress_address="10.255.0.4")}
    avoided = {PathKey(new, PathTransport.VXLAN): PathState.LOSSY}
    result = planner.plan(ClusterSnapshot(2, services, nodes, NETWORKS, avoided=avoided))
    assert len(result.sources) == len(nodes)


def test_unchanged_parts_of_the_plan_keep_their_identity() -> None:
    planner = Planner(HERE)
    here = frozenset((APP,))
    first = planner.plan(ClusterSnapshot(1, {WEB.service_id: WEB}, NODES, NETWORKS, here))
    starting = replace(WEB, endpoints=WEB.endpoints[:1], inactive_endpoints=WEB.endpoints[1:])
    second = planner.plan(
        ClusterSnapshot(2, {WEB.service_id: starting}, NODES, dict(NETWORKS), here)
    )
    assert second.vips != first.vips
    assert second.peers is first.peers
    assert second.sources is first.sources
    lone = replace(WEB, service_id=ServiceId("lone"), name="lone", ports=(), vips=())
    services = {WEB.service_id: starting, lone.service_id: lone}
    third = planner.plan(ClusterSnapshot(3, services, NODES, NETWORKS, here))
    assert third.listeners is second.listeners
    assert third.ports is second.ports


def test_no_ipv6_listener_without_ipv6() -> None:
    snapshot = ClusterSnapshot(1, {WEB.service_id: WEB}, NODES, NETWORKS)
    result = Planner(HERE, has_ipv6=False).plan(snapshot)
    assert hosts(result) == [("0.0.0.0", 8080, "tcp")]


def test_node_with_out_of_range_ingress_address_is_omitted() -> None:
    high = replace(NODES[THERE], ingress_address="10.255.200.1")
    snapshot = ClusterSnapshot(1, {}, {HERE: NODES[HERE], THERE: high}, NETWORKS)
    result = Planner(HERE).plan(snapshot)
    assert result.sources == (SourceRoute(2, "10.255.0.2"),)
    assert tuple(map(str, result.problems)) == (
        "cannot route replies through some nodes: their ingress addresses are out of range",
    )


def test_network_overlapping_node_addresses_is_reported() -> None:
    check_no_overlap(NETWORKS.values(), "172.29.0.0/16", "192.0.2.2")
    with pytest.raises(Retryable, match=r"network app .* contains this node's address 10\.0\.1\.9"):
        check_no_overlap(NETWORKS.values(), "172.29.0.0/16", "10.0.1.9")
    with pytest.raises(Retryable, match=r"network app .* overlaps with .* 10\.0\.0\.0/8"):
        check_no_overlap(NETWORKS.values(), "10.0.0.0/8", "192.0.2.2")


# -------------------------------------------------------------------------------- encryption

OWN_KEY, THEIR_KEY = bytes([1]) * 32, bytes([2]) * 32
KEYED = {
    HERE: replace(NODES[HERE], wireguard_key=encode_key(OWN_KEY)),
    THERE: replace(NODES[THERE], wireguard_key=encode_key(THEIR_KEY), name="n3"),
}
REMOTE_TASK = Endpoint(
    task_id=TaskId("t12"),
    node_id=THERE,
    address="127.32.16.12",
    attachments=(
        Attachment(network_id=SECRET.network_id, address="10.0.9.12"),
        Attachment(network_id=APP, address="10.0.1.12"),
    ),
)


def encrypted_plan(
    nodes: Mapping[NodeId, NodeEntry] = KEYED, *, here: NetworkId = SECRET.network_id
) -> KernelPlan:
    vault = replace(WEB, service_id=ServiceId("vault"), name="vault", ports=(), vips=())
    vault = replace(vault, endpoints=(REMOTE_TASK,))
    networks = {**NETWORKS, SECRET.network_id: SECRET}
    services = {vault.service_id: vault}
    snapshot = ClusterSnapshot(7, services, nodes, networks, frozenset((here, APP)))
    return Planner(HERE, key=OWN_KEY).plan(snapshot)


def test_encrypted_network_is_reached_through_the_tunnel() -> None:
    result = encrypted_plan()
    assert result.problems == ()
    assert result.networks[2] == SECRET
    # Its peers use tunnel addresses, while other networks keep using node addresses.
    assert result.peers["secret"] == (Peer("10.0.9.12", "10.255.0.3"),)
    assert result.peers["app"] == (Peer("10.0.1.12", "192.0.2.3"),)
    peer = TunnelPeer("10.255.0.3", "192.0.2.3")
    assert result.tunnel == Tunnel("10.255.0.2", 16, {THEIR_KEY: peer})


def test_tunnel_exists_only_with_an_encrypted_network() -> None:
    assert encrypted_plan(here=APP).tunnel is None
    no_address = {**KEYED, HERE: replace(KEYED[HERE], ingress_address="")}
    assert encrypted_plan(no_address).tunnel is None


@pytest.mark.parametrize("missing_field", ["wireguard_key", "ingress_address"])
def test_node_without_key_is_never_reached_in_plaintext(missing_field: str) -> None:
    result = encrypted_plan({**KEYED, THERE: replace(KEYED[THERE], **{missing_field: ""})})
    assert result.peers["secret"] == ()
    assert result.peers["app"] == (Peer("10.0.1.12", "192.0.2.3"),)
    assert result.tunnel == Tunnel("10.255.0.2", 16, {})
    assert tuple(map(str, result.problems)) == (
        "vault: tasks on node n3 are unreachable: network secret is encrypted, but that node has "
        "no WireGuard key",
    )


@pytest.mark.parametrize(
    "changes",
    [
        {"address": "n3.example"},
        {"address": "fd00::3"},
        {"address": "192.0.2.3:1\nallowed_ip=0.0.0.0/0\nendpoint=192.0.2.3"},
    ],
)
def test_node_with_invalid_address_is_omitted_and_reported(changes: dict[str, str]) -> None:
    result = encrypted_plan({**KEYED, THERE: replace(KEYED[THERE], **changes)})
    assert result.tunnel == Tunnel("10.255.0.2", 16, {})
    (problem,) = (text for text in map(str, result.problems) if "not an IPv4 address" in text)
    assert problem.startswith("encrypted networks: node n3 is unreachable: ")
    assert "\n" not in problem


@pytest.mark.parametrize(
    ("local_key", "remote_key", "problem"),
    [
        (None, THEIR_KEY, "managers do not have this node's WireGuard key"),
        (THEIR_KEY, None, "managers do not have this node's WireGuard key"),
        (
            OWN_KEY,
            OWN_KEY,
            "node n3 is unreachable because it has the same WireGuard key as this node",
        ),
        (OWN_KEY, b"short", "node n3 has an invalid WireGuard key"),
    ],
)
def test_invalid_keys_are_reported(
    local_key: bytes | None, remote_key: bytes | None, problem: str
) -> None:
    keys = {HERE: local_key, THERE: remote_key}
    nodes = {
        node_id: replace(KEYED[node_id], wireguard_key="" if key is None else encode_key(key))
        for node_id, key in keys.items()
    }
    assert any(problem in text for text in map(str, encrypted_plan(nodes).problems))


def test_two_nodes_with_the_same_key_are_reported() -> None:
    twin = replace(KEYED[THERE], node_id=NodeId("twin"), name="n4", ingress_address="10.255.0.4")
    result = encrypted_plan({**KEYED, twin.node_id: twin})
    assert any(
        "node n4 is unreachable because it has the same WireGuard key as n3" in text
        for text in map(str, result.problems)
    )
    assert result.tunnel is not None
    assert set(result.tunnel.peers) == {THEIR_KEY}
