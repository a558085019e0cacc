"""Tests for clients whose packets are routed to a removed task, in real namespaces."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from skep.netproxy.kernel.ingress.adapters.ingress import DesiredIngress, Ingress
from skep.netproxy.kernel.ingress.core.table import Egress, IngressPort
from skep.netproxy.kernel.nft.adapters import conntrack
from skep.netproxy.kernel.vips.adapters.nft_vips import NftVips, unsupported_reason
from skep.netproxy.kernel.vips.core.scopes import TaskScope
from skep.netproxy.linux.netlink import Message, message
from tests.support.netns import needs_namespaces, run_in, unavailable_reason
from tests.unit.netproxy.kernel.ingress_lab import (
    CLIENT,
    DEADLINE_S,
    INTERFACE,
    NODES,
    OVERLAYS,
    IngressLab,
    exchange,
    ingress_lab,
)

SKIP_REASON = unavailable_reason() or unsupported_reason() or ""
pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(bool(SKIP_REASON), reason=SKIP_REASON),
]
PORT, VIP = 8000, "10.255.0.200"
TASK_NODES = {"a": "n2", "b": "n3", "c": "n1"}
DROP_ALL = (
    "table ip silence { chain in { type filter hook prerouting priority -400; policy drop; }; }"
)


@pytest.fixture
def lab() -> Iterator[IngressLab]:
    """Yield a lab with three tasks that serve on port 80."""
    with ingress_lab() as new_lab:
        for task, node in TASK_NODES.items():
            new_lab.add_task(task, node)
        yield new_lab


def blackhole_task(lab: IngressLab) -> None:
    """Make task "a" drop all packets, like a task on a lost node."""
    lab.lab.command(lab.path("a"), "nft", DROP_ALL)


class PublishedPort:
    """Port 8000, published on all nodes."""

    def __init__(self, lab: IngressLab) -> None:
        self._lab = lab
        self._ingresses = {node: Ingress(node, lab.node(node), INTERFACE) for node in NODES}
        self.client = lab.path(CLIENT)
        self.address = lab.lab.address("n1")
        self.client_address = lab.lab.address(CLIENT)

    def route_to(self, *tasks: str) -> None:
        port = IngressPort("tcp", PORT, 80, tuple(self._lab.addresses[task] for task in tasks))
        egress, routes = Egress((), OVERLAYS, (4789,)), self._lab.routes()
        for node, ingress in self._ingresses.items():
            local_tasks = self._lab.tasks(
                *(task for task, task_node in TASK_NODES.items() if task_node == node)
            )
            assert ingress.apply(DesiredIngress((port,), egress, routes, local_tasks)) == ()


class VirtualAddress:
    """A virtual IP in the namespace of task "c"."""

    def __init__(self, lab: IngressLab) -> None:
        self._lab = lab
        self._vips = NftVips("n1")
        self.client = lab.path("c")
        self.client_address = lab.addresses["c"]

    def route_to(self, *tasks: str) -> None:
        backends = {(1, VIP): tuple(self._lab.addresses[task] for task in tasks)}
        scope = TaskScope(str(self.client), 0, ((1, "10.255.0.0/24"),))
        assert self._vips.apply(backends, {"c": scope}, is_all=False) == ()


def start_connecting(namespace: Path, address: str, port: int) -> socket.socket:
    """Start a non-blocking connect and return the socket once its SYN has been sent."""

    def begin() -> socket.socket:
        sock = socket.socket()
        sock.setblocking(False)
        sock.connect_ex((address, port))
        sock.settimeout(DEADLINE_S)
        return sock

    return run_in(namespace, begin)


def test_pending_connection_to_published_port_moves_when_task_is_removed(
    lab: IngressLab,
) -> None:
    port = PublishedPort(lab)
    port.route_to("a")
    blackhole_task(lab)
    with start_connecting(port.client, port.address, PORT) as attempt:
        port.route_to("b")
        assert exchange(attempt) == f"b {port.client_address}"


def test_pending_connection_to_vip_moves_when_task_is_removed(
    lab: IngressLab,
) -> None:
    vip = VirtualAddress(lab)
    vip.route_to("a")
    blackhole_task(lab)
    with start_connecting(vip.client, VIP, 80) as attempt:
        vip.route_to("b")
        assert exchange(attempt) == f"b {vip.client_address}"


def test_response_in_flight_is_waited_for(lab: IngressLab, monkeypatch: pytest.MonkeyPatch) -> None:
    port = PublishedPort(lab)
    port.route_to("a")
    blackhole_task(lab)
    responses = []
    with start_connecting(port.client, port.address, PORT) as attempt:

        def respond(_: float) -> None:
            lab.lab.command(lab.path("a"), "nft", "delete table ip silence")
            responses.append(exchange(attempt))

        monkeypatch.setattr(conntrack, "time", SimpleNamespace(sleep=respond))
        port.route_to("b")
        responses.append(exchange(attempt))
    assert responses == [f"a {port.client_address}"] * 2


def test_established_connections_survive_when_kernel_ignores_dump_filter(
    lab: IngressLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_all(*_: object) -> Message:
        return message(conntrack._GET, 0, conntrack._FAMILY)

    monkeypatch.setattr(conntrack, "_request", list_all)
    port = PublishedPort(lab)
    port.route_to("a")
    with start_connecting(port.client, port.address, PORT) as old:
        assert exchange(old) == f"a {port.client_address}"
        blackhole_task(lab)
        with start_connecting(port.client, port.address, PORT) as attempt:
            port.route_to("b")
            assert exchange(attempt) == f"b {port.client_address}"
        lab.lab.command(lab.path("a"), "nft", "delete table ip silence")
        assert exchange(old) == f"a {port.client_address}"
