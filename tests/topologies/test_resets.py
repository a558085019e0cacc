"""Idle connections to tasks that disappear without closing them."""

from __future__ import annotations

import contextlib
import json
import select
import socket
from collections.abc import Iterator
from functools import partial

import pytest

from tests.support import netpeer
from tests.support.local_cluster import eventually
from tests.support.netns import Host
from tests.support.traefik import install_traefik
from tests.topologies.lab.mesh import Task
from tests.topologies.lab.peers import PORT, TARGET, peer_service
from tests.topologies.lab.topology import Topology

WITHIN_S = 60.0
DB_PORT = PORT + 1
# Starts a response for each request, and never ends it.
STREAMING_SERVER = """
import socket
listener, held = socket.create_server(("", 8000)), []
while True:
    held.append(listener.accept()[0])
    if held[-1].recv(4096):
        held[-1].sendall(b"HTTP/1.1 200 OK\\r\\nTransfer-Encoding: chunked\\r\\n\\r\\n")
        held[-1].sendall(b"1\\r\\n.\\r\\n")
"""


class Clients:
    """A cluster in which `app_db` runs on w2, and has clients of every kind on and through w1."""

    def __init__(self, topology: Topology, stack: contextlib.ExitStack, mode: str) -> None:
        self._topology, self._stack = topology, stack
        self.m1, self.w1, self.w2 = (topology.add_server(name) for name in ("m1", "w1", "w2"))
        # With this timeout, no reset can come from the node being marked down.
        self.m1.skep("init", "--no-mesh", "--node-timeout", "5m")
        self.w1.join(self.m1)
        self.w2.join(self.m1)
        for worker in (self.w1, self.w2) if mode == "nft" else ():
            path = worker.disk / "etc/skep/netproxy.json"
            path.write_text(json.dumps(json.loads(path.read_text()) | {"vip": mode, "ports": mode}))
            worker.shell("systemctl restart skep-netproxy")
        check = {"x-probe": {"tcp": TARGET}, "interval": "1s", "retries": 60}
        services = {
            name: peer_service(
                ports=[f"{port}:{TARGET}"],
                healthcheck=check,
                deploy={"placement": {"constraints": [f"node.hostname=={node}"]}},
            )
            for name, port, node in (("web", PORT, "w1"), ("db", DB_PORT, "w2"))
        }
        # The tasks of a numbered slot inherit its addresses.
        services["db"]["volumes"] = ["data:/srv"]
        volumes = {"data": {"name": "data-{{.Task.Slot}}"}}
        self.m1.deploy("app", {"services": services, "volumes": volumes})
        self.task = Task(self._dial(topology.client, self.w1.address, PORT, b"order\n"))

    def open(self, key: str) -> list[socket.socket]:
        """Open two connections in the task, and return those of the other clients."""
        for name in ("db", "tasks.db"):
            self.task.order("hold", host=name, port=TARGET, key=f"{key} {name}")
        ingress = self.w1.configure("ip -4 -br addr show skep-ing").split()[2].rpartition(".")[0]
        words = self.w2.task_namespace().configure("ip -4 -br addr").split()
        address = next(word for word in words if word.startswith(f"{ingress}.")).partition("/")[0]
        return [
            self._dial(self._topology.client, self.w1.address, DB_PORT),
            self._dial(self.w1, self.w1.address, DB_PORT),
            # The relay serves the loopback address, and the ingress router connects directly.
            self._dial(self.w1, "127.0.0.1", DB_PORT),
            self._dial(self.w1, address, TARGET),
        ]

    def count_in_task(self) -> int:
        """Return the number of the task's connections to `app_db`, without using them."""
        command = f"ss -Htn state established dport = :{TARGET}"
        return len(self.w1.task_namespace().configure(command).splitlines())

    def is_serving(self) -> bool:
        with contextlib.suppress(OSError):
            self.task.order("touch", host="db", port=TARGET)
            return True
        return False

    def _dial(self, host: Host, address: str, port: int, mode: bytes = b"echo\n") -> socket.socket:
        connection = self._stack.enter_context(host.call(lambda: netpeer.dial(address, port)[0]))
        connection.sendall(mode)
        return connection


@contextlib.contextmanager
def start_clients(topology: Topology, mode: str = "bpf") -> Iterator[Clients]:
    with contextlib.ExitStack() as stack:
        yield Clients(topology, stack, mode)


def list_ended(connections: list[socket.socket]) -> list[socket.socket]:
    return select.select(connections, (), (), 0)[0]


@pytest.mark.parametrize("mode", ["bpf", "nft"])
def test_idle_connections_are_reset_after_a_short_power_cut(topology: Topology, mode: str) -> None:
    with start_clients(topology, mode) as clients:
        w1, w2 = clients.w1, clients.w2
        old = clients.open("first")
        w2.power_off()
        assert not clients.is_serving()
        assert (list_ended(old), clients.count_in_task()) == ([], 2), "the cut was not silent"
        w2.power_on()
        eventually(lambda: list_ended(old) == old and not clients.count_in_task(), WITHIN_S)

        # This time, netproxy learns of the loss when the successor already has connections.
        eventually(clients.is_serving, WITHIN_S)
        old = clients.open("second")
        w1.shell("systemctl stop skep-netproxy")
        w2.power_off()
        w2.power_on()
        eventually(clients.is_serving, WITHIN_S)
        clients.task.order("hold", host="db", port=TARGET, key="new")
        assert clients.count_in_task() == 3
        with topology.client.call(lambda: netpeer.dial(w1.address, DB_PORT)[0]) as new:
            new.sendall(b"echo\n")
            w1.shell("systemctl start skep-netproxy")
            eventually(lambda: list_ended(old) == old and clients.count_in_task() == 1, WITHIN_S)
            assert netpeer.said(new, "open") == "open"
        assert clients.task.order("say", key="new", text="open") == "open"


def test_connections_are_reset_only_when_a_stopping_task_is_gone(topology: Topology) -> None:
    with start_clients(topology) as clients:
        connections = clients.open("held")
        clients.m1.skep("service", "scale", "--detach", "app_db=0")
        # The task keeps serving its connections during its grace period.
        eventually(lambda: not clients.is_serving(), WITHIN_S)
        clients.w2.task_namespace().nft(
            "table inet silent { chain out { type filter hook output priority 0; "
            "tcp flags & (fin | rst) != 0 drop; }; }"
        )
        assert [netpeer.said(connection, "open") for connection in connections] == ["open"] * 4
        assert clients.task.order("say", key="held db", text="open") == "open"
        eventually(
            lambda: list_ended(connections) == connections and not clients.count_in_task(), WITHIN_S
        )


def test_router_ends_a_streaming_response_after_a_short_power_cut(topology: Topology) -> None:
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    m1.skep("init", "--no-mesh", "--node-timeout", "5m")
    w1.join(m1)
    m1.skep("ingress", "enable", "--program", install_traefik())
    services = {
        node: {
            "command": ["/usr/bin/python3", "-S", "-c", STREAMING_SERVER],
            "x-http": {"host": f"{node}.example.org", "port": 8000},
            "deploy": {"placement": {"constraints": [f"node.hostname=={node}"]}},
        }
        for node in ("m1", "w1")
    }
    m1.deploy("app", {"services": services})
    with contextlib.ExitStack() as stack:
        streams: dict[str, socket.socket] = {}

        def is_streaming(node: str) -> bool:
            dial = partial(socket.create_connection, (m1.address, 80), WITHIN_S)
            streams[node] = stack.enter_context(topology.client.call(dial))
            streams[node].sendall(f"GET / HTTP/1.1\r\nHost: {node}.example.org\r\n\r\n".encode())
            with streams[node].makefile("rb") as lines:
                return b" 200 " in lines.readline() and b".\r\n" in lines

        eventually(lambda: is_streaming("m1") and is_streaming("w1"), WITHIN_S)
        w1.power_off()
        assert not list_ended([*streams.values()]), "the cut was not silent"
        w1.power_on()
        eventually(lambda: list_ended([*streams.values()]) == [streams["w1"]], WITHIN_S)
        eventually(lambda: is_streaming("w1"), WITHIN_S)
