"""Tests for a node's service listeners and their candidates in a relay worker."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId, replace
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.domain.rows.objects import Vip
from skep.domain.spec.service import ExposedPort, Port, PortMode
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.core.listeners import ListenerTable
from skep.netproxy.relay.core.protocol import Candidate, Key, Listener
from skep.netproxy.relay.core.tables import Tables

HOST = "127.0.0.1"
HOST_PORT = Port(target=8080, published=80, mode=PortMode.HOST)
Built = tuple[tuple[Listener, ...], tuple[str, ...]]


class Node:
    """A node that builds its listeners from successive sets of services."""

    def __init__(self, name: str = "here") -> None:
        self._table = ListenerTable(NodeId(name), HOST, lambda vip: f"127.33.0.{vip.index}")

    def build(self, *services: ServiceEndpoints) -> Built:
        by_id = {service.service_id: service for service in services}
        listeners, errors = self._table.build(ClusterSnapshot(1, by_id))
        self._table.check_invariants()
        return listeners, tuple(map(str, errors))


def web(name: str = "web", published: int | None = 80, **placement: str) -> ServiceEndpoints:
    """Return a service. Keyword arguments map its task IDs to their nodes."""
    return ServiceEndpoints(
        service_id=ServiceId(name),
        name=name,
        ports=(Port(target=8080, published=published),),
        endpoints=tuple(
            Endpoint(task_id=TaskId(t), node_id=NodeId(n), address="127.0.16.1")
            for t, n in placement.items()
        ),
    )


def listener(name: str = "web", port: int = 80, host: str = HOST, **placement: str) -> Listener:
    """Return the listener that node "here" should have for such a service."""
    return Listener(
        host=host,
        port=port,
        service_id=ServiceId(name),
        service_name=name,
        target=8080,
        candidates=tuple(Candidate(task_id=TaskId(t), address="127.0.16.1") for t in placement),
    )


def test_tasks_of_all_nodes_are_reached_at_their_addresses() -> None:
    built = Node().build(web(t1="here", t2="there"))
    assert built == ((listener(t1="here", t2="there"),), ())


def test_task_without_valid_address_is_reported_and_not_a_candidate() -> None:
    service = web(t1="there", t2="there")
    lost, reached = service.endpoints
    built, [problem] = Node().build(
        replace(service, endpoints=(replace(lost, address="somewhere"), reached))
    )
    assert built == (listener(t2="there"),)
    assert problem.startswith("web: task t1 is unreachable")


def test_port_without_a_number_has_no_listener_and_conflict_is_reported() -> None:
    services = (web("b", t1="here"), web("a", t2="here"), web("c", published=None))
    assert Node().build(*services) == (
        (listener("a", t2="here"),),
        ("b: port 80: already in use by service a",),
    )


def test_virtual_address_has_the_published_and_the_exposed_ports() -> None:
    vip = Vip(network_id=NetworkId("n"), index=7, address="10.0.0.7")
    service = replace(web(t1="there"), vips=(vip,), exposed=(ExposedPort(target=9000),))
    listeners, problems = Node().build(service)
    addresses = [entry.key.address for entry in listeners]
    assert (addresses, problems) == ([(HOST, 80), ("127.33.0.7", 8080), ("127.33.0.7", 9000)], ())
    assert {entry.candidates for entry in listeners} == {listener(t1="there").candidates}


def test_host_port_routes_only_to_tasks_on_its_node() -> None:
    service = replace(web(t1="here", t2="there", t3="here"), ports=(HOST_PORT,))
    assert Node().build(service) == ((listener(t1="here", t3="here"),), ())


def test_host_port_is_closed_without_a_task_on_its_node() -> None:
    assert Node().build(replace(web(t1="nowhere", t2="there"), ports=(HOST_PORT,))) == ((), ())


def test_host_port_without_a_number_is_closed() -> None:
    service = replace(web(t1="here"), ports=(replace(HOST_PORT, published=None),))
    assert Node().build(service) == ((), ())


def test_unreachable_task_opens_no_host_port() -> None:
    [endpoint] = web(t1="here").endpoints
    endpoints = (replace(endpoint, address="somewhere"),)
    listeners, [problem] = Node().build(replace(web(), ports=(HOST_PORT,), endpoints=endpoints))
    assert listeners == ()
    assert problem.startswith("web: task t1 is unreachable")


def test_ingress_port_alongside_a_host_port_routes_to_all_nodes() -> None:
    ports = (HOST_PORT, Port(target=8080, published=81))
    service = replace(web(t1="here", t2="there"), ports=ports)
    both = listener(t1="here"), listener(port=81, t1="here", t2="there")
    assert Node().build(service) == (both, ())
    alone = replace(service, endpoints=service.endpoints[1:])
    assert Node().build(alone) == ((listener(port=81, t2="there"),), ())


def test_services_on_different_nodes_may_share_a_host_port() -> None:
    services = (
        replace(web("a", t1="here"), ports=(HOST_PORT,)),
        replace(web("b", t2="there"), ports=(HOST_PORT,)),
    )
    assert Node().build(*services) == ((listener("a", t1="here"),), ())
    assert [entry.service_name for entry in Node("there").build(*services)[0]] == ["b"]


def test_host_port_conflict_is_reported_until_one_service_leaves() -> None:
    node = Node()
    outgoing = replace(web("a", ta="here"), ports=(HOST_PORT,))
    incoming = replace(web("b", tb="here"), ports=(HOST_PORT,))
    assert node.build(outgoing, incoming)[1] == ("b: port 80: already in use by service a",)
    assert node.build(replace(outgoing, endpoints=()), incoming) == (
        (listener("b", tb="here"),),
        (),
    )


def test_service_keeps_its_port_when_another_requests_it() -> None:
    node = Node()
    holder = replace(web("b", tb="here"), ports=(HOST_PORT,))
    incoming = replace(web("a", ta="here"), ports=(HOST_PORT,))
    node.build(holder)
    for _ in range(2):
        both = node.build(holder, incoming)
        assert both == ((listener("b", tb="here"),), ("a: port 80: already in use by service b",))
    assert node.build(incoming) == ((listener("a", ta="here"),), ())


# For each service: its ports, whether they are in host mode, and the nodes of its tasks.
STEPS = st.lists(
    st.dictionaries(
        st.sampled_from("abc"),
        st.tuples(
            st.sets(st.integers(80, 82), max_size=2),
            st.booleans(),
            st.dictionaries(st.sampled_from(["t1", "t2"]), st.sampled_from(["here", "there"])),
        ),
    ),
    max_size=8,
)


@pytest.mark.slow
@given(STEPS)
def test_incrementally_built_listeners_equal_those_of_a_new_table(
    steps: list[dict[str, tuple[set[int], bool, dict[str, str]]]],
) -> None:
    node = Node()
    previous: dict[ServiceId, ServiceEndpoints] = {}
    for step in steps:
        services = {}
        for name, (ports, is_host, tasks) in step.items():
            mode = PortMode.HOST if is_host else PortMode.INGRESS
            service = replace(
                web(name, None, **tasks),
                ports=tuple(Port(target=8080, published=p, mode=mode) for p in sorted(ports)),
            )
            old = previous.get(service.service_id)
            services[service.service_id] = old if old is not None and old == service else service
        previous = services
        listeners, problems = node.build(*services.values())
        fresh_listeners, fresh_problems = Node().build(*services.values())
        assert [entry.key for entry in listeners] == [entry.key for entry in fresh_listeners]
        assert len(problems) == len(fresh_problems)
        if not any("already in use" in entry for entry in problems):
            # In a conflict, the winner also depends on which service had the port before.
            assert (listeners, problems) == (fresh_listeners, fresh_problems)


def test_unchanged_listeners_keep_their_identity() -> None:
    node = Node()
    unchanged = web("a", 80, t1="there")
    first, _ = node.build(unchanged, web("b", 81, t2="here"))
    last, _ = node.build(unchanged, web("b", 81))
    assert last[0] is first[0]
    assert last[1].candidates == ()


# ---------------------------------------------------------------------------- the worker's tables


def updated(tables: Tables, *changed: Listener, removed: tuple[Key, ...] = ()) -> Tables:
    tables.update(changed, removed)
    tables.check_invariants()
    return tables


def test_balancer_is_kept_with_its_service_and_emptied_when_removed() -> None:
    key = Key("127.0.0.1", 80)
    tables = updated(Tables(), listener(t1="here", t2="there"))
    before = tables.at(key)
    assert before is not None
    updated(tables, listener(t2="there"))
    after = tables.at(key)
    assert after is not None
    assert after.balancer is before.balancer
    assert after.balancer.candidates == before.listener.candidates[1:]
    updated(tables, listener("other", t3="here"))
    assert before.balancer.candidates == ()
    updated(tables, removed=(key,))
    assert tables.at(key) is None
    assert tables.service_names() == frozenset()


def test_virtual_address_has_the_ports_of_the_ingress_router() -> None:
    vip = Vip(network_id=NetworkId("ingress"), index=7, address="10.255.0.7")
    service = replace(web(t1="there"), ports=(), vips=(vip,), routed=(8080,))
    expected = listener(t1="there", host="127.33.0.7", port=8080)
    assert Node().build(service) == ((expected,), ())


def test_task_of_unknown_health_keeps_only_its_host_mode_port() -> None:
    service = web(t1="here", t2="there")
    unknown, healthy = replace(service.endpoints[0], is_health_unknown=True), service.endpoints[1]
    service = replace(service, endpoints=(unknown, healthy))
    for variant, expected in (
        (service, "t2"),
        (replace(service, ports=(HOST_PORT,)), "t1"),
        (replace(service, endpoints=(unknown,)), "t1"),
    ):
        (built,), _ = Node().build(variant)
        assert [candidate.task_id for candidate in built.candidates] == [expected]
