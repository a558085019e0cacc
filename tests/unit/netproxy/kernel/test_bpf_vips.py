"""Tests for BPF VIPs with real namespaces, sockets and servers."""

from __future__ import annotations

import collections
import contextlib
import errno
import os
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from skep.errors import Rejected, Retryable
from skep.netproxy.core.stats import VipStats
from skep.netproxy.kernel.bpf.adapters import bpf
from skep.netproxy.kernel.bpf.adapters import cgroup as cgroups
from skep.netproxy.kernel.vips.adapters import bpf_vips
from skep.netproxy.kernel.vips.adapters.bpf_vips import BpfVips, unsupported_reason
from skep.netproxy.kernel.vips.core import programs
from skep.netproxy.kernel.vips.core.maps import parse_key, read_slot_range
from skep.netproxy.kernel.vips.core.programs import ATTACH_TYPES
from skep.netproxy.kernel.vips.core.slots import GRACE_PERIOD_NS
from tests.support.effort import measured
from tests.unit.netproxy.kernel.bpfnode import BpfNode, node_name
from tests.unit.netproxy.kernel.lab import CLIENT, DEADLINE_S, ELSEWHERE, PORT, SERVERS, Network

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(
        unsupported_reason() is not None,
        reason=f"BPF VIPs are not supported: {unsupported_reason()}",
    ),
]

VIP, EMPTY = "10.0.1.2", "10.0.1.3"
SUBNET = "10.0.1.0/24"
REFUSED = "ConnectionRefusedError"
INET6 = int(socket.AF_INET6)


@pytest.fixture(scope="module")
def vips() -> Iterator[BpfNode]:
    vips = BpfNode(node_name())
    try:
        yield vips
    finally:
        vips.clean()


@pytest.fixture(scope="module")
def shared_network(vips: BpfNode) -> Iterator[Network]:
    network = Network(vips.cgroup)
    yield network
    network.close()


@pytest.fixture
def network(vips: BpfNode, shared_network: Network) -> Network:
    """Return network 7, which has one VIP with three backends and one VIP with none."""
    vips.apply({}, {})
    vips.apply({(7, VIP): SERVERS, (7, EMPTY): ()}, {shared_network.cookie: ((7, SUBNET),)})
    return shared_network


@pytest.fixture
def make_node() -> Iterator[Callable[[str], BpfNode]]:
    """Return a factory for netproxies on a test node, and clean them up afterward."""
    nodes: list[BpfNode] = []

    def make(node: str) -> BpfNode:
        nodes.append(BpfNode(node))
        return nodes[-1]

    yield make
    for vips in nodes:
        vips.clean()


@contextlib.contextmanager
def kernel_map(vips: BpfNode, name: str) -> Iterator[bpf.Map]:
    """Open a map through the program that uses all of them."""
    cgroup = os.open(vips.cgroup, os.O_RDONLY)
    (program_id,) = bpf.attached(cgroup, ATTACH_TYPES[programs.Kind.SENDMSG4])
    os.close(cgroup)
    program = bpf.program_by_id(program_id)
    tables = dict(bpf.map_by_id(map_id) for map_id in bpf.program_info(program).map_ids)
    os.close(program)
    yield tables[name]
    for table in tables.values():
        table.close()


def count_by_server(results: list[list[str]]) -> dict[str, int]:
    return dict(collections.Counter(responder for responder, _ in results))


# ------------------------------------------------------------------------------------- TCP


def test_round_robin_is_exact_and_getpeername_returns_vip(vips: BpfNode, network: Network) -> None:
    results = network.client.call("connect", VIP, PORT, 30)
    assert [responder for responder, _ in results] == list(SERVERS) * 10
    assert {peer for _, peer in results} == {VIP}
    assert vips.counters()[7, VIP] == VipStats(connections=30, refused=0, flows=0)


def test_round_robin_continues_across_updates(vips: BpfNode, network: Network) -> None:
    assert count_by_server(network.client.call("connect", VIP, PORT)) == {SERVERS[0]: 1}
    vips.set_service(7, VIP, SERVERS)
    vips.set_service(7, VIP, SERVERS[:2])
    assert count_by_server(network.client.call("connect", VIP, PORT)) == {SERVERS[1]: 1}


def test_vips_work_with_ipv4_mapped_addresses(network: Network) -> None:
    results = network.client.call("connect", f"::ffff:{VIP}", PORT, 6, INET6)
    assert [responder for responder, _ in results] == list(SERVERS) * 2
    assert {peer for _, peer in results} == {f"::ffff:{VIP}"}
    assert network.client.call("connect", f"::ffff:{EMPTY}", PORT, 1, INET6) == [REFUSED]


def test_service_without_backends_refuses_immediately(vips: BpfNode, network: Network) -> None:
    assert network.client.call("connect", EMPTY, PORT, 10) == [REFUSED] * 10
    assert vips.counters()[7, EMPTY] == VipStats(connections=0, refused=10, flows=0)


def test_destination_port_is_preserved(network: Network) -> None:
    # Nothing listens on this port, so the backend refuses the connection, not the VIP.
    assert network.client.call("connect", VIP, PORT + 1) == [REFUSED]
    network.servers.call("serve", SERVERS, PORT + 2)
    assert count_by_server(network.client.call("connect", VIP, PORT + 2, 3)) == dict.fromkeys(
        SERVERS, 1
    )


def test_other_addresses_are_not_translated(vips: BpfNode, network: Network) -> None:
    for address in (*SERVERS, ELSEWHERE):
        assert network.client.call("connect", address, PORT) == [[address, address]]
        assert network.client.call("udp", address, address, PORT) == [address, address]
    assert vips.counters()[7, VIP] == VipStats(0, 0, 0)


def test_processes_outside_the_cgroup_are_unaffected(network: Network) -> None:
    outside = network.start(None)
    assert network.client.call("probe", EMPTY, PORT) == REFUSED
    # Outside the cgroup the address does not exist, so the connect stays in progress.
    assert outside.call("probe", EMPTY, PORT) == "BlockingIOError"


def test_task_reaches_itself_through_its_vip(vips: BpfNode, network: Network) -> None:
    network.client.call("serve", [CLIENT], PORT)
    vips.set_service(7, VIP, (CLIENT,))
    assert network.client.call("connect", VIP, PORT, 2) == [[CLIENT, VIP]] * 2


def test_vips_apply_to_child_cgroups(vips: BpfNode, network: Network) -> None:
    child_cgroup = vips.cgroup / "task-1"
    child_cgroup.mkdir()
    task = network.start(child_cgroup)
    assert count_by_server(task.call("connect", VIP, PORT, 3)) == dict.fromkeys(SERVERS, 1)


# --------------------------------------------------------------------------------- networks


def test_networks_with_same_subnet_and_vip_are_isolated(vips: BpfNode, network: Network) -> None:
    other = Network(vips.cgroup)
    try:
        vips.set_scope(other.cookie, ((8, SUBNET),))
        vips.set_service(8, VIP, SERVERS[:1])
        vips.set_service(8, EMPTY, SERVERS[1:2])
        assert count_by_server(other.client.call("connect", VIP, PORT, 3)) == {SERVERS[0]: 3}
        assert count_by_server(other.client.call("connect", EMPTY, PORT, 3)) == {SERVERS[1]: 3}
        assert count_by_server(network.client.call("connect", VIP, PORT, 3)) == dict.fromkeys(
            SERVERS, 1
        )
        assert network.client.call("connect", EMPTY, PORT) == [REFUSED]
        vips.drop_service(8, VIP)
        assert count_by_server(network.client.call("connect", VIP, PORT, 3)) == dict.fromkeys(
            SERVERS, 1
        )
        assert vips.counters().keys() == {(7, VIP), (7, EMPTY), (8, EMPTY)}
    finally:
        other.close()


def test_namespace_with_maximum_number_of_networks(vips: BpfNode, network: Network) -> None:
    other_networks = tuple((100 + n, f"10.50.{n}.0/24") for n in range(63))
    vips.set_scope(network.cookie, (*other_networks, (7, SUBNET)))
    assert count_by_server(network.client.call("connect", VIP, PORT, 3)) == dict.fromkeys(
        SERVERS, 1
    )
    assert network.client.call("connect", ELSEWHERE, PORT) == [[ELSEWHERE, ELSEWHERE]]
    (problem,) = vips.set_scope(network.cookie, (*other_networks, (7, SUBNET), (8, "10.51.0.0/24")))
    assert "at most 64" in problem


def test_namespace_without_scope_has_no_vips(vips: BpfNode, network: Network) -> None:
    vips.drop_scope(network.cookie)
    vips.drop_scope(network.cookie)
    assert network.client.call("probe", EMPTY, PORT) == "BlockingIOError"


# ---------------------------------------------------------------------------------- updates


def test_updates_under_load_take_effect_immediately_and_drop_nothing(
    vips: BpfNode, network: Network
) -> None:
    times = 2000
    network.client.start_call("loop", VIP, PORT, times)
    # (call time, return time, backends from then on)
    updates: list[tuple[int, int, frozenset[str]]] = [(0, 0, frozenset(SERVERS))]
    while (done := vips.counters()[7, VIP].connections) < times:
        removed = SERVERS[len(updates) % 3]
        remaining = tuple(server for server in SERVERS if server != removed)
        called = time.monotonic_ns()
        vips.set_service(7, VIP, remaining)
        updates.append((called, time.monotonic_ns(), frozenset(remaining)))
        deadline = time.monotonic() + DEADLINE_S
        while vips.counters()[7, VIP].connections < min(done + 20, times):
            assert time.monotonic() < deadline, "the load has stopped"
    results = network.client.wait_for_result()
    assert len(results) == times, results[-1]
    assert len(updates) > 5
    ends = [returned for _, returned, _ in updates[1:]] + [2**63]
    for started_at_ns, finished_at_ns, responder in results:
        allowed = frozenset[str]().union(
            *(
                backends
                for (called, _, backends), end in zip(updates, ends, strict=True)
                if called <= finished_at_ns and end > started_at_ns
            )
        )
        assert responder in allowed, (started_at_ns, finished_at_ns, responder)
    assert vips.counters()[7, VIP] == VipStats(times, 0, 0)


def test_open_connections_survive_backend_removal(vips: BpfNode, network: Network) -> None:
    task = network.start(vips.cgroup)
    assert {task.call("keep", VIP, PORT) for _ in range(3)} == set(SERVERS)
    vips.set_service(7, VIP, SERVERS[:1])
    assert task.call("talk") == ["ok"] * 3
    vips.drop_service(7, VIP)
    assert task.call("talk") == ["ok"] * 3


def test_apply_changes_only_what_differs(vips: BpfNode, network: Network) -> None:
    scopes = {network.cookie: ((7, SUBNET),)}
    services = {(7, VIP): SERVERS, (7, EMPTY): ()}

    def read_services() -> dict[bytes, bytes]:
        with kernel_map(vips, "skep_services") as table:
            return dict(table.items())

    before = read_services()
    vips.mode.forget()
    assert vips.apply(services, scopes) == ()
    assert read_services() == before
    assert vips.apply({(7, VIP): SERVERS[:2], (7, EMPTY): ()}, scopes) == ()
    assert before.items() - read_services().items() == {
        (parse_key(7, VIP), before[parse_key(7, VIP)])
    }
    assert vips.apply({(7, VIP): SERVERS[:2]}, {}) == ()
    assert (vips.mode.backends(), vips.mode.scopes()) == ({(7, VIP): SERVERS[:2]}, {})
    (problem,) = vips.apply({(7, EMPTY): (), (7, VIP): ("web",)}, {})
    assert "'web' is not an IPv4 address" in problem
    assert vips.mode.backends() == {(7, VIP): SERVERS[:2]}


# -------------------------------------------------------------------------------------- UDP


@pytest.mark.parametrize(("prefix", "family"), [("", 2), ("::ffff:", INET6)])
def test_udp_sticks_to_one_backend_and_responses_come_from_the_vip(
    vips: BpfNode, network: Network, prefix: str, family: int
) -> None:
    task, destination = network.start(vips.cgroup), prefix + VIP
    first_servers = set()
    for name in ("a", "b", "c"):
        responder, source = task.call("udp", name, destination, PORT, False, family)
        assert source == destination
        first_servers.add(responder)
        for _ in range(3):
            assert task.call("udp", name, destination, PORT, False, family) == [
                responder,
                destination,
            ]
    assert first_servers == set(SERVERS)
    assert vips.counters()[7, VIP] == VipStats(connections=0, refused=0, flows=3)
    assert task.call("udp", "d", prefix + EMPTY, PORT, False, family) == REFUSED


@pytest.mark.parametrize(("prefix", "family"), [("", 2), ("::ffff:", INET6)])
def test_connected_udp_sticks_to_one_backend(
    vips: BpfNode, network: Network, prefix: str, family: int
) -> None:
    task, destination = network.start(vips.cgroup), prefix + VIP
    responder, source = task.call("udp", "a", destination, PORT, True, family)
    assert (responder in SERVERS, source) == (True, destination)
    assert [task.call("udp", "a", destination, PORT, True, family) for _ in range(3)] == [
        [responder, destination]
    ] * 3
    assert task.call("udp", "b", prefix + EMPTY, PORT, True, family) == REFUSED


def test_udp_moves_only_when_its_backend_is_removed(vips: BpfNode, network: Network) -> None:
    task = network.start(vips.cgroup)
    responder, _ = task.call("udp", "a", VIP, PORT)
    other_servers = tuple(server for server in SERVERS if server != responder)
    vips.set_service(7, VIP, (responder, other_servers[0]))
    assert task.call("udp", "a", VIP, PORT) == [responder, VIP]
    vips.set_service(7, VIP, other_servers)
    new_server, source = task.call("udp", "a", VIP, PORT)
    assert (new_server in other_servers, source) == (True, VIP)
    vips.set_service(7, VIP, SERVERS)
    assert task.call("udp", "a", VIP, PORT) == [new_server, VIP]
    vips.set_service(7, VIP, ())
    assert task.call("udp", "a", VIP, PORT) == REFUSED


def test_udp_keeps_its_vip_after_origin_entry_is_evicted(vips: BpfNode, network: Network) -> None:
    task = network.start(vips.cgroup)
    responder, _ = task.call("udp", "a", VIP, PORT)
    with kernel_map(vips, "skep_origins") as origins:
        origins.delete([key for key, _ in origins.items()])
    assert task.call("udp", "a", VIP, PORT) == [responder, VIP]


def test_udp_probe_does_not_advance_tcp_round_robin(vips: BpfNode, network: Network) -> None:
    task = network.start(vips.cgroup)
    vips.set_service(7, VIP, SERVERS[:2])
    reached = []
    for n in range(4):
        task.call("udp", f"probe-{n}", VIP, PORT, True)
        reached += task.call("connect", VIP, PORT)
    assert count_by_server(reached) == dict.fromkeys(SERVERS[:2], 2)


# ------------------------------------------------------------------------------- corruption


def test_slot_of_another_service_is_never_used_and_is_repaired(
    vips: BpfNode, network: Network
) -> None:
    with kernel_map(vips, "skep_backends") as backends:
        with kernel_map(vips, "skep_services") as services:
            (first, count), _ = read_slot_range(services.lookup(parse_key(7, VIP)) or b"")
        for slot in range(first, first + count):
            key = slot.to_bytes(4, "little")
            value = backends.lookup(key)
            assert value is not None
            backends.update([(key, value[:8] + parse_key(8, VIP))])
    assert network.client.call("connect", VIP, PORT) == [REFUSED]
    assert network.client.call("udp", "damaged", VIP, PORT) == REFUSED
    vips.mode.forget()
    vips.apply({(7, VIP): SERVERS, (7, EMPTY): ()}, {network.cookie: ((7, SUBNET),)})
    assert count_by_server(network.client.call("connect", VIP, PORT, 3)) == dict.fromkeys(
        SERVERS, 1
    )


# -------------------------------------------------------------------------------- lifecycle


def test_new_process_recovers_state_of_previous_one(
    make_node: Callable[[str], BpfNode],
) -> None:
    node = node_name()
    first = make_node(node)
    network = Network(first.cgroup)
    try:
        first.apply({(7, VIP): SERVERS}, {network.cookie: ((7, SUBNET),)})
        scopes = first.mode.scopes()
        first.close()
        # VIPs keep working while no netproxy is running.
        assert count_by_server(network.client.call("connect", VIP, PORT, 3)) == dict.fromkeys(
            SERVERS, 1
        )
        second = make_node(node)
        assert second.programs() == list(map(programs.name, programs.Kind))
        assert second.mode.scopes() == scopes
        assert second.mode.backends() == {(7, VIP): SERVERS}
        assert second.counters()[7, VIP] == VipStats(3, 0, 0)
        # The new process knows which slots are in use.
        second.set_service(7, EMPTY, SERVERS[:1])
        assert count_by_server(network.client.call("connect", VIP, PORT, 3)) == dict.fromkeys(
            SERVERS, 1
        )
        second.set_service(7, VIP, SERVERS[2:])
        assert count_by_server(network.client.call("connect", VIP, PORT, 3)) == {SERVERS[2]: 3}
    finally:
        network.close()


def test_missing_programs_are_reattached(make_node: Callable[[str], BpfNode]) -> None:
    node = node_name()
    vips = make_node(node)
    vips.set_service(7, VIP, SERVERS)
    cgroup = os.open(vips.cgroup, os.O_RDONLY)
    attach_type = ATTACH_TYPES[programs.Kind.CONNECT6]
    (program_id,) = bpf.attached(cgroup, attach_type)
    program = bpf.program_by_id(program_id)
    bpf.detach(cgroup, program, attach_type)
    bpf.detach(cgroup, program, attach_type)
    os.close(program)
    os.close(cgroup)
    later = make_node(node)
    assert later.programs() == list(map(programs.name, programs.Kind))
    assert (7, VIP) in later.mode.backends()


def test_programs_of_another_version_are_replaced_without_a_gap(
    make_node: Callable[[str], BpfNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    node = node_name()
    with monkeypatch.context() as older:
        older.setattr(programs, "program_format", lambda: "0000000")
        first = make_node(node)
    network = Network(first.cgroup)
    try:
        state = {(7, VIP): SERVERS}, {network.cookie: ((7, SUBNET),)}
        first.apply(*state)
        first.close()
        second = make_node(node)
        # The new maps are empty, so the old programs still handle the traffic.
        assert len(second.programs()) == 2 * len(programs.Kind)
        assert count_by_server(network.client.call("connect", VIP, PORT, 3)) == dict.fromkeys(
            SERVERS, 1
        )
        assert second.counters() == {}
        second.apply(*state)
        assert second.programs() == list(map(programs.name, programs.Kind))
        results = network.client.call("connect", VIP, PORT, 3)
        assert results == [[server, VIP] for server in SERVERS]
        assert second.counters()[7, VIP] == VipStats(3, 0, 0)
    finally:
        network.close()


def test_clean_removes_everything_but_running_tasks(make_node: Callable[[str], BpfNode]) -> None:
    node = node_name()
    vips = make_node(node)
    network = Network(Path(vips.mode.cgroup))
    try:
        vips.clean()
        cgroup = os.open(vips.cgroup, os.O_RDONLY)
        assert [bpf.attached(cgroup, t) for t in ATTACH_TYPES.values()] == [()] * 7
        os.close(cgroup)
        assert network.client.call("connect", SERVERS[0], PORT) == [[SERVERS[0], SERVERS[0]]]
    finally:
        network.close()
    vips.clean()
    assert not vips.cgroup.exists()
    vips.clean()


def test_slots_are_reused_after_cooldown_and_never_leak(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(bpf_vips, "SLOT_COUNT", 6)
    now = time.monotonic_ns()
    vips = BpfNode(node_name(), now_ns=lambda: now)
    try:
        for _ in range(20):
            vips.set_service(7, VIP, SERVERS)
            vips.set_service(7, VIP, ())
            now += GRACE_PERIOD_NS + 1000
        vips.set_service(7, VIP, SERVERS)
        vips.set_service(7, EMPTY, SERVERS[:2])
        with pytest.raises(AssertionError, match="cannot allocate 3 contiguous slots"):
            vips.set_service(7, EMPTY, SERVERS)
        assert vips.mode.backends()[7, EMPTY] == SERVERS[:2]
        vips.set_service(7, VIP, ())
        now += GRACE_PERIOD_NS + 1000
        vips.set_service(7, EMPTY, SERVERS)
    finally:
        vips.clean()


# ------------------------------------------------------------------------------ performance


def test_changing_one_of_a_thousand_services_is_cheap(
    make_node: Callable[[str], BpfNode],
) -> None:
    vips = make_node(node_name())
    services = {(9, f"10.9.{n // 250}.{n % 250 + 1}"): SERVERS for n in range(1000)}
    with measured() as loading:
        assert vips.apply(services, {}) == ()
    with measured() as changing:
        vips.set_service(9, "10.9.0.1", SERVERS[:1])
    assert changing.calls < loading.calls / 20


# -------------------------------------------------------------------------- unsupported


def test_missing_support_is_explained(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert unsupported_reason() is None
    for number, text in (
        (errno.EPERM, "not permitted"),
        (errno.ENOSYS, "does not support bpf"),
        (errno.EINVAL, "5.18 or later"),
        (errno.ENOMEM, "failed to load a probe program"),
    ):

        def refuse(*_: object, number: int = number) -> int:
            raise OSError(number, os.strerror(number))

        monkeypatch.setattr(bpf, "load_program", refuse)
        assert text in (unsupported_reason() or "")
    monkeypatch.setattr(cgroups, "ROOTS", (tmp_path,))
    assert "cgroup v2 is not mounted" in (unsupported_reason() or "")
    with pytest.raises(Rejected, match="cgroup v2 is not mounted"):
        BpfVips("n1")


def test_cgroup_that_rejects_programs_is_reported(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(cgroups, "root", lambda: tmp_path)
    with pytest.raises(Retryable, match=f"VIP programs on {tmp_path}/skep/n1: .* PROG_QUERY: Bad"):
        BpfVips("n1")


def test_node_name_must_be_a_valid_directory_name() -> None:
    for node in ("", "..", "a/b", "x" * 101):
        with pytest.raises(Rejected, match="invalid node name"):
            BpfVips(node)
