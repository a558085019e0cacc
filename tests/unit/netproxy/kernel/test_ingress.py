"""Published ports and the way out, in real namespaces."""

from __future__ import annotations

import os
import socket
import threading
import time
from pathlib import Path

import pytest

from skep.errors import Rejected
from skep.netproxy.kernel.ingress.adapters.ingress import Ingress, IngressWanted
from skep.netproxy.kernel.ingress.core import table as ingress
from skep.netproxy.kernel.ingress.core.return_routes import IngressLink, SourceRoute
from skep.netproxy.kernel.ingress.core.table import Egress, IngressPort
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.kernel.vips.adapters.nft_vips import supported
from skep.netproxy.linux import netns
from tests.support.netns import needs_namespaces, run_in, why_not
from tests.unit.netproxy.kernel.ingress_cluster import PORT, Cluster
from tests.unit.netproxy.kernel.ingress_lab import (
    CLIENT,
    DEADLINE_S,
    INTERFACE,
    NODES,
    OVERLAYS,
    Load,
    answer_of,
    ask,
    datagram_socket,
    eventually,
    exchange,
)

WHY_NOT = why_not() or supported() or ""
pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT),
]


def test_every_node_leads_to_every_task_and_the_client_is_known_by_its_own_address(
    cluster: Cluster,
) -> None:
    cluster.add_task("a", "n2")
    cluster.add_task("b", "n3")
    cluster.apply(cluster.port("a", "b"))
    me = cluster.address(CLIENT)
    for node in NODES:
        assert ask(cluster.client, cluster.address(node), PORT, 10) == {f"a {me}": 5, f"b {me}": 5}


def test_udp_goes_to_every_task_and_keeps_the_client_s_address(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.add_task("b", "n3")
    cluster.apply(cluster.port("a", "b", protocol="udp"))
    me = cluster.address(CLIENT)
    for node in NODES:
        answers = []
        for _ in range(2):
            with datagram_socket(cluster.client, cluster.address(node), PORT) as flow:
                answers += [exchange(flow), exchange(flow)]
        # Each flow stays where it is.
        assert sorted(answers) == [f"a {me}"] * 2 + [f"b {me}"] * 2


def test_a_node_reaches_a_port_at_its_own_address(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"), cluster.port("a", protocol="udp"))
    for node in NODES:
        me = cluster.address(node)
        assert ask(cluster.lab.path(node), me, PORT, 3) == {f"a {me}": 3}
        with datagram_socket(cluster.lab.path(node), me, PORT) as flow:
            assert exchange(flow) == f"a {me}"


def test_a_node_runs_out_of_ports_for_a_task_only_for_a_second(cluster: Cluster) -> None:
    """Relay workers connect for each client of a port with the PROXY protocol, for instance."""
    address = cluster.add_task("a", "n2")
    cluster.apply()
    ports = Path("/proc/sys/net/ipv4/ip_local_port_range")

    def work() -> None:
        before = ports.read_text()
        first = 51_000 if cluster.has_shortcut else 50_000  # the other way's rest for a second
        ports.write_text(f"{first} {first + 9}")
        try:
            for _ in range(10):
                assert is_answered()
            assert not is_answered()
            eventually(is_answered)
        finally:
            ports.write_text(before)

    def is_answered() -> bool:
        """Closing first leaves the port to the connection."""
        try:
            with socket.create_connection((address, 80), timeout=2.0) as connected:
                connected.send(b"?")
                return bool(connected.recv(100))
        except OSError:
            return False

    run_in(cluster.lab.path("n1"), work)


def test_a_port_without_tasks_refuses_at_once(cluster: Cluster) -> None:
    cluster.apply(cluster.port(), cluster.port(protocol="udp"))
    for origin in (cluster.client, cluster.lab.path("n1")):
        (error,) = ask(origin, cluster.address("n1"), PORT)
        assert "ConnectionRefused" in error
        with datagram_socket(origin, cluster.address("n1"), PORT) as flow:
            assert "ConnectionRefused" in exchange(flow)


def test_a_port_is_served_again_once_it_has_a_task(cluster: Cluster) -> None:
    cluster.apply(cluster.port(), cluster.port(protocol="udp"))
    flow = datagram_socket(cluster.client, cluster.address("n1"), PORT)
    assert "ConnectionRefused" in exchange(flow)
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"), cluster.port("a", protocol="udp"))
    me = cluster.address(CLIENT)
    assert exchange(flow) == f"a {me}"
    assert ask(cluster.client, cluster.address("n1"), PORT) == {f"a {me}": 1}
    cluster.apply(cluster.port(), cluster.port(protocol="udp"))
    assert "ConnectionRefused" in exchange(flow)
    flow.close()


def test_what_listens_on_loopback_is_left_alone(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    listener = run_in(cluster.lab.path("n1"), socket.create_server, ("127.0.0.1", PORT))
    with listener:
        run_in(cluster.lab.path("n1"), socket.create_connection, ("127.0.0.1", PORT)).close()


def test_a_host_mode_port_is_open_only_where_it_has_a_task(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    for node, ports in (("n1", ()), ("n2", (cluster.port("a"),))):
        assert cluster.ingresses[node].apply(cluster.wanted(node, *ports)) == ()
    me = cluster.address(CLIENT)
    assert ask(cluster.client, cluster.address("n2"), PORT) == {f"a {me}": 1}
    # The node's own programs may have it there.
    with run_in(cluster.lab.path("n1"), socket.create_server, ("0.0.0.0", PORT)):
        where = (cluster.address("n1"), PORT)
        run_in(cluster.client, socket.create_connection, where).close()


def test_no_connection_fails_while_tasks_come_and_go(cluster: Cluster) -> None:
    cluster.add_task("c", "n1")
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("c", "a"))
    of_node = cluster.ingresses["n1"]
    with Load(cluster.client, cluster.address("n1"), PORT) as load:
        for turn in range(60):
            tasks = (("c",), ("a",), ("c", "a"))[turn % 3]
            assert of_node.apply(cluster.wanted("n1", cluster.port(*tasks))) == ()
    assert not load.errors
    assert set(load.seen) == {"a", "c"}


def test_old_connections_outlive_the_removal_of_their_task(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.add_task("b", "n3")
    cluster.apply(cluster.port("a"))
    where = (cluster.address("n1"), PORT)
    old = run_in(cluster.client, socket.create_connection, where)
    old.settimeout(30.0)
    me = cluster.address(CLIENT)
    assert exchange(old) == f"a {me}"
    for ports in ((cluster.port("b"),), (cluster.port(),), ()):
        cluster.apply(*ports)
        assert exchange(old) == f"a {me}"
    old.close()


def test_a_task_s_socket_knows_the_way_back_to_the_node_that_it_was_reached_by(
    cluster: Cluster,
) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    for number, node in enumerate(NODES, 1):
        where = (cluster.address(node), PORT)
        with run_in(cluster.client, socket.create_connection, where) as reached:
            reached.settimeout(DEADLINE_S)
            assert exchange(reached) == f"a {cluster.address(CLIENT)}"
            shown = cluster.lab.lab.command(cluster.lab.path("a"), "ss", "-Htne")
            assert f"fwmark:{number:#x} " in f"{shown} "


def test_a_udp_flow_moves_when_its_task_is_removed(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.add_task("b", "n3")
    cluster.apply(cluster.port("a", protocol="udp"))
    me = cluster.address(CLIENT)
    flow = datagram_socket(cluster.client, cluster.address("n1"), PORT)
    assert exchange(flow) == f"a {me}"
    cluster.apply(cluster.port("a", "b", protocol="udp"))
    assert exchange(flow) == f"a {me}"
    cluster.apply(cluster.port("b", protocol="udp"))
    assert exchange(flow) == f"b {me}"
    flow.close()


def test_a_udp_flow_from_before_the_port_was_published_finds_its_task(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply()
    flow = datagram_socket(cluster.client, cluster.address("n1"), PORT)
    assert "ConnectionRefused" in exchange(flow)
    cluster.apply(cluster.port("a", protocol="udp"))
    assert exchange(flow) == f"a {cluster.address(CLIENT)}"
    flow.close()


def test_a_restart_changes_nothing_in_the_kernel(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    ports = (cluster.port("a"), IngressPort("udp", 53, 53, ()))
    cluster.apply(*ports)
    cluster.apply(cluster.port(), ports[1])
    cluster.apply(*ports)
    before = cluster.kernel()
    cluster.restarted()
    cluster.apply(*ports)
    assert cluster.kernel() == before
    observed = cluster.ingresses["n2"].observe(cluster.lab.tasks("a"))
    assert observed.ports == ports
    assert observed.tasks == {str(cluster.lab.path("a")): cluster.lab.routes()}


def test_a_change_touches_only_what_differs(cluster: Cluster) -> None:
    cluster.add_task("c", "n1")
    other = IngressPort("tcp", 9000, 80, (cluster.lab.addresses["c"],))
    cluster.apply(cluster.port("c"), other)
    before = cluster.kernel()["n1"]
    cluster.apply(IngressPort("tcp", PORT, 81, (cluster.lab.addresses["c"],)), other)
    after = cluster.kernel()["n1"]
    gone = [line.strip() for line in before.splitlines() if line not in after.splitlines()]
    # The rule of that port, and the list of backends where nft shows it in one line.
    assert 1 <= len(gone) <= 2, gone
    assert all("9000" not in line for line in gone)


def test_a_destroyed_table_is_made_again(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    where = (cluster.address("n1"), PORT)
    old = run_in(cluster.client, socket.create_connection, where)
    for name in ("n1", "a"):
        cluster.lab.lab.command(cluster.lab.path(name), "nft", "flush", "ruleset")
    for node, of_node in cluster.ingresses.items():
        of_node.forget()
        assert of_node.apply(cluster.wanted(node, cluster.port("a"))) == ()
    expected = {f"a {cluster.address(CLIENT)}": 1}
    assert ask(cluster.client, cluster.address("n1"), PORT) == expected
    old.settimeout(30.0)
    assert exchange(old) == f"a {cluster.address(CLIENT)}"
    old.close()
    # Also when it is only found out by the failure of a change.
    cluster.lab.lab.command(cluster.lab.path("n1"), "nft", "flush", "ruleset")
    cluster.apply(cluster.port("a"), IngressPort("tcp", 9000, 80, ()))
    assert ask(cluster.client, cluster.address("n1"), PORT) == expected


def test_nodes_come_and_go_in_the_tasks_namespaces(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    of_node, path = cluster.ingresses["n2"], cluster.lab.path("a")
    tasks = cluster.lab.tasks("a")
    far = SourceRoute(153, "10.255.0.153")
    kept = cluster.lab.routes("n1", "n2")
    for nodes in (kept, (*kept, far), (*kept, SourceRoute(153, "10.255.0.9")), kept):
        assert of_node.apply(IngressWanted(nodes=nodes, tasks=tasks)) == ()
        assert of_node.observe(tasks).tasks == {str(path): nodes}
        rules = cluster.lab.lab.command(path, "ip", "rule").count("fwmark")
        routes = cluster.lab.lab.command(path, "ip", "-4", "route", "show", "table", "all")
        assert rules == len(nodes)
        for node in nodes:
            assert f"via {node.address} dev {INTERFACE} table {10_000 + node.number} " in routes
        assert routes.count("table 10") == len(nodes) + 1
    assert of_node.apply(IngressWanted(nodes=kept)) == ()
    assert of_node.observe(tasks).tasks == {str(path): None}


def test_another_namespace_of_the_same_name_is_not_taken_for_done(
    cluster: Cluster, tmp_path: Path
) -> None:
    of_node, path = cluster.ingresses["n2"], tmp_path / "task"
    link = IngressLink(INTERFACE, "10.255.0.77", "10.255.0.2")
    wanted = IngressWanted(nodes=cluster.lab.routes("n1", "n2"), tasks={str(path): link})
    for _ in range(2):
        netns.run_in_new(lambda: None, path)
        try:
            for words in (
                ("link", "add", INTERFACE, "type", "bridge"),
                ("address", "add", "10.255.0.77/24", "dev", INTERFACE),
                ("link", "set", INTERFACE, "up"),
            ):
                cluster.lab.lab.command(path, "ip", *words)
            assert of_node.apply(wanted) == of_node.apply(wanted) == ()
            assert of_node.observe(wanted.tasks).tasks == {str(path): wanted.nodes}
        finally:
            netns.remove(path)


def test_a_task_s_namespace_that_is_gone_is_one_problem_and_stops_nothing_else(
    cluster: Cluster,
) -> None:
    cluster.add_task("a", "n2")
    wanted = cluster.wanted("n2", cluster.port("a"))
    tasks = {"/run/netns/skt-none": IngressLink(INTERFACE, "10.255.0.99", "10.255.0.2")}
    tasks |= wanted.tasks
    of_node = cluster.ingresses["n2"]
    (problem,) = of_node.apply(IngressWanted(wanted.ports, wanted.egress, wanted.nodes, tasks))
    assert "/run/netns/skt-none" in problem
    assert ask(cluster.client, cluster.address("n2"), PORT) == {f"a {cluster.address(CLIENT)}": 1}
    assert of_node.apply(wanted) == ()


def test_what_is_not_published_is_not_let_into_the_ingress_network(cluster: Cluster) -> None:
    address = cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    route = ("10.255.0.0/24", "via", cluster.address("n1"))
    cluster.lab.lab.command(cluster.client, "ip", "route", "add", *route)
    where = (address, 80)
    with pytest.raises(OSError, match="timed out"):
        run_in(cluster.client, lambda: socket.create_connection(where, timeout=0.3))
    assert cluster.ingresses["n1"].counters()[1] >= 1
    cluster.lab.lab.command(cluster.client, "ip", "route", "del", *route)


def test_tasks_reach_the_world_by_their_node_s_address(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    of_node = cluster.ingresses["n2"]
    egress = Egress(cluster.lab.gateways("a"), OVERLAYS)
    assert of_node.apply(IngressWanted(egress=egress)) == ()
    with run_in(cluster.client, socket.create_server, ("0.0.0.0", 9000)) as listener:
        where = (cluster.address(CLIENT), 9000)
        with run_in(cluster.lab.path("a"), lambda: socket.create_connection(where, timeout=2)):
            connected, peer = listener.accept()
            connected.close()
    assert peer[0] == cluster.address("n2")
    assert of_node.observe({}).gateways == cluster.lab.gateways("a")


def test_tasks_reach_published_ports_even_their_own_as_their_node(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.add_task("b", "n3")
    wanted = cluster.wanted("n2", cluster.port("a", "b"))
    egress = Egress(cluster.lab.gateways("a"), OVERLAYS)
    cluster.apply(*wanted.ports)
    wanted = IngressWanted(wanted.ports, egress, wanted.nodes, wanted.tasks)
    assert cluster.ingresses["n2"].apply(wanted) == ()
    (node,) = cluster.lab.routes("n2")
    expected = {f"a {node.address}": 2, f"b {node.address}": 2}
    assert ask(cluster.lab.path("a"), cluster.address("n2"), PORT, 4) == expected


def test_a_task_without_a_way_out_answers_all_the_same(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    path, gateway = cluster.lab.path("a"), cluster.lab.gateways("a")[0].replace(".0/24", ".1")
    cluster.lab.lab.command(path, "ip", "route", "del", "default")
    try:
        cluster.apply(cluster.port("a"), cluster.port("a", protocol="udp"))
        me = cluster.address(CLIENT)
        assert ask(cluster.client, cluster.address("n1"), PORT) == {f"a {me}": 1}
        with datagram_socket(cluster.client, cluster.address("n1"), PORT) as flow:
            assert exchange(flow) == f"a {me}"
    finally:
        cluster.lab.lab.command(path, "ip", "route", "add", "default", "via", gateway)


def test_traffic_is_counted_by_port(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"), cluster.port("a", protocol="udp"))
    ask(cluster.client, cluster.address("n1"), PORT, 3)
    ask(cluster.lab.path("n1"), cluster.address("n1"), PORT, 2)
    counters, strays = cluster.ingresses["n1"].counters()
    tcp, udp = counters
    assert strays == 0
    assert (udp.port, udp.packets, udp.connections) == (f"{PORT}/udp", 0, 0)
    assert (tcp.port, tcp.connections) == (f"{PORT}/tcp", 5)
    # At the least: three packets to connect, and two with a word each.
    assert tcp.packets >= 5 * 5
    assert tcp.bytes > tcp.packets * 40
    # Counts go on when tasks change.
    cluster.apply(cluster.port(), cluster.port("a", protocol="udp"))
    cluster.apply(cluster.port("a"), cluster.port("a", protocol="udp"))
    (again, _), _ = cluster.ingresses["n1"].counters()
    assert again.connections == 5


def test_who_drops_forwarded_packets_is_told(cluster: Cluster) -> None:
    chain = "type filter hook forward priority 0; policy drop;"
    path, lab = cluster.lab.path("n1"), cluster.lab.lab
    lab.command(path, "nft", f"table ip filter {{ chain FORWARD {{ {chain} }}; }}")
    of_node = cluster.ingresses["n1"]
    (problem,) = of_node.apply(IngressWanted())
    assert "table ip filter, chain FORWARD" in problem
    # One that comes later is noticed with the next port.
    lab.command(path, "nft", "flush ruleset")
    of_node.forget()
    assert of_node.apply(IngressWanted()) == ()
    lab.command(path, "nft", f"table ip filter {{ chain FORWARD {{ {chain} }}; }}")
    assert of_node.apply(IngressWanted((IngressPort("tcp", PORT, 80, ()),))) == (problem,)
    lab.command(path, "nft", f'add rule ip filter FORWARD iifname "{INTERFACE}" accept')
    of_node.forget()
    assert of_node.apply(IngressWanted()) == ()


def test_a_thousand_ports_are_loaded_at_once_and_changed_one_by_one(cluster: Cluster) -> None:
    of_node = cluster.ingresses["n1"]
    ports = [
        IngressPort("tcp", 10_000 + number, 80, ("10.255.0.7", "10.255.0.8", "10.255.0.9"))
        for number in range(1000)
    ]
    started = time.monotonic()
    assert of_node.apply(IngressWanted(tuple(ports))) == ()
    loaded = time.monotonic()
    ports[5] = IngressPort("tcp", 10_005, 80, ("10.255.0.7",))
    assert of_node.apply(IngressWanted(tuple(ports))) == ()
    changed = time.monotonic()
    assert of_node.apply(IngressWanted(tuple(ports))) == ()
    unchanged = time.monotonic()
    again = Ingress("n1", cluster.lab.node("n1"), INTERFACE)
    before = cluster.kernel()
    assert again.apply(IngressWanted(tuple(ports))) == ()
    assert cluster.kernel() == before
    print(
        f"1000 ports: {loaded - started:.3f} s; one more change {changed - loaded:.3f} s; "
        f"none {unchanged - changed:.3f} s"
    )
    # A hundred times less than this on a machine at rest.
    assert loaded - started < 10.0
    assert changed - loaded < 5.0


def test_clean_leaves_nothing_and_can_be_repeated(cluster: Cluster) -> None:
    cluster.add_task("c", "n1")
    before = cluster.kernel()
    cluster.apply(cluster.port("c"))
    assert cluster.kernel() != before
    for node, of_node in cluster.restarted().items():
        tasks = cluster.lab.tasks("c") if node == "n1" else {}
        for _ in range(2):
            assert of_node.clean(tasks) == ()
    assert cluster.kernel() == before


def test_nothing_stays_open(cluster: Cluster) -> None:
    cluster.add_task("c", "n1")
    cluster.apply(cluster.port("c"), cluster.port("c", protocol="udp"))
    before = sorted(os.listdir("/proc/self/fd"))
    for tasks in ((), ("c",)):
        cluster.apply(cluster.port(*tasks), cluster.port(*tasks, protocol="udp"))
    cluster.ingresses["n1"].counters()
    cluster.ingresses["n1"].observe(cluster.lab.tasks("c"))
    assert sorted(os.listdir("/proc/self/fd")) == before


def test_bad_input_is_refused_before_anything_is_done(cluster: Cluster) -> None:
    before = cluster.kernel()
    node = SourceRoute(1, "10.255.0.1")
    for wanted, says in (
        (IngressWanted((IngressPort("sctp", 1, 1, ()),)), "tcp or udp"),
        (IngressWanted((IngressPort("tcp", 0, 1, ()),)), "invalid published port 0"),
        (IngressWanted((IngressPort("tcp", 1, 70000, ()),)), "invalid target port 70000"),
        (IngressWanted((IngressPort("tcp", 1, 1, ("fd00::1",)),)), "fd00::1"),
        (IngressWanted((IngressPort("tcp", 1, 1, ()),) * 2), "more than once"),
        (IngressWanted(egress=Egress(("10.0.0.1/8",))), "subnet"),
        (IngressWanted(nodes=(SourceRoute(0, "10.255.0.1"),)), "node number 0"),
        (IngressWanted(nodes=(node, SourceRoute(2, "10.255.0.1"))), "duplicate ingress address"),
    ):
        with pytest.raises(Rejected, match=says):
            cluster.ingresses["n1"].apply(wanted)
    assert cluster.kernel() == before


def retried_attempt(cluster: Cluster) -> str:
    """How a connection ends that is looked at while its port's rule is missing."""
    nft, path = Nft(), cluster.lab.path("n1")
    chain = f"{ingress.table_of('n1')} {ingress.chain_of((6, PORT))}"
    rule = "meta l4proto 6 dnat to numgen inc mod 1 offset 0 map @backends : 80"
    run_in(path, nft.run, f"flush chain ip {chain}")
    answers: list[str] = []

    def attempt() -> None:
        answers.append(answer_of(cluster.address("n1"), PORT, DEADLINE_S))

    thread = threading.Thread(target=run_in, args=(cluster.client, attempt))
    thread.start()
    of_node = cluster.ingresses["n1"]
    eventually(lambda: of_node.counters()[1] > 0 or not thread.is_alive())
    run_in(path, nft.run, f"add rule ip {chain} {rule}")
    thread.join()
    return answers[0]


def test_an_untranslated_connection_is_dropped_and_succeeds_when_retried(
    cluster: Cluster,
) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    assert retried_attempt(cluster) == f"a {cluster.address(CLIENT)}"
    assert cluster.ingresses["n1"].counters()[1] == 1


def test_without_the_guard_such_a_connection_fails(cluster: Cluster) -> None:
    cluster.add_task("a", "n2")
    cluster.apply(cluster.port("a"))
    chain = f"{ingress.table_of('n1')} input"
    run_in(cluster.lab.path("n1"), Nft().run, f"flush chain ip {chain}")
    assert "ConnectionRefused" in retried_attempt(cluster)


def test_tasks_do_not_reach_each_other_by_the_ingress_network(cluster: Cluster) -> None:
    one, other = cluster.add_task("t1", "n1"), cluster.add_task("t2", "n2")
    path = cluster.lab.path("t1")
    assert run_in(path, lambda: answer_of(other, 80, 0.5)).startswith("t2"), "nothing is there yet"
    cluster.apply(cluster.port("t1", "t2"))
    assert "timed out" in run_in(path, lambda: answer_of(other, 80, 0.5))
    assert "timed out" in run_in(cluster.lab.path("t2"), lambda: answer_of(one, 80, 0.5))
    # Clients come in by nodes, as ever.
    assert set(ask(cluster.client, cluster.address("n3"), PORT, 4)) == set(
        ask(cluster.client, cluster.address("n1"), PORT, 4)
    )


def test_dockers_firewall_lets_connections_pass_unless_its_user_drops_them(
    cluster: Cluster,
) -> None:
    cluster.add_task("t1", "n1")
    n2 = cluster.lab.path("n2")

    def nft(*words: str) -> str:
        return cluster.lab.lab.command(n2, "nft", *words)

    def rules() -> list[str]:
        listed = nft("--stateless", "list", "chain", "ip", "filter", "DOCKER-USER")
        return [line.strip() for line in listed.splitlines()[2:-2]]

    drop, end = 'iifname "eth9" drop', "counter return"
    hook = "type filter hook forward priority 0; policy drop"
    nft(
        f"table ip filter {{ chain DOCKER-USER {{ {drop}; {end}; }}; "
        f"chain FORWARD {{ {hook}; jump DOCKER-USER; }}; }}"
    )
    try:
        cluster.apply(cluster.port("t1"))
        answer = f"t1 {cluster.address(CLIENT)}"
        assert ask(cluster.client, cluster.address("n2"), PORT) == {answer: 1}
        own = [
            f'{key} "{name}" accept'
            for name in (INTERFACE, "skep-gw")
            for key in ("iifname", "oifname")
        ]
        assert rules() == [drop, *own, end]
        cluster.ingresses["n2"].observe({})
        assert len(rules()) == 6
        cluster.ingresses["n2"].clean()
        assert rules() == [drop, end]
    finally:
        nft("delete table ip filter")
