"""Tests for published ports with a busy client, whose connections BPF load-balances."""

from __future__ import annotations

import contextlib
import socket

import pytest

from skep.netproxy.kernel.ingress.adapters import fastpath
from skep.netproxy.kernel.ingress.adapters.ingress import Ingress
from skep.netproxy.kernel.ingress.core import notrack
from skep.netproxy.kernel.ingress.core.table import IngressPort, table_of
from skep.netproxy.kernel.nft.adapters import conntrack
from skep.netproxy.kernel.vips.adapters.nft_vips import unsupported_reason
from tests.support.netns import needs_namespaces, run_in, unavailable_reason
from tests.unit.netproxy.kernel.ingress_cluster import PORT, Cluster
from tests.unit.netproxy.kernel.ingress_echo import (
    ECHO_PORT,
    LARGE,
    NO_RESPONSE_TIMEOUT_S,
    connect,
    echoes,
)
from tests.unit.netproxy.kernel.ingress_lab import (
    CLIENT,
    INTERFACE,
    count_responses,
    eventually,
    fetch_response,
)

SKIP_REASON = unavailable_reason() or unsupported_reason() or ""
pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(bool(SKIP_REASON), reason=SKIP_REASON),
    pytest.mark.parametrize("cluster", ["shortcut"], indirect=True),
]

MANY = 4 * notrack.BUSY_THRESHOLD
FORWARD = "table ip filter {{ chain FORWARD {{ type filter hook forward priority 0; {}; }}; }}"


def count_bpf_balanced(cluster: Cluster, node: str = "n1") -> int:
    """Return the number of connections for which BPF has chosen the task."""
    return run_in(cluster.lab.path(node), fastpath.traffic, INTERFACE, [PORT])[PORT].connections


def count_untracked(cluster: Cluster) -> int:
    with contextlib.ExitStack() as stack:
        maps = run_in(cluster.lab.path("n1"), fastpath.maps_at, INTERFACE, stack)
        assert maps is not None
        return len([*maps.by_name["skep_untracked"].items()])


def is_tracked(cluster: Cluster, connection: socket.socket) -> bool:
    flows = run_in(cluster.lab.path("n1"), conntrack.translated_flows, [cluster.lab.addresses["a"]])
    return connection.getsockname()[1] in {flow.client.port for flow in flows}


def open_untracked(cluster: Cluster) -> socket.socket:
    """Open connections until BPF balances one, and return that connection."""
    untracked: list[socket.socket] = []

    def try_open() -> bool:
        cluster.ingresses["n1"].scan()
        for _ in range(notrack.BUSY_THRESHOLD):
            connect(cluster).close()
        before, connection = count_bpf_balanced(cluster), connect(cluster)
        if count_bpf_balanced(cluster) > before and not is_tracked(cluster, connection):
            untracked.append(connection)
        else:
            connection.close()
        return bool(untracked)

    eventually(try_open)
    return untracked[0]


def connect_until_bpf_balances(cluster: Cluster) -> set[str]:
    """Connect until BPF has balanced many connections, and return the distinct responses."""
    before, responses = count_bpf_balanced(cluster), set[str]()

    def has_enough() -> bool:
        cluster.ingresses["n1"].scan()
        responses.update(count_responses(cluster.client, cluster.address("n1"), PORT, MANY))
        return count_bpf_balanced(cluster) >= before + MANY

    eventually(has_enough)
    return responses


def test_tasks_see_client_address_and_get_no_connections_after_removal(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.add_task("b", "n3")
    client_ip = cluster.address(CLIENT)
    for tasks in (("a", "b"), ("b",), ("a",)):
        cluster.apply(cluster.port(*tasks))
        assert connect_until_bpf_balances(cluster) == {f"{task} {client_ip}" for task in tasks}
    (counted,), _ = cluster.ingresses["n1"].counters()
    assert counted.connections % MANY == 0, "each was counted once"
    assert counted.connections > count_bpf_balanced(cluster)
    cluster.apply(cluster.port())
    assert "Refused" in run_in(cluster.client, fetch_response, cluster.address("n1"), PORT)


@pytest.mark.parametrize("use_notrack", [False, True])
def test_new_process_balances_only_across_its_own_tasks(
    cluster: Cluster, use_notrack: bool
) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    connect_until_bpf_balances(cluster)
    # Simulate a crash, which leaves the permit in place.
    restarted = Ingress(
        "n1", cluster.lab.node("n1"), INTERFACE, use_fastpath=True, use_notrack=use_notrack
    )
    assert restarted.apply(cluster.desired_state("n1", cluster.port())) == ()
    assert "Refused" in run_in(cluster.client, fetch_response, cluster.address("n1"), PORT)


def test_short_connection_leaves_no_state(echo: Cluster) -> None:
    with open_untracked(echo) as connection:
        assert echoes(connection, bytes(LARGE))
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(1) == b""
        eventually(lambda: count_untracked(echo) == 0)
        assert not is_tracked(echo, connection)


def test_long_lived_connection_is_handed_to_conntrack_and_adapts_to_lower_mtu(
    echo: Cluster,
) -> None:
    path, client_prefix = echo.lab.path("n1"), f"{echo.address(CLIENT)}/32"
    with open_untracked(echo) as idle:

        def is_handed_over() -> bool:
            echo.ingresses["n1"].scan()
            return count_untracked(echo) == 0

        eventually(is_handed_over)
        assert is_tracked(echo, idle)
        echo.lab.lab.command(path, "ip", "route", "add", client_prefix, "dev", "eth0", "mtu", "600")
        try:
            assert echoes(idle, bytes(LARGE))
        finally:
            echo.lab.lab.command(path, "ip", "route", "del", client_prefix)


def test_rules_take_over_after_many_handovers(
    echo: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_untracked(echo):
        monkeypatch.setattr(notrack, "HANDOVERS_LIMIT", 0)

        def is_handed_over() -> bool:
            echo.ingresses["n1"].scan()
            return count_untracked(echo) == 0

        eventually(is_handed_over)
    before = count_bpf_balanced(echo)
    for _ in range(MANY):
        connect(echo).close()
    assert count_bpf_balanced(echo) == before


def test_half_closed_handover_frees_its_port_for_other_tasks(echo: Cluster) -> None:
    other_address = echo.add_task("b", "n3")
    hold = "table ip hold { chain o { type filter hook output priority 0; tcp flags fin drop; }; }"
    with open_untracked(echo) as connection:
        source_port = connection.getsockname()[1]
        echo.lab.lab.command(echo.lab.path("a"), "nft", hold)
        connection.shutdown(socket.SHUT_WR)
        echo.ingresses["n1"].close()
        assert is_tracked(echo, connection)
        echo.lab.lab.command(echo.lab.path("a"), "nft", "delete table ip hold")
        assert connection.recv(1) == b""
    echo.apply(IngressPort("tcp", PORT, 80, (other_address,)))
    with connect(echo, "n1", source_port) as new_connection:
        new_connection.send(b"?")
        assert new_connection.recv(1) == b"b"


def test_untracked_connection_survives_switch_to_nftables(echo: Cluster) -> None:
    port = IngressPort("tcp", PORT, ECHO_PORT, (echo.lab.addresses["a"],))
    with open_untracked(echo) as connection:
        restarted = Ingress("n1", echo.lab.node("n1"), INTERFACE)
        assert restarted.apply(echo.desired_state("n1", port)) == ()
        assert run_in(echo.lab.path("n1"), fastpath.interfaces) == ()
        assert is_tracked(echo, connection)
        assert echoes(connection, bytes(LARGE))


@pytest.mark.parametrize("is_killed", [False, True])
def test_connections_survive_upgrade_to_tracked_default(echo: Cluster, is_killed: bool) -> None:
    port = IngressPort("tcp", PORT, ECHO_PORT, (echo.lab.addresses["a"],))
    with connect(echo) as tracked, open_untracked(echo) as untracked:
        if not is_killed:
            echo.ingresses["n1"].close()
        upgraded = Ingress("n1", echo.lab.node("n1"), INTERFACE, use_fastpath=True)
        assert upgraded.apply(echo.desired_state("n1", port)) == ()
        for connection in (tracked, untracked):
            assert is_tracked(echo, connection)
            assert echoes(connection, bytes(LARGE))
        before = count_bpf_balanced(echo)
        upgraded.scan()
        for _ in range(MANY):
            connect(echo).close()
        assert count_bpf_balanced(echo) == before
        upgraded.close()


def test_untracked_connection_is_handed_over_when_netproxy_stops(echo: Cluster) -> None:
    with open_untracked(echo) as connection:
        echo.ingresses["n1"].close()
        assert is_tracked(echo, connection)
        assert echoes(connection)


def test_same_source_port_works_through_another_node_concurrently(echo: Cluster) -> None:
    with open_untracked(echo) as first, connect(echo, "n3", first.getsockname()[1]) as second:
        for step in range(3):
            assert echoes(first, f"one {step}".encode())
            assert echoes(second, f"other {step}".encode())


def test_rule_on_state_and_original_port_blocks_a_busy_client(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    connect_until_bpf_balances(cluster)
    rule = f"meta l4proto tcp ct state new ct original proto-dst {PORT} drop"
    cluster.lab.lab.command(cluster.lab.path("n1"), "nft", FORWARD.format(rule))

    def is_blocked() -> bool:
        cluster.ingresses["n1"].scan()
        response = run_in(
            cluster.client, fetch_response, cluster.address("n1"), PORT, NO_RESPONSE_TIMEOUT_S
        )
        return "timed out" in response

    eventually(is_blocked)
    assert is_blocked()
    assert cluster.ingresses["n1"].tracking_reason == ""


def test_only_connections_marked_as_new_make_a_client_busy(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    unmark = f"flush chain ip {table_of('n1')} masquerading"
    cluster.lab.lab.command(cluster.lab.path("n1"), "nft", unmark)
    cluster.ingresses["n1"].scan()
    responses = count_responses(cluster.client, cluster.address("n1"), PORT, MANY)
    assert responses == {f"a {cluster.address(CLIENT)}": MANY}
    assert count_bpf_balanced(cluster) == 0


def test_rate_limit_rule_sees_every_connection(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    connect_until_bpf_balances(cluster)
    node_ingress, path = cluster.ingresses["n1"], cluster.lab.path("n1")
    rule = "ct state new limit rate over 100000/second drop"
    cluster.lab.lab.command(path, "nft", FORWARD.format(rule))
    node_ingress.scan()
    assert node_ingress.tracking_reason == "table ip filter, chain FORWARD uses limit"
    before = count_bpf_balanced(cluster)
    count_responses(cluster.client, cluster.address("n1"), PORT, MANY)
    assert count_bpf_balanced(cluster) == before
    cluster.lab.lab.command(path, "nft", "delete table ip filter")
    connect_until_bpf_balances(cluster)
    assert node_ingress.tracking_reason == ""
