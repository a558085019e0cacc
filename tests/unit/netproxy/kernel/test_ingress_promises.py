"""What the kernel does for published ports without being asked, with and without the shortcut."""

from __future__ import annotations

import contextlib
import socket
import struct

import pytest

from skep.netproxy.kernel.ingress.adapters import fastpath
from skep.netproxy.kernel.ingress.adapters.ingress import Ingress
from skep.netproxy.kernel.ingress.core.table import IngressPort
from skep.netproxy.kernel.vips.adapters.nft_vips import supported
from tests.support.netns import needs_namespaces, run_in, why_not
from tests.unit.netproxy.kernel.ingress_cluster import PORT, Cluster
from tests.unit.netproxy.kernel.ingress_echo import ECHO_PORT, LARGE, NO_ANSWER_S, connect, says
from tests.unit.netproxy.kernel.ingress_lab import (
    BY_RESET,
    CLIENT,
    DEADLINE_S,
    INTERFACE,
    NODES,
    answer_of,
    ask,
    eventually,
)
from tests.unit.netproxy.kernel.support import checksum

WHY_NOT = why_not() or supported() or ""
pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT),
]


def use(cluster: Cluster, *connections: socket.socket, node: str = "n1") -> None:
    """Use the connections, until each takes the shortcut if there is one."""

    def passed() -> int:
        found = run_in(cluster.lab.path(node), fastpath.traffic, INTERFACE, [PORT])
        return found[PORT].packets if found else 0

    for connected in connections:
        before = passed()

        def is_used(connected: socket.socket = connected, before: int = before) -> bool:
            assert says(connected)
            return not cluster.has_shortcut or passed() > before + 10

        eventually(is_used)


def test_large_and_small_data_arrives_as_it_was_sent(echo: Cluster) -> None:
    for node in NODES:
        with connect(echo, node) as connected:
            use(echo, connected, node=node)
            for text in (bytes(range(256)) * 400, b"x", bytes(1448), bytes(1449), bytes(LARGE)):
                assert says(connected, text)


@pytest.mark.parametrize("chain", ["FORWARD", "DOCKER-USER"])
def test_a_rule_of_the_machines_owner_keeps_a_client_out(echo: Cluster, chain: str) -> None:
    path, me = echo.lab.path("n1"), echo.address(CLIENT)
    hook = "type filter hook forward priority 0; policy accept"
    jump = "" if chain == "FORWARD" else f"chain {chain} {{ }}; "
    jumps = "" if chain == "FORWARD" else f"jump {chain}; "
    chains = f"{jump}chain FORWARD {{ {hook}; {jumps}}}; "
    echo.lab.lab.command(path, "nft", f"table ip filter {{ {chains}}}")
    connected = connect(echo)
    use(echo, connected)
    echo.lab.lab.command(path, "nft", f"insert rule ip filter {chain} ip saddr {me} drop")
    connected.settimeout(NO_ANSWER_S)
    # An open connection may go on for a moment.
    eventually(lambda: not says(connected))
    assert not says(connected)
    assert "timed out" in run_in(echo.client, answer_of, echo.address("n1"), PORT, NO_ANSWER_S)
    echo.lab.lab.command(path, "nft", "delete table ip filter")
    connected.settimeout(DEADLINE_S)
    eventually(lambda: ask(echo.client, echo.address("n1"), PORT) == {"?": 1})
    connected.close()


def test_one_client_uses_one_port_of_its_own_through_two_nodes_at_once(echo: Cluster) -> None:
    ways = {node: connect(echo, node, own_port=41_000) for node in NODES}
    for turn in range(3):
        for node, connected in ways.items():
            use(echo, connected, node=node)
            assert says(connected, f"{node} {turn}".encode())
    for connected in ways.values():
        connected.close()


def test_many_connections_of_one_client_look_alike(echo: Cluster) -> None:
    """A load balancer's, for instance; and they end and begin again."""
    for _ in range(2):
        alike = [connect(echo, node, port) for port in range(42_000, 42_020) for node in NODES]
        for _ in range(2):
            for number, connected in enumerate(alike):
                assert says(connected, f"this is {number}".encode())
        for connected in alike:
            # By a reset, so that the ports can be used again at once.
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, BY_RESET)
            connected.close()


def test_an_idle_connection_outlives_others_and_attempts(echo: Cluster) -> None:
    idle, busy = connect(echo), connect(echo)
    use(echo, idle, busy)
    flood(echo, 3000)
    if echo.has_shortcut:
        run_in(echo.lab.path("n1"), forget_all)
    assert says(busy)
    assert says(idle)
    use(echo, idle)
    idle.close()
    busy.close()


def flood(cluster: Cluster, count: int) -> None:
    """Attempts to connect that are never finished, each from another address."""
    node = socket.inet_aton(cluster.address("n1"))

    def work() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            for number in range(count):
                source = socket.inet_aton(f"10.200.0.{100 + number % 100}")
                head = struct.pack(
                    "!HHIIBBHHH", 5000 + number // 100, PORT, 7, 0, 5 << 4, 2, 1000, 0, 0
                )
                pseudo = source + node + struct.pack("!HH", socket.IPPROTO_TCP, len(head))
                head = head[:16] + struct.pack("!H", checksum(pseudo + head)) + head[18:]
                ip = struct.pack("!BBHHHBBH", 0x45, 0, 40, 1, 0, 64, 6, 0) + source + node
                raw.sendto(ip + head, (cluster.address("n1"), 0))

    run_in(cluster.client, work)


def forget_all() -> None:
    """As if others had filled the table of the shortcut."""
    fastpath.remove()
    fastpath.ensure(INTERFACE)


def test_large_datagrams_come_and_go_in_fragments(echo: Cluster) -> None:
    address = echo.lab.addresses["a"]
    connected = connect(echo)
    echo.apply(*(IngressPort(name, PORT, ECHO_PORT, (address,)) for name in ("tcp", "udp")))

    def work(node: str, size: int) -> bytes:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as made:
            made.settimeout(DEADLINE_S)
            made.connect((echo.address(node), PORT))
            made.send(bytes(size))
            return made.recv(LARGE)

    for node in NODES:
        for size in (10, 1472, 4000, 20_000):
            assert run_in(echo.client, work, node, size) == bytes(size)
    # TCP goes on, though the task now has rules for UDP, and when it loses them.
    use(echo, connected)
    echo.apply(IngressPort("tcp", PORT, ECHO_PORT, (address,)))
    use(echo, connected)
    connected.close()


def test_a_narrower_way_to_the_client_is_noticed(echo: Cluster) -> None:
    """The node itself refuses packets that are too big for it."""
    me = f"{echo.address(CLIENT)}/32"
    with connect(echo) as connected:
        use(echo, connected)
        route = ("ip", "route", "add", me, "dev", "eth0", "mtu", "600")
        echo.lab.lab.command(echo.lab.path("n1"), *route)
        try:
            assert says(connected, bytes(LARGE))
            use(echo, connected)
            assert says(connected, bytes(LARGE))
        finally:
            echo.lab.lab.command(echo.lab.path("n1"), "ip", "route", "del", me)


@pytest.mark.parametrize("looks_like_another", [False, True])
def test_a_message_that_a_packet_was_too_big_reaches_the_task(
    echo: Cluster, looks_like_another: bool
) -> None:
    """From a machine between the node and the client."""
    own_port = 44_000 + looks_like_another
    with contextlib.ExitStack() as stack:
        if looks_like_another:
            stack.enter_context(connect(echo, "n3", own_port))
        connected = stack.enter_context(connect(echo, "n1", own_port))
        use(echo, connected)
        node, me = echo.address("n1"), echo.address(CLIENT)
        hosts = socket.inet_aton(node) + socket.inet_aton(me)
        about = struct.pack("!BBHHHBBH", 0x45, 0, 1500, 1, 0x4000, 64, 6, 0) + hosts
        # TCP believes it only for data that are on their way.
        about += struct.pack("!HHI", PORT, connected.getsockname()[1], expected(echo, connected))
        message = struct.pack("!BBHHH", 3, 4, 0, 0, 700) + about
        message = message[:2] + struct.pack("!H", checksum(message)) + message[4:]

        def send() -> None:
            with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as raw:
                raw.sendto(message, (node, 0))

        task, address = echo.lab.path("a"), echo.lab.addresses["a"]

        def is_known() -> bool:
            route = ("ip", "route", "get", me, "from", address, "mark", "1")
            return "mtu 700" in echo.lab.lab.command(task, *route)

        echo.lab.lab.command(task, "ip", "route", "flush", "cache")  # of other tests
        assert not is_known()
        eventually(lambda: run_in(echo.client, send) or is_known())


def expected(cluster: Cluster, connected: socket.socket) -> int:
    """The sequence number of the next byte from the task."""
    make = (socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
    with run_in(cluster.client, socket.socket, *make) as raw:
        raw.settimeout(DEADLINE_S)
        assert says(connected)
        while True:
            packet = raw.recv(LARGE)
            _, port, sequence = struct.unpack_from("!HHI", packet, 20)
            data = packet[20 + (packet[32] >> 4) * 4 :]
            is_same = packet[12:16] == socket.inet_aton(connected.getpeername()[0])
            if is_same and port == connected.getsockname()[1] and data:
                return int(sequence) + len(data) & 0xFFFFFFFF


def test_an_interface_works_from_its_first_moment(echo: Cluster) -> None:
    client, node = echo.client, echo.lab.path("n1")
    link = ("link", "add", "late", "type", "veth", "peer", "late", "netns", node.name)
    echo.lab.lab.command(client, "ip", *link)
    try:
        for path, address in ((client, "192.0.2.1/24"), (node, "192.0.2.2/24")):
            echo.lab.lab.command(path, "ip", "address", "add", address, "dev", "late")
            echo.lab.lab.command(path, "ip", "link", "set", "late", "up")
        where = ("192.0.2.2", PORT)
        with run_in(client, socket.create_connection, where, DEADLINE_S) as connected:
            for _ in range(100):
                assert says(connected)
            # Found by the regular comparison.
            echo.ingresses["n1"].observe({})
            assert ("late" in run_in(node, fastpath.interfaces)) is echo.has_shortcut
            use(echo, connected)
            assert says(connected, bytes(LARGE))
    finally:
        echo.lab.lab.command(client, "ip", "link", "del", "late")


def test_connections_outlive_the_change_from_one_way_to_the_other(echo: Cluster) -> None:
    with connect(echo) as connected:
        use(echo, connected)
        for has_shortcut in (not echo.has_shortcut, echo.has_shortcut):
            after = Ingress("n1", echo.lab.node("n1"), INTERFACE, has_shortcut=has_shortcut)
            ports = echo.ingresses["n2"].observe({}).ports
            assert ports is not None
            assert after.apply(echo.wanted("n1", *ports)) == ()
            for _ in range(100):
                assert says(connected)
            assert says(connected, bytes(LARGE))


def test_a_task_keeps_the_way_that_it_has_begun_with(echo: Cluster) -> None:
    def has_rules() -> bool:
        return bool(echo.lab.lab.command(echo.lab.path("a"), "nft", "list", "tables"))

    ports = echo.ingresses["n2"].observe({}).ports or ()
    assert has_rules() is not echo.has_shortcut
    alike = [connect(echo, node, own_port=43_000) for node in NODES]
    other = Ingress("n2", echo.lab.node("n2"), INTERFACE, has_shortcut=not echo.has_shortcut)
    assert other.apply(echo.wanted("n2", *ports)) == ()
    other.close()
    assert has_rules() is not echo.has_shortcut
    for number, connected in enumerate(alike):
        assert says(connected, f"this is {number}".encode())
        connected.close()
