"""Published ports for a busy client, whose tasks BPF chooses."""

from __future__ import annotations

import contextlib
import socket

import pytest

from skep.netproxy.kernel.ingress.adapters import fastpath
from skep.netproxy.kernel.ingress.adapters.ingress import Ingress
from skep.netproxy.kernel.ingress.core import notrack
from skep.netproxy.kernel.ingress.core.table import IngressPort, table_of
from skep.netproxy.kernel.nft.adapters import conntrack
from skep.netproxy.kernel.vips.adapters.nft_vips import supported
from tests.support.netns import needs_namespaces, run_in, why_not
from tests.unit.netproxy.kernel.ingress_cluster import PORT, Cluster
from tests.unit.netproxy.kernel.ingress_echo import ECHO_PORT, LARGE, NO_ANSWER_S, connect, says
from tests.unit.netproxy.kernel.ingress_lab import CLIENT, INTERFACE, answer_of, ask, eventually

WHY_NOT = why_not() or supported() or ""
pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT),
    pytest.mark.parametrize("cluster", ["shortcut"], indirect=True),
]

MANY = 4 * notrack.BUSY_FROM
FORWARD = "table ip filter {{ chain FORWARD {{ type filter hook forward priority 0; {}; }}; }}"


def chosen(cluster: Cluster, node: str = "n1") -> int:
    """For how many connections BPF has chosen the task."""
    return run_in(cluster.lab.path(node), fastpath.traffic, INTERFACE, [PORT])[PORT].connections


def known_to_bpf(cluster: Cluster) -> int:
    with contextlib.ExitStack() as stack:
        maps = run_in(cluster.lab.path("n1"), fastpath.maps_at, INTERFACE, stack)
        assert maps is not None
        return len([*maps.by_name["skep_untracked"].items()])


def is_tracked(cluster: Cluster, connected: socket.socket) -> bool:
    flows = run_in(cluster.lab.path("n1"), conntrack.translated, [cluster.lab.addresses["a"]])
    return connected.getsockname()[1] in {flow.client.port for flow in flows}


def open_untracked(cluster: Cluster) -> socket.socket:
    """Open connections until BPF has chosen for one."""
    found: list[socket.socket] = []

    def has_one() -> bool:
        cluster.ingresses["n1"].look()
        for _ in range(notrack.BUSY_FROM):
            connect(cluster).close()
        before, connected = chosen(cluster), connect(cluster)
        if chosen(cluster) > before and not is_tracked(cluster, connected):
            found.append(connected)
        else:
            connected.close()
        return bool(found)

    eventually(has_one)
    return found[0]


def ask_many(cluster: Cluster) -> set[str]:
    """Who answers, until BPF has chosen for many of the connections."""
    before, answers = chosen(cluster), set[str]()

    def are_many() -> bool:
        cluster.ingresses["n1"].look()
        answers.update(ask(cluster.client, cluster.address("n1"), PORT, MANY))
        return chosen(cluster) >= before + MANY

    eventually(are_many)
    return answers


def test_tasks_see_the_client_and_get_no_connection_once_they_are_removed(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.add_task("b", "n3")
    me = cluster.address(CLIENT)
    for tasks in (("a", "b"), ("b",), ("a",)):
        cluster.apply(cluster.port(*tasks))
        assert ask_many(cluster) == {f"{task} {me}" for task in tasks}
    (counted,), _ = cluster.ingresses["n1"].counters()
    assert counted.connections % MANY == 0, "each was counted once"
    assert counted.connections > chosen(cluster)
    cluster.apply(cluster.port())
    assert "Refused" in run_in(cluster.client, answer_of, cluster.address("n1"), PORT)


def test_the_next_process_chooses_only_among_its_own_tasks(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    ask_many(cluster)
    # As after a crash, which leaves the permit.
    after = Ingress("n1", cluster.lab.node("n1"), INTERFACE, has_shortcut=True)
    assert after.apply(cluster.wanted("n1", cluster.port())) == ()
    assert "Refused" in run_in(cluster.client, answer_of, cluster.address("n1"), PORT)


def test_a_short_connection_leaves_nothing(echo: Cluster) -> None:
    with open_untracked(echo) as connected:
        assert says(connected, bytes(LARGE))
        connected.shutdown(socket.SHUT_WR)
        assert connected.recv(1) == b""
        eventually(lambda: known_to_bpf(echo) == 0)
        assert not is_tracked(echo, connected)


def test_the_kernel_takes_over_one_that_stays_and_notices_a_narrower_way(echo: Cluster) -> None:
    path, me = echo.lab.path("n1"), f"{echo.address(CLIENT)}/32"
    with open_untracked(echo) as idle:

        def is_handed_over() -> bool:
            echo.ingresses["n1"].look()
            return known_to_bpf(echo) == 0

        eventually(is_handed_over)
        assert is_tracked(echo, idle)
        echo.lab.lab.command(path, "ip", "route", "add", me, "dev", "eth0", "mtu", "600")
        try:
            assert says(idle, bytes(LARGE))
        finally:
            echo.lab.lab.command(path, "ip", "route", "del", me)


def test_after_many_handovers_the_rules_choose(
    echo: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_untracked(echo):
        monkeypatch.setattr(notrack, "HANDOVERS_LIMIT", 0)

        def is_handed_over() -> bool:
            echo.ingresses["n1"].look()
            return known_to_bpf(echo) == 0

        eventually(is_handed_over)
    before = chosen(echo)
    for _ in range(MANY):
        connect(echo).close()
    assert chosen(echo) == before


def test_one_that_is_handed_over_half_closed_leaves_its_port_to_other_tasks(echo: Cluster) -> None:
    other = echo.add_task("b", "n3")
    hold = "table ip hold { chain o { type filter hook output priority 0; tcp flags fin drop; }; }"
    with open_untracked(echo) as connected:
        own_port = connected.getsockname()[1]
        echo.lab.lab.command(echo.lab.path("a"), "nft", hold)
        connected.shutdown(socket.SHUT_WR)
        echo.ingresses["n1"].close()
        assert is_tracked(echo, connected)
        echo.lab.lab.command(echo.lab.path("a"), "nft", "delete table ip hold")
        assert connected.recv(1) == b""
    echo.apply(IngressPort("tcp", PORT, 80, (other,)))
    with connect(echo, "n1", own_port) as again:
        again.send(b"?")
        assert again.recv(1) == b"b"


def test_it_outlives_the_change_to_the_rules(echo: Cluster) -> None:
    port = IngressPort("tcp", PORT, ECHO_PORT, (echo.lab.addresses["a"],))
    with open_untracked(echo) as connected:
        after = Ingress("n1", echo.lab.node("n1"), INTERFACE)
        assert after.apply(echo.wanted("n1", port)) == ()
        assert run_in(echo.lab.path("n1"), fastpath.interfaces) == ()
        assert is_tracked(echo, connected)
        assert says(connected, bytes(LARGE))


def test_it_is_handed_over_when_netproxy_ends(echo: Cluster) -> None:
    with open_untracked(echo) as connected:
        echo.ingresses["n1"].close()
        assert is_tracked(echo, connected)
        assert says(connected)


def test_its_port_is_used_through_another_node_at_once(echo: Cluster) -> None:
    with open_untracked(echo) as one, connect(echo, "n3", one.getsockname()[1]) as other:
        for turn in range(3):
            assert says(one, f"one {turn}".encode())
            assert says(other, f"other {turn}".encode())


def test_a_rule_by_state_and_original_port_keeps_a_busy_client_out(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    ask_many(cluster)
    rule = f"meta l4proto tcp ct state new ct original proto-dst {PORT} drop"
    cluster.lab.lab.command(cluster.lab.path("n1"), "nft", FORWARD.format(rule))

    def is_out() -> bool:
        cluster.ingresses["n1"].look()
        answer = run_in(cluster.client, answer_of, cluster.address("n1"), PORT, NO_ANSWER_S)
        return "timed out" in answer

    eventually(is_out)
    assert is_out()
    assert cluster.ingresses["n1"].why_tracked == ""


def test_only_connections_that_the_rules_mark_as_new_make_a_client_busy(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    unmark = f"flush chain ip {table_of('n1')} masquerading"
    cluster.lab.lab.command(cluster.lab.path("n1"), "nft", unmark)
    cluster.ingresses["n1"].look()
    answers = ask(cluster.client, cluster.address("n1"), PORT, MANY)
    assert answers == {f"a {cluster.address(CLIENT)}": MANY}
    assert chosen(cluster) == 0


def test_a_limit_of_the_rate_sees_every_connection(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    ask_many(cluster)
    of_node, path = cluster.ingresses["n1"], cluster.lab.path("n1")
    rule = "ct state new limit rate over 100000/second drop"
    cluster.lab.lab.command(path, "nft", FORWARD.format(rule))
    of_node.look()
    assert of_node.why_tracked == "table ip filter, chain FORWARD uses limit"
    before = chosen(cluster)
    ask(cluster.client, cluster.address("n1"), PORT, MANY)
    assert chosen(cluster) == before
    cluster.lab.lab.command(path, "nft", "delete table ip filter")
    ask_many(cluster)
    assert of_node.why_tracked == ""
