"""Tests for the whole kernel data plane on one lab node: restarts, modes and counters."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from skep.domain.base import ServiceId, TaskId, replace
from skep.domain.messages.attach import AttachRequest
from skep.domain.rows.objects import Attachment
from skep.domain.spec.service import Port, Protocol
from skep.errors import Rejected, Retryable
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.core.stats import Stats
from skep.netproxy.kernel.adapters import cleanup
from skep.netproxy.kernel.adapters.plane import KernelPlane
from skep.netproxy.kernel.bpf.adapters import bpf, classifier
from skep.netproxy.kernel.bpf.core import Assembler, Register
from skep.netproxy.kernel.ingress.adapters import ingress
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.kernel.vips.adapters import bpf_vips
from skep.netproxy.kernel.vips.adapters import modes as vipmodes
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import Netlink
from tests.support.netns import lab, needs_namespaces, run_in
from tests.unit.netproxy.kernel.lab import Task
from tests.unit.netproxy.kernel.plane_node import (
    DEADLINE_S,
    PORT,
    PUBLISHED,
    VIP,
    Node,
    _snapshot,
    needs_bpf,
    request,
)
from tests.unit.netproxy.kernel.snapshots import APP, HERE, INGRESS, NETWORKS, SECRET, WEB, task

pytestmark = [pytest.mark.process, needs_namespaces()]

BACKENDS = ("10.0.1.11", "10.0.1.12")
OTHER = "10.0.1.3"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with lab(2) as machine:
        test_node = Node(machine, tmp_path)
        try:
            yield test_node
        finally:
            test_node.close()


@contextlib.contextmanager
def connecting(client: Task, address: str) -> Iterator[Callable[[], None]]:
    """Connect continuously in the background, and assert that no connection fails.

    The yielded function waits until more connections have been made.
    """
    failures: list[object] = []
    count = [0]
    stop = threading.Event()

    def connect() -> None:
        while not stop.is_set() and not failures:
            results = client.call("loop", address, PORT, 10)
            failures.extend(server for *_, server in results if server not in BACKENDS)
            count[0] += len(results)

    def wait_for_more() -> None:
        before, deadline = count[0], time.monotonic() + DEADLINE_S
        while count[0] < before + 20 and not failures:
            assert time.monotonic() < deadline
            stop.wait(0.005)

    thread = threading.Thread(target=connect)
    thread.start()
    try:
        wait_for_more()
        yield wait_for_more
        wait_for_more()
    finally:
        stop.set()
        thread.join()
    assert failures == []


def responders(client: Task, address: str, times: int = 8) -> set[str]:
    return {
        result if isinstance(result, str) else result[0]
        for result in client.call("connect", address, PORT, times)
    }


MODES = [pytest.param("bpf", marks=needs_bpf), "nft"]


@pytest.mark.parametrize("mode", MODES)
def test_restart_does_not_disrupt_tasks_that_are_not_reattached_yet(node: Node, mode: str) -> None:
    async def scenario() -> None:
        plane = await node.open_plane(mode)
        await node.apply(plane)
        await node.attach(plane, 11, 12)
        await node.apply(plane)
        node.serve(11, 12)
        client = node.client(12, is_in_cgroup=mode == "bpf")
        assert responders(client, VIP) == set(BACKENDS)
        with connecting(client, VIP) as wait_for_more:
            await plane.close(0)
            new_plane = await node.open_plane(mode)
            tasks = frozenset((TaskId("t11"), TaskId("t12")))
            node.snapshot = dataclasses.replace(node.snapshot, tasks=tasks)
            # First attach a task without networks, then a task other than the client.
            await new_plane.attach(
                AttachRequest(task_id=TaskId("t90"), service_id=ServiceId("x"), service_name="x"),
                ClusterSnapshot(),
            )
            await asyncio.to_thread(wait_for_more)
            await node.attach(new_plane, 11)
            await asyncio.to_thread(wait_for_more)
            assert _published_port_responder(node) in {b"10.255.1.11", b"10.255.1.12"}
            await node.attach(new_plane, 12)
            await node.apply(new_plane)
            await asyncio.to_thread(wait_for_more)
        assert await new_plane.differences() == ()
        await new_plane.close(0)

    node.run(scenario)


def _attach_http_programs() -> None:
    """Attach a program that does nothing where 0.4.0 attached those that rewrote responses."""
    code = Assembler()
    code.compute(Register.R0, "=", -1)
    code.exit()
    program = bpf.load_program("skepk", code.assemble({}), bpf.PACKETS)
    with Netlink() as netlink, pytest.MonkeyPatch.context() as patch:
        for index, _ in socket.if_nameindex()[1:]:
            for direction, priority in zip(classifier.Direction, (0x5CE6, 0x5CE4), strict=True):
                patch.setattr(classifier, "_PRIORITY", priority)
                classifier.attach(netlink, index, direction, program, "skepk")
    os.close(program)


def _show_filters() -> str:
    return "".join(
        subprocess.check_output(("tc", "filter", "show", "dev", name, direction), text=True)
        for _, name in socket.if_nameindex()
        for direction in ("ingress", "egress")
    )


@needs_bpf
def test_upgrade_detaches_only_the_http_programs_from_running_tasks(node: Node) -> None:
    paths = [node.path(11), node.path(12)]

    async def scenario() -> None:
        plane = await node.open_plane("bpf", "bpf")
        await node.attach(plane, 11, 12)
        await node.apply(plane)
        await plane.close(0)
        others = [netns.run_inside(path, _show_filters) for path in paths]
        assert all(others)
        for path in paths:
            netns.run_inside(path, _attach_http_programs)
            assert "skepk" in netns.run_inside(path, _show_filters)
        plane = await node.open_plane("bpf", "bpf")
        await plane.close(0)
        assert [netns.run_inside(path, _show_filters) for path in paths] == others

    node.run(scenario)


@pytest.mark.parametrize("mode", MODES)
def test_running_tasks_reach_subnets_added_to_their_networks(node: Node, mode: str) -> None:
    grown = {
        APP: replace(NETWORKS[APP], extra_subnets=("10.9.16.0/20",)),
        INGRESS: replace(NETWORKS[INGRESS], extra_subnets=("10.8.0.0/16",)),
    }
    attachments = (
        Attachment(network_id=APP, address="10.9.16.50"),
        Attachment(network_id=INGRESS, address="10.8.0.50"),
    )
    late = replace(task(50, HERE), attachments=attachments)
    vips = (replace(WEB.vips[0], address="10.9.16.2"),)
    far = replace(WEB, service_id=ServiceId("far"), name="far", endpoints=(late,), vips=vips)

    async def scenario() -> None:
        plane = await node.open_plane(mode)
        await node.apply(plane)
        await node.attach(plane, 11, 12)
        await node.apply(plane)
        node.serve(11, 12)
        client = node.client(12, is_in_cgroup=mode == "bpf")
        attach_request = replace(request(50), attachments=attachments)
        with pytest.raises(Retryable, match=r"10\.9\.16\.50 is not in any subnet of network app"):
            await plane.attach(attach_request, node.snapshot)
        with connecting(client, VIP) as wait_for_more:
            node.snapshot = _snapshot(node.machine, replace(WEB, ports=()), far)
            node.snapshot = dataclasses.replace(node.snapshot, networks=grown)
            await node.apply(plane)
            await asyncio.to_thread(wait_for_more)
            await plane.attach(attach_request, node.snapshot)
            await node.apply(plane)
        server = node.client(50, is_in_cgroup=mode == "bpf")
        node.servers.append(node.client(50, is_in_cgroup=False))
        node.servers[-1].call("serve", ("10.9.16.50", "10.8.0.50"), PORT)
        assert responders(client, "10.9.16.2") == {"10.9.16.50"}
        assert responders(server, VIP) == set(BACKENDS)
        assert _published_port_responder(node) == b"10.8.0.50"
        assert await plane.differences() == ()
        await plane.close(0)

    node.run(scenario)


def test_task_on_encrypted_network_waits_for_encryption_support(node: Node) -> None:
    async def scenario() -> None:
        plane = await node.open_plane("nft")
        node.snapshot = dataclasses.replace(
            node.snapshot, networks={**NETWORKS, SECRET.network_id: SECRET}
        )
        attachments = (Attachment(network_id=SECRET.network_id, address="10.0.9.11"),)
        attach_request = replace(request(11), attachments=attachments)
        with pytest.raises(
            Retryable, match=r"network secret is encrypted, .*: support was not checked"
        ):
            await plane.attach(attach_request, node.snapshot)
        assert "encryption: none: support was not checked" in plane.facts()
        await plane.close(0)

    node.run(scenario)


def _published_port_responder(node: Node) -> bytes:
    """Return the address of the task that responds on the node's published port."""

    def ask() -> bytes:
        address = (node.machine.address("n1"), PUBLISHED)
        with socket.create_connection(address, timeout=5) as connection:
            return connection.recv(100)

    return node.machine.run("n2", ask)


@needs_bpf
def test_modes_are_switched_without_a_gap(node: Node) -> None:
    async def restarted(plane: KernelPlane, mode: str, *numbers: int) -> KernelPlane:
        await plane.close(0)
        new_plane = await node.open_plane(mode)
        await node.attach(new_plane, *numbers)
        await node.apply(new_plane)
        return new_plane

    async def scenario() -> None:
        plane = await node.open_plane("bpf")
        await node.apply(plane)
        await node.attach(plane, 11, 12)
        await node.apply(plane)
        node.serve(11, 12)
        first = node.client(12, is_in_cgroup=True)
        with connecting(first, VIP) as wait_for_more:
            plane = await restarted(plane, "nft", 11, 12)
            await asyncio.to_thread(wait_for_more)
            assert f"cgroup {node.cgroup} (0 BPF programs)" in cleanup.list_resources(node.config)
            # A task started in nft mode is not in the cgroup, and never will be.
            await node.attach(plane, 13)
            await node.apply(plane)
            second = node.client(13, is_in_cgroup=False)
            with connecting(second, VIP) as wait_for_second:
                plane = await restarted(plane, "bpf", 11, 12, 13)
                await asyncio.to_thread(wait_for_second)
                # Later changes must apply to such tasks too.
                other = replace(
                    WEB,
                    service_id=ServiceId("other"),
                    name="other",
                    ports=(),
                    vips=(replace(WEB.vips[0], address=OTHER),),
                )
                await node.apply(plane, WEB, other)
                in_cgroup = node.client(12, is_in_cgroup=True)
                assert responders(in_cgroup, OTHER) == set(BACKENDS)
                outside = node.client(13, is_in_cgroup=False)
                assert responders(outside, OTHER) == set(BACKENDS)
        await node.attach(plane, 14)
        await node.apply(plane)
        third = node.client(14, is_in_cgroup=True)
        assert responders(third, VIP) == set(BACKENDS)
        assert _tables(node, 14) == set()
        assert _tables(node, 13) != set()
        plane = await restarted(plane, "nft", 11, 12, 13, 14)
        assert responders(third, VIP) == set(BACKENDS)
        await plane.close(0)

    node.run(scenario)


def _tables(node: Node, number: int) -> set[str]:
    """Return the VIP tables in a task's namespace."""
    command = ["nsenter", f"--net={node.path(number)}", "nft", "list", "tables"]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    return {line for line in result.stdout.splitlines() if "skepvip" in line}


def test_published_udp_server_can_send_queries_from_its_own_port(node: Node) -> None:
    """DNS servers do this. The queries leave through the ingress network, as responses do."""

    async def scenario() -> None:
        plane = await node.open_plane("nft")
        port = Port(target=53, published=5353, protocol=Protocol.UDP)
        await node.apply(plane, replace(WEB, ports=(port,), endpoints=(task(11, HERE),)))
        await node.attach(plane, 11)
        await node.apply(plane)
        remote = node.machine.run("n2", _datagram_socket, node.machine.address("n2"), 0)
        server = run_in(node.path(11), _datagram_socket, "0.0.0.0", 53)
        with remote, server:
            server.sendto(b"who?", remote.getsockname())
            question, peer = remote.recvfrom(100)
            assert (question, peer[0]) == (b"who?", node.machine.address("n1"))
            remote.sendto(b"me", peer)
            assert server.recv(100) == b"me"
            # The server is still reachable through the published port.
            client_socket = node.machine.run("n2", _datagram_socket, node.machine.address("n2"), 0)
            with client_socket:
                client_socket.sendto(b"again", (node.machine.address("n1"), 5353))
                data, client = server.recvfrom(100)
                assert (data, client) == (b"again", client_socket.getsockname())
                server.sendto(b"yes", client)
                assert client_socket.recvfrom(100) == (b"yes", (node.machine.address("n1"), 5353))
        await plane.close(0)

    node.run(scenario)


def test_published_port_gives_internal_networks_no_egress(node: Node) -> None:
    async def scenario() -> None:
        plane = await node.open_plane("nft")
        await node.apply(plane)
        networks = {**NETWORKS, APP: replace(NETWORKS[APP], is_internal=True)}
        previous = node.snapshot
        node.snapshot = ClusterSnapshot(
            8, previous.services, previous.nodes, networks, frozenset(networks)
        )
        await node.apply(plane)
        await node.attach(plane, 11, 12)
        await node.apply(plane)
        node.serve(11, 12)
        assert _published_port_responder(node) in {b"10.255.1.11", b"10.255.1.12"}
        with node.machine.run(
            "n2", socket.create_server, (node.machine.address("n2"), 0)
        ) as remote:

            def connect_out(source: str) -> None:
                socket.create_connection(remote.getsockname(), 0.3, (source, 0)).close()

            for source in ("10.255.1.11", ""):
                with pytest.raises(OSError, match=r"timed out|unreachable"):
                    run_in(node.path(11), connect_out, source)
        await plane.close(0)

    node.run(scenario)


def test_subnet_of_one_network_does_not_block_egress_from_another(node: Node) -> None:
    """Deployers choose subnets, and one may contain a server that other tasks need."""

    async def scenario() -> None:
        plane = await node.open_plane("nft")
        await node.apply(plane)
        remote_address = node.machine.address("n2")
        overlapping = replace(SECRET, subnet=f"{remote_address}/31", is_encrypted=False)
        networks = {**NETWORKS, overlapping.network_id: overlapping}
        previous = node.snapshot
        node.snapshot = ClusterSnapshot(
            8, previous.services, previous.nodes, networks, frozenset(networks)
        )
        await node.apply(plane)
        await node.attach(plane, 11)
        await node.apply(plane)
        with node.machine.run("n2", socket.create_server, (remote_address, 0)) as server:
            target = server.getsockname()
            with run_in(node.path(11), socket.create_connection, target, 2.0):
                connected, peer = server.accept()
                connected.close()
        assert peer[0] == node.machine.address("n1")
        await plane.close(0)

    node.run(scenario)


def _datagram_socket(host: str, port: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.settimeout(5)
    sock.bind((host, port))
    return sock


@needs_bpf
def test_counters_are_reported_by_service(node: Node) -> None:
    async def scenario() -> None:
        plane = await node.open_plane("bpf", counts_traffic=True)
        await node.apply(plane)
        await node.attach(plane, 11, 12)
        empty = replace(
            WEB,
            service_id=ServiceId("empty"),
            name="empty",
            ports=(),
            vips=(replace(WEB.vips[0], address=OTHER),),
        )
        await node.apply(plane, WEB)
        snapshot = node.snapshot
        services = {**snapshot.services, empty.service_id: replace(empty, endpoints=())}
        await plane.apply(dataclasses.replace(snapshot, version=8, services=services))
        node.serve(11, 12)
        client = node.client(12, is_in_cgroup=True)
        before = plane.stats()
        assert before.vips["web"].connections == before.vips["empty"].refused == 0
        assert responders(client, VIP, 5) <= set(BACKENDS)
        assert responders(client, OTHER, 3) == {"ConnectionRefusedError"}
        assert _published_port_responder(node)
        stats = await asyncio.to_thread(_wait_for_stats, plane, 5)
        assert stats.vips["web"].connections == 5
        assert stats.vips["empty"].refused == 3
        traffic = stats.traffic["web"]
        assert traffic.established == 5
        assert traffic.round_trip_s > 0
        # Each response consists of the backend's address and a FIN.
        assert traffic.from_task_bytes >= 5 * len(BACKENDS[0])
        [port] = stats.ports
        assert (port.service_name, port.port, port.connections) == ("web", "8080/tcp", 1)
        assert port.packets >= 6
        assert port.bytes > 6 * 40
        assert stats.strays == 0
        await plane.close(0)
        # After closing, the plane reports the counters that it last read.
        assert plane.stats() == stats

    node.run(scenario)


def _wait_for_stats(plane: KernelPlane, closed: int) -> Stats:
    """Return the counters once the kernel has seen `closed` connections close."""
    deadline = time.monotonic() + DEADLINE_S
    while True:
        stats = plane.stats()
        # Bytes are counted only when a connection closes.
        if stats.traffic["web"].from_client_bytes >= closed or time.monotonic() > deadline:
            return stats
        time.sleep(0.01)


def test_only_one_netproxy_runs_per_node(node: Node) -> None:
    async def scenario() -> None:
        plane = await node.open_plane("auto")
        with pytest.raises(
            Rejected, match=f"another netproxy for node {node.name} is already running"
        ):
            await node.open_plane("auto")
        await plane.close(0)
        await (await node.open_plane("auto")).close(0)

    node.run(scenario)


def test_nft_mode_disables_per_destination_tcp_timestamp_offsets(node: Node) -> None:
    async def scenario() -> None:
        plane = await node.open_plane("nft")
        await node.apply(plane)
        await node.attach(plane, 11)
        await node.apply(plane)
        text = netns.run_inside(node.path(11), Path("/proc/sys/net/ipv4/tcp_timestamps").read_text)
        assert text.strip() == "2"
        await plane.close(0)

    node.run(scenario)


def test_partially_created_sandbox_is_completed(node: Node) -> None:
    async def scenario() -> None:
        # Simulate a crash between creating the file and mounting the namespace on it.
        node.config.tasks.mkdir(parents=True)
        node.config.sandbox.touch()
        node.path(11).touch()
        plane = await node.open_plane("nft")
        await node.apply(plane)
        await node.attach(plane, 11, 12)
        await node.apply(plane)
        node.serve(11, 12)
        assert responders(node.client(12, is_in_cgroup=False), VIP) == set(BACKENDS)
        assert await plane.differences() == ()
        await plane.close(0)

    node.run(scenario)


def test_missing_library_is_reported_before_anything_is_created(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ingress, "Nft", lambda: Nft("libnftables-of-nobody.so"))

    async def scenario() -> None:
        with pytest.raises(Rejected, match="apt-get install libnftables1"):
            await node.open_plane("auto")
        assert not node.config.home.exists()

    node.run(scenario)


def test_reason_for_not_using_bpf_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bpf_vips, "unsupported_reason", lambda: "this kernel is too old")
    chosen = vipmodes.choose("skt-x", "auto")
    assert (chosen.name, chosen.fallback_reason) == (
        "nft",
        "BPF unavailable: this kernel is too old",
    )
    assert vipmodes.choose("skt-x", "nft").fallback_reason is None
    with pytest.raises(Rejected, match="too old; use --vip nft instead"):
        vipmodes.choose("skt-x", "bpf")


def test_network_admin_is_unguarded_only_on_its_own_networks(node: Node) -> None:
    async def scenario() -> None:
        plane = await node.open_plane("nft")
        await node.apply(plane)
        await node.attach(plane, 11)
        await plane.attach(replace(request(12), is_network_admin=True), node.snapshot)
        await node.apply(plane)
        assert await plane.differences() == ()
        await plane.close(0)

    node.run(scenario)
    links = node.machine.command(node.config.sandbox, "ip", "link").split()
    assert [alias for alias in links if "unguarded" in alias] == [
        f"skep:{node.name}:task=t12:net={APP}:ip=10.0.1.12:unguarded=1"
    ]
