"""Published ports in both data planes: on every node, over TCP, UDP and IPv6."""

from __future__ import annotations

import re
import socket
from contextlib import closing
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.spec.service import PortMode, Protocol, ProxyProtocol
from tests.support import netpeer
from tests.support.local_cluster import eventually
from tests.support.netcluster import SETTLED_S, TARGET, Net, ingress
from tests.support.netns import run_in
from tests.support.settings import IS_LONG

NOTICED_S = 10.0
MIB = 1 << 20
SIZE = (1024 if IS_LONG else 100) * MIB


def test_every_node_forwards_to_every_replica(net: Net) -> None:
    port = net.port()
    echo = net.peers("echo", replicas=2, publish=[ingress(port), ingress(port, Protocol.UDP)])
    names = {f"{echo}.1", f"{echo}.2"}
    assert len(net.nodes_of(echo)) == 2, "one node must have no replica"
    for node in net.workers:
        address = net.addresses[node]
        assert {netpeer.greet(address, port)[0] for _ in range(8)} == names
        replies = [netpeer.ask_udp(address, port, f"n{n}") for n in range(12)]
        assert [words[-1] for words in replies] == [f"n{n}" for n in range(12)]
        assert {words[0] for words in replies} == names
        # Datagrams from one client go to the same replica.
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
            udp.settimeout(5.0)
            udp.connect((address, port))
            responders = set()
            for _ in range(6):
                udp.send(b"again")
                responders.add(udp.recv(1024).split()[0])
            assert len(responders) == 1


def test_node_reaches_local_and_remote_published_ports(net: Net) -> None:
    port = net.port()
    publish = [ingress(port), ingress(port, Protocol.UDP)]
    echo = net.peers("echo", replicas=1, node="w1", publish=publish)
    for node in ("w1", "w3"):
        for address in (net.addresses[node], net.addresses["w2"]):
            output = net.peer_on(node, f"greet({address!r}, {port})")
            assert output[0] == f"{echo}.1"
            assert net.peer_on(node, f"ask_udp({address!r}, {port})")[0] == f"{echo}.1"


def test_published_ports_are_reachable_on_localhost(net: Net) -> None:
    if not net.is_kernel:
        pytest.skip("nodes of a relay cluster use separate loopback addresses instead of localhost")
    port = net.port()
    publish = [ingress(port), ingress(port, Protocol.UDP)]
    echo = net.peers("echo", node="w1", publish=publish)
    for node in net.workers:
        assert net.peer_on(node, f"greet('127.0.0.1', {port})")[0] == f"{echo}.1"
        assert net.peer_on(node, f"ask_udp('127.0.0.1', {port})")[0] == f"{echo}.1"


def test_port_bound_to_one_address_is_open_only_there(net: Net) -> None:
    local, node_port = net.port(), net.port()
    publish = [ingress(local, host_ip="127.0.0.1"), ingress(node_port, host_ip=net.addresses["w2"])]
    echo = net.peers("echo", node="w1", publish=publish)
    if net.is_kernel:
        for node in net.workers:
            assert net.peer_on(node, f"greet('127.0.0.1', {local})")[0] == f"{echo}.1"
    else:
        # All nodes are on this machine, so any of them may respond.
        assert netpeer.greet("127.0.0.1", local)[0] == f"{echo}.1"
    assert netpeer.greet(net.addresses["w2"], node_port)[0] == f"{echo}.1"
    for node, port in (("w1", local), ("w2", local), ("w1", node_port), ("w3", node_port)):
        with pytest.raises(ConnectionRefusedError):
            netpeer.greet(net.addresses[node], port)


def test_published_ports_work_over_ipv6(net: Net) -> None:
    if not net.is_kernel:
        pytest.skip("the relays of a local cluster have no dedicated IPv6 addresses")
    port = net.port()
    publish = [ingress(port), ingress(port, Protocol.UDP)]
    echo = net.peers("echo", replicas=2, publish=publish)
    names = {f"{echo}.1", f"{echo}.2"}
    for number, node in enumerate(net.workers, 1):
        node_address = f"fd00:5e9::{number}"
        result = net.on(node, "ip", "addr", "replace", f"{node_address}/64", "dev", "eth0", "nodad")
        assert result.returncode == 0, result.stderr
        for address in ("::1", node_address):
            output = net.peer_on(node, f"[greet({address!r}, {port}) for _ in range(6)]")
            assert {words[0] for words in output} == names, address


def test_removed_replica_keeps_serving_open_connections(net: Net) -> None:
    port = net.port()
    echo = net.peers("echo", replicas=2, publish=[ingress(port)])
    opened = [netpeer.dial(net.addresses[node], port) for node in net.workers for _ in range(2)]
    for connection, _ in opened:
        connection.sendall(b"echo\n")
        assert netpeer.said(connection, "before") == "before"
    assert {words[0] for _, words in opened} == {f"{echo}.1", f"{echo}.2"}

    service = net.sdk.services.scale(echo, 1)
    eventually(lambda: len(net.pids(echo)) == 1, NOTICED_S, "one replica remains")
    (remaining,) = net.pids(echo)
    for node in net.workers:
        at = net.addresses[node]
        eventually(
            lambda at=at: {netpeer.greet(at, port)[0] for _ in range(4)} == {remaining},  # type: ignore[misc]
            NOTICED_S,
            f"{at} forwards only to the remaining replica",
        )
    for connection, _ in opened:
        assert netpeer.said(connection, "after") == "after"
        connection.close()
    net.sdk.wait_converged({service.id: service.revision}, timeout_s=60.0)


def test_either_side_can_half_close_first(net: Net) -> None:
    port = net.port()
    net.peers("echo", node="w1", publish=[ingress(port)])
    for node in net.workers:
        address = net.addresses[node]
        for words in ("sink", f"source {MIB}"):
            connection, _ = netpeer.dial(address, port)
            with connection:
                connection.sendall(f"{words}\n".encode())
                if words.startswith("source"):
                    assert len(netpeer.rest(connection)) == MIB
                for chunk in netpeer.pattern(MIB):
                    connection.sendall(chunk)
                connection.shutdown(socket.SHUT_WR)
                rest = netpeer.rest(connection)
            with closing(netpeer.dial(address, port)[0]) as query:
                query.sendall(b"last\n")
                counted = query.makefile().readline().strip()
            assert counted == netpeer.digest_of(MIB), words
            assert rest.decode().strip() == (counted if words == "sink" else "")


def test_large_transfer_arrives_intact(net: Net) -> None:
    port, front = net.port(), net.network()
    echo = net.peers("echo", on=[front], node="w1", publish=[ingress(port)])
    agent = net.agent(front, node="w3")
    output, expected = agent.do("send", host=echo, port=TARGET, size=SIZE, within_s=600.0)
    assert output == expected
    # Test the opposite direction, through a node without a replica.
    connection, _ = netpeer.dial(net.addresses["w2"], port, timeout_s=60.0)
    with connection:
        connection.sendall(f"source {SIZE}\n".encode())
        for chunk in netpeer.pattern(SIZE):
            received = bytearray()
            while len(received) < len(chunk):
                part = connection.recv(len(chunk) - len(received))
                assert part
                received += part
            assert received == chunk
        assert connection.recv(1) == b""


# ------------------------------------------------------------------------ client addresses


def test_kernel_plane_preserves_client_address(net: Net) -> None:
    if not net.is_kernel:
        pytest.skip("the relay data plane passes client addresses only via the PROXY protocol")
    port = net.port()
    publish = [ingress(port), ingress(port, Protocol.UDP)]
    net.peers("echo", replicas=2, publish=publish)
    for node in net.workers:
        for _ in range(4):
            # Binding to an address makes the kernel choose distinct ports. Otherwise it may use the
            # same port for two nodes, and a task cannot distinguish two such clients unless one
            # port is translated.
            source = net.own_address
            connection, words = netpeer.dial(net.addresses[node], port, source=source)
            with connection:
                assert words[2:] == [str(part) for part in connection.getsockname()]
        assert netpeer.ask_udp(net.addresses[node], port)[2] == net.own_address


@pytest.mark.parametrize("version", [ProxyProtocol.V1, ProxyProtocol.V2])
def test_proxy_protocol_passes_client_address(net: Net, version: ProxyProtocol) -> None:
    port = net.port()
    publish = [ingress(port, proxy_protocol=version)]
    echo = net.peers("echo", replicas=2, publish=publish, env={"PROXY_PROTOCOL": "1"})
    for node in net.workers:
        replicas = set()
        for _ in range(4):
            connection, words = netpeer.dial(net.addresses[node], port)
            with connection:
                assert words[2:] == [str(part) for part in connection.getsockname()]
            replicas.add(words[0])
        assert replicas == {f"{echo}.1", f"{echo}.2"}


def test_same_client_port_works_through_multiple_nodes(net: Net) -> None:
    port = net.port()
    net.peers("echo", node="w1", publish=[ingress(port)])
    opened: list[socket.socket] = []
    own_port = 0
    try:
        for node in net.workers:
            connection = socket.socket()
            opened.append(connection)
            connection.settimeout(10.0)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            connection.bind(("", own_port))
            own_port = connection.getsockname()[1]
            connection.connect((net.addresses[node], port))
            output = netpeer.hello(connection)
            if net.is_kernel:
                assert output[2] == net.own_address
            connection.sendall(b"echo\n")
        for number, connection in enumerate(opened):
            assert netpeer.said(connection, f"n{number}") == f"n{number}"
    finally:
        for connection in opened:
            connection.close()


def test_incoming_proxy_header_is_passed_on(net: Net) -> None:
    port = net.port()
    publish = [ingress(port, proxy_protocol=ProxyProtocol.V2, accepts_proxy_protocol=True)]
    net.peers("echo", publish=publish, env={"PROXY_PROTOCOL": "1"})
    for node in net.workers:
        target = (net.addresses[node], port)
        with socket.create_connection(target, timeout=10.0) as connection:
            connection.sendall(b"PROXY TCP4 203.0.113.7 198.51.100.1 4711 80\r\n")
            assert netpeer.hello(connection)[2:] == ["203.0.113.7", "4711"]
        # A connection without the header is reset.
        with socket.create_connection(target, timeout=10.0) as connection:
            connection.sendall(b"echo\n")
            with pytest.raises(ConnectionResetError):
                netpeer.hello(connection)


# ------------------------------------------------------------------------- kinds of ports


def test_host_mode_port_is_open_only_on_nodes_with_task(net: Net) -> None:
    port = net.port()
    publish = [
        replace(ingress(port, protocol), mode=PortMode.HOST)
        for protocol in (Protocol.TCP, Protocol.UDP)
    ]
    echo = net.peers("echo", replicas=2, publish=publish)
    nodes = net.nodes_of(echo)
    for node in net.workers:
        address = net.addresses[node]
        if node in nodes:
            assert {netpeer.greet(address, port)[1] for _ in range(3)} == {node}
            assert netpeer.ask_udp(address, port)[1] == node
        else:
            with pytest.raises(ConnectionRefusedError):
                netpeer.greet(address, port)


def test_tcp_and_udp_ports_with_same_number_are_independent(net: Net) -> None:
    port = net.port()
    over_tcp, over_udp = net.start(
        net.spec("tcp", publish=[ingress(port)]),
        net.spec("udp", publish=[ingress(port, Protocol.UDP)]),
    )
    for node in net.workers:
        assert netpeer.greet(net.addresses[node], port)[0] == f"{over_tcp}.1"
        assert netpeer.ask_udp(net.addresses[node], port)[0] == f"{over_udp}.1"


def test_port_is_closed_after_service_removal(net: Net) -> None:
    port = net.port()
    echo = net.peers("echo", publish=[ingress(port)])
    assert netpeer.greet(net.addresses["w3"], port)[0] == f"{echo}.1"
    net.remove(echo)
    net.settle()
    for node in net.workers:
        with pytest.raises(ConnectionRefusedError):
            netpeer.greet(net.addresses[node], port)


def test_many_concurrent_connections(net: Net) -> None:
    port = net.port()
    echo = net.peers("echo", replicas=3, publish=[ingress(port)])
    targets = [(net.addresses[node], port) for node in net.workers]
    load = netpeer.Load(targets, per_s=1000.0, threads=16)
    eventually(lambda: load.report()["total"] >= 500, 30.0, "500 connections")
    report = load.stop()
    assert report["failures"] == []
    assert set(report["by_name"]) == {f"{echo}.{n}" for n in (1, 2, 3)}


# ----------------------------------------------------------------------- unreachable ports


def wait_for_service(net: Net, name: str, within_s: int) -> tuple[int, str]:
    """Wait for a service with a no-op update, and return the command's exit code and stderr."""
    result = net.cluster.run("service", "update", name, "--timeout", f"{within_s}s")
    return result.returncode, result.stderr


def test_port_of_host_process_is_taken_over_only_on_request(net: Net) -> None:
    """Otherwise an upgrade of sshd could lock users out of the machine."""
    port = net.port()
    host, namespace = net.addresses["w2"], Path("/proc/self/ns/net")
    if net.is_kernel:
        host, namespace = "", net.namespace("w2")
    with run_in(namespace, socket.create_server, (host, port)):
        echo = net.create(net.spec("echo", publish=[ingress(port)])).name
        eventually(lambda: net.pids(echo), SETTLED_S, "the task is running")
        code, stderr = wait_for_service(net, echo, 5)
        assert (code, f"w2: port {port}: Address already in use" in stderr) == (3, True), stderr
        (row,) = net.cluster.rows("service", "ls", "--filter", f"name={echo}")
        assert row["converged"] is False

    def diagnose() -> str:
        return net.cluster.skep("why", echo)

    # The host process is down, as during an upgrade.
    reserved = f"port {port}: kept free for a program of this node"
    eventually(lambda: reserved in diagnose(), NOTICED_S, "the port is reserved")
    run_in(namespace, socket.create_server, (host, port)).close()
    (command,) = re.findall(r"skep (node update w2 [^;]+);", diagnose())
    words = command.split()
    net.cluster.skep(*words)
    try:
        assert wait_for_service(net, echo, 30)[0] == 0
        assert netpeer.greet(net.addresses["w2"], port)[0] == f"{echo}.1"
    finally:
        label = words[words.index("--label-add") + 1].partition("=")[0]
        net.cluster.skep("node", "update", "w2", "--label-rm", label)


def test_service_blocked_by_firewall_does_not_converge(net: Net) -> None:
    if not net.is_kernel:
        pytest.skip("the relay data plane does not forward packets")
    echo = net.peers("echo", publish=[ingress(net.port())])
    chain = "type filter hook forward priority 0; policy drop;"
    assert not net.on("w1", "nft", f"table ip other {{ chain cut {{ {chain} }}; }}").returncode
    try:
        # Existing ports are rechecked on the next change.
        unpublished = net.peers("other")
        message = "w1: table ip other, chain cut drops forwarded"
        eventually(
            lambda: message in wait_for_service(net, echo, 1)[1],
            NOTICED_S,
            "the firewall is reported",
        )
        assert wait_for_service(net, echo, 10)[0] == 3
        assert wait_for_service(net, unpublished, 30)[0] == 0
    finally:
        net.on("w1", "nft", "delete table ip other")
    assert wait_for_service(net, echo, 30)[0] == 0
