"""Tests that published ports keep standard kernel behavior, with and without the fast path."""

from __future__ import annotations

import contextlib
import socket
import struct

import pytest

from skep.netproxy.kernel.ingress.adapters import fastpath
from skep.netproxy.kernel.ingress.adapters.ingress import Ingress
from skep.netproxy.kernel.ingress.core.table import IngressPort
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
    DEADLINE_S,
    INTERFACE,
    LINGER_RESET,
    NODES,
    count_responses,
    eventually,
    fetch_response,
)
from tests.unit.netproxy.kernel.support import checksum

SKIP_REASON = unavailable_reason() or unsupported_reason() or ""
pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(bool(SKIP_REASON), reason=SKIP_REASON),
]


def warm_up(cluster: Cluster, *connections: socket.socket, node: str = "n1") -> None:
    """Send data on each connection until it uses the fast path, if that is enabled."""

    def fast_path_packets() -> int:
        traffic = run_in(cluster.lab.path(node), fastpath.traffic, INTERFACE, [PORT])
        return traffic[PORT].packets if traffic else 0

    for connection in connections:
        before = fast_path_packets()

        def is_used(connection: socket.socket = connection, before: int = before) -> bool:
            assert echoes(connection)
            return not cluster.has_shortcut or fast_path_packets() > before + 10

        eventually(is_used)


def test_large_and_small_payloads_arrive_intact(echo: Cluster) -> None:
    for node in NODES:
        with connect(echo, node) as connection:
            warm_up(echo, connection, node=node)
            for text in (bytes(range(256)) * 400, b"x", bytes(1448), bytes(1449), bytes(LARGE)):
                assert echoes(connection, text)


@pytest.mark.parametrize("chain", ["FORWARD", "DOCKER-USER"])
def test_host_firewall_rule_blocks_a_client(echo: Cluster, chain: str) -> None:
    path, client_ip = echo.lab.path("n1"), echo.address(CLIENT)
    hook = "type filter hook forward priority 0; policy accept"
    jump = "" if chain == "FORWARD" else f"chain {chain} {{ }}; "
    jumps = "" if chain == "FORWARD" else f"jump {chain}; "
    chains = f"{jump}chain FORWARD {{ {hook}; {jumps}}}; "
    echo.lab.lab.command(path, "nft", f"table ip filter {{ {chains}}}")
    connection = connect(echo)
    warm_up(echo, connection)
    echo.lab.lab.command(path, "nft", f"insert rule ip filter {chain} ip saddr {client_ip} drop")
    connection.settimeout(NO_RESPONSE_TIMEOUT_S)
    # An open connection may keep working briefly.
    eventually(lambda: not echoes(connection))
    assert not echoes(connection)
    assert "timed out" in run_in(
        echo.client, fetch_response, echo.address("n1"), PORT, NO_RESPONSE_TIMEOUT_S
    )
    echo.lab.lab.command(path, "nft", "delete table ip filter")
    connection.settimeout(DEADLINE_S)
    eventually(lambda: count_responses(echo.client, echo.address("n1"), PORT) == {"?": 1})
    connection.close()


def test_client_uses_one_source_port_through_several_nodes_concurrently(echo: Cluster) -> None:
    connections = {node: connect(echo, node, source_port=41_000) for node in NODES}
    for step in range(3):
        for node, connection in connections.items():
            warm_up(echo, connection, node=node)
            assert echoes(connection, f"{node} {step}".encode())
    for connection in connections.values():
        connection.close()


def test_many_connections_of_one_client_share_source_ports(echo: Cluster) -> None:
    """This is typical of a load balancer. The connections are also closed and reopened."""
    for _ in range(2):
        connections = [
            connect(echo, node, port) for port in range(42_000, 42_020) for node in NODES
        ]
        for _ in range(2):
            for number, connection in enumerate(connections):
                assert echoes(connection, f"this is {number}".encode())
        for connection in connections:
            # Close with a reset, so that the ports can be reused immediately.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
            connection.close()


def test_idle_connection_survives_syn_flood_and_cache_eviction(echo: Cluster) -> None:
    idle, busy = connect(echo), connect(echo)
    warm_up(echo, idle, busy)
    flood(echo, 3000)
    if echo.has_shortcut:
        run_in(echo.lab.path("n1"), evict_all_flows)
    assert echoes(busy)
    assert echoes(idle)
    warm_up(echo, idle)
    idle.close()
    busy.close()


def flood(cluster: Cluster, count: int) -> None:
    """Send SYNs from many addresses without completing the handshakes."""
    node = socket.inet_aton(cluster.address("n1"))

    def work() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            for number in range(count):
                source = socket.inet_aton(f"10.200.0.{100 + number % 100}")
                header = struct.pack(
                    "!HHIIBBHHH", 5000 + number // 100, PORT, 7, 0, 5 << 4, 2, 1000, 0, 0
                )
                pseudo = source + node + struct.pack("!HH", socket.IPPROTO_TCP, len(header))
                header = header[:16] + struct.pack("!H", checksum(pseudo + header)) + header[18:]
                ip = struct.pack("!BBHHHBBH", 0x45, 0, 40, 1, 0, 64, 6, 0) + source + node
                raw.sendto(ip + header, (cluster.address("n1"), 0))

    run_in(cluster.client, work)


def evict_all_flows() -> None:
    """Empty the fast path's flow cache, as if other connections had filled it."""
    fastpath.remove()
    fastpath.ensure(INTERFACE)


def test_large_datagrams_are_fragmented_in_both_directions(echo: Cluster) -> None:
    address = echo.lab.addresses["a"]
    connection = connect(echo)
    echo.apply(*(IngressPort(name, PORT, ECHO_PORT, (address,)) for name in ("tcp", "udp")))

    def work(node: str, size: int) -> bytes:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.settimeout(DEADLINE_S)
            sock.connect((echo.address(node), PORT))
            sock.send(bytes(size))
            return sock.recv(LARGE)

    for node in NODES:
        for size in (10, 1472, 4000, 20_000):
            assert run_in(echo.client, work, node, size) == bytes(size)
    # TCP keeps working when the task gains UDP rules, and when it loses them.
    warm_up(echo, connection)
    echo.apply(IngressPort("tcp", PORT, ECHO_PORT, (address,)))
    warm_up(echo, connection)
    connection.close()


def test_lower_mtu_toward_the_client_is_detected(echo: Cluster) -> None:
    """The node itself rejects packets that exceed the MTU."""
    client_prefix = f"{echo.address(CLIENT)}/32"
    with connect(echo) as connection:
        warm_up(echo, connection)
        route = ("ip", "route", "add", client_prefix, "dev", "eth0", "mtu", "600")
        echo.lab.lab.command(echo.lab.path("n1"), *route)
        try:
            assert echoes(connection, bytes(LARGE))
            warm_up(echo, connection)
            assert echoes(connection, bytes(LARGE))
        finally:
            echo.lab.lab.command(echo.lab.path("n1"), "ip", "route", "del", client_prefix)


@pytest.mark.parametrize("shares_source_port", [False, True])
def test_icmp_fragmentation_needed_reaches_the_task(
    echo: Cluster, shares_source_port: bool
) -> None:
    """The ICMP message comes from a router between the node and the client."""
    own_port = 44_000 + shares_source_port
    with contextlib.ExitStack() as stack:
        if shares_source_port:
            stack.enter_context(connect(echo, "n3", own_port))
        connection = stack.enter_context(connect(echo, "n1", own_port))
        warm_up(echo, connection)
        node, client_ip = echo.address("n1"), echo.address(CLIENT)
        hosts = socket.inet_aton(node) + socket.inet_aton(client_ip)
        quoted = struct.pack("!BBHHHBBH", 0x45, 0, 1500, 1, 0x4000, 64, 6, 0) + hosts
        # TCP accepts the message only if it refers to data in flight.
        quoted += struct.pack(
            "!HHI", PORT, connection.getsockname()[1], next_sequence_number(echo, connection)
        )
        message = struct.pack("!BBHHH", 3, 4, 0, 0, 700) + quoted
        message = message[:2] + struct.pack("!H", checksum(message)) + message[4:]

        def send() -> None:
            with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as raw:
                raw.sendto(message, (node, 0))

        task, address = echo.lab.path("a"), echo.lab.addresses["a"]

        def is_known() -> bool:
            route = ("ip", "route", "get", client_ip, "from", address, "mark", "1")
            return "mtu 700" in echo.lab.lab.command(task, *route)

        echo.lab.lab.command(task, "ip", "route", "flush", "cache")  # left by other tests
        assert not is_known()
        eventually(lambda: run_in(echo.client, send) or is_known())


def next_sequence_number(cluster: Cluster, connection: socket.socket) -> int:
    """Return the sequence number of the next byte from the task."""
    socket_args = (socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
    with run_in(cluster.client, socket.socket, *socket_args) as raw:
        raw.settimeout(DEADLINE_S)
        assert echoes(connection)
        while True:
            packet = raw.recv(LARGE)
            _, port, sequence = struct.unpack_from("!HHI", packet, 20)
            data = packet[20 + (packet[32] >> 4) * 4 :]
            is_same = packet[12:16] == socket.inet_aton(connection.getpeername()[0])
            if is_same and port == connection.getsockname()[1] and data:
                return int(sequence) + len(data) & 0xFFFFFFFF


def test_new_interface_works_immediately(echo: Cluster) -> None:
    client, node = echo.client, echo.lab.path("n1")
    link = ("link", "add", "late", "type", "veth", "peer", "late", "netns", node.name)
    echo.lab.lab.command(client, "ip", *link)
    try:
        for path, address in ((client, "192.0.2.1/24"), (node, "192.0.2.2/24")):
            echo.lab.lab.command(path, "ip", "address", "add", address, "dev", "late")
            echo.lab.lab.command(path, "ip", "link", "set", "late", "up")
        target = ("192.0.2.2", PORT)
        with run_in(client, socket.create_connection, target, DEADLINE_S) as connection:
            for _ in range(100):
                assert echoes(connection)
            # The periodic drift check discovers the interface.
            echo.ingresses["n1"].observe({})
            assert ("late" in run_in(node, fastpath.interfaces)) is echo.has_shortcut
            warm_up(echo, connection)
            assert echoes(connection, bytes(LARGE))
    finally:
        echo.lab.lab.command(client, "ip", "link", "del", "late")


def test_connections_survive_switching_modes(echo: Cluster) -> None:
    with connect(echo) as connection:
        warm_up(echo, connection)
        for has_shortcut in (not echo.has_shortcut, echo.has_shortcut):
            restarted = Ingress("n1", echo.lab.node("n1"), INTERFACE, use_fastpath=has_shortcut)
            ports = echo.ingresses["n2"].observe({}).ports
            assert ports is not None
            assert restarted.apply(echo.desired_state("n1", *ports)) == ()
            for _ in range(100):
                assert echoes(connection)
            assert echoes(connection, bytes(LARGE))


def test_task_keeps_the_mode_it_started_with(echo: Cluster) -> None:
    def has_rules() -> bool:
        return bool(echo.lab.lab.command(echo.lab.path("a"), "nft", "list", "tables"))

    ports = echo.ingresses["n2"].observe({}).ports or ()
    assert has_rules() is not echo.has_shortcut
    connections = [connect(echo, node, source_port=43_000) for node in NODES]
    restarted = Ingress("n2", echo.lab.node("n2"), INTERFACE, use_fastpath=not echo.has_shortcut)
    assert restarted.apply(echo.desired_state("n2", *ports)) == ()
    restarted.close()
    assert has_rules() is not echo.has_shortcut
    for number, connection in enumerate(connections):
        assert echoes(connection, f"this is {number}".encode())
        connection.close()
