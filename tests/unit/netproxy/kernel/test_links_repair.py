"""Tests for the link layer on the real kernel after restarts, failures and removals."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.adapters.cleanup import clean_links
from skep.netproxy.kernel.links.core.names import GATEWAY_BRIDGE, HOST_INGRESS
from skep.netproxy.kernel.links.core.overlay_plan import desired_overlays
from skep.netproxy.kernel.links.core.overlays import Bridge, Peer, TaskLink, Vxlan, diff
from skep.netproxy.linux import netns
from tests.support.local_cluster import eventually
from tests.support.netns import Lab, lab, needs_namespaces
from tests.unit.netproxy.kernel.support import (
    DEADLINE_S,
    NO_RESPONSE_TIMEOUT_S,
    Node,
    connect,
    dial,
    exchange,
    interfaces,
    link,
    network,
    ping,
    run_sync,
    running_nodes,
    serve,
)

pytestmark = needs_namespaces()

A, B = network("net-a", 4097), network("net-b", 4098)


@pytest.fixture
def machine() -> Iterator[Lab]:
    with lab(3) as new_lab:
        yield new_lab


@pytest.fixture
def nodes(machine: Lab, tmp_path: Path) -> Iterator[list[Node]]:
    with running_nodes(machine, tmp_path) as lab_nodes:
        yield lab_nodes


@pytest.fixture
def single_node(tmp_path: Path) -> Iterator[Node]:
    """Yield the only node of a single-node lab."""
    with lab(1) as machine, running_nodes(machine, tmp_path) as lab_nodes:
        yield lab_nodes[0]


def mounts_below(directory: Path) -> list[str]:
    return [
        line
        for line in Path("/proc/self/mounts").read_text().splitlines()
        if str(directory) in line
    ]


def test_restart_changes_nothing_and_interrupts_nothing(nodes: list[Node]) -> None:
    node1, node2, _ = nodes
    net = network("net-a", 4097, internal=False)
    connect(nodes, [net], {"net-a 10.0.1.11": "n1", "net-a 10.0.1.12": "n2"})
    first = node1.attach("t1", link("net-a", "10.0.1.11"))
    second = node2.attach("t2", link("net-a", "10.0.1.12"))
    cookies = [node1.tasks["t1"]]
    run_sync(node1.links.ensure_ingress(TaskLink("net-a", "10.0.1.250", 24, HOST_INGRESS)))
    before = node1.sandbox()
    server = serve(second, "10.0.1.12")
    with server, dial(first, "10.0.1.12") as client, server.accept()[0] as accepted:
        exchange(client, accepted, b"before")
        node1.restart()
        observed = run_sync(node1.links.observe()).overlays
        underlay = node1.links._parts[0].underlay
        desired, _ = desired_overlays(node1.networks, node1.peers, underlay, observed)
        assert diff(desired, observed) == []
        assert list(run_sync(node1.links.attached())) == cookies
        assert node1.differences() == ()
        assert node1.apply() == ()
        run_sync(node1.links.ensure_ingress(TaskLink("net-a", "10.0.1.250", 24, HOST_INGRESS)))
        assert (
            run_sync(node1.links.attach("t1", [link("net-a", "10.0.1.11")], has_egress=True))
            == cookies[0]
        )
        assert node1.sandbox() == before
        exchange(client, accepted, b"after")


def test_drift_is_reported_and_repaired(nodes: list[Node], machine: Lab) -> None:
    node1, node2, _ = nodes
    connect(nodes, [A], {"net-a 10.0.1.11": "n1", "net-a 10.0.1.12": "n2"})
    first = node1.attach("t1", link("net-a", "10.0.1.11"))
    node2.attach("t2", link("net-a", "10.0.1.12"))
    bridge = next(name for name in node1.sandbox() if name.startswith("skb-"))
    machine.command(node1.config.sandbox, "ip", "link", "delete", bridge)
    tasks = {"t1": [link("net-a", "10.0.1.11")], "t9": [link("net-a", "10.0.1.19")]}
    problems = list(map(str, run_sync(node1.links.differences(node1.plan, tasks))))
    assert "network net-a: bridge is missing" in problems
    assert "task t9: network namespace is missing" in problems
    assert node1.apply() == ()
    assert ping(first, "10.0.1.12") is not None


def test_egress_is_repaired(single_node: Node) -> None:
    connect([single_node], [network("net-a", 4097, internal=False)], {})
    path = single_node.attach("t1", link("net-a", "10.0.1.11"))
    host = single_node.config.namespace
    assert host is not None
    single_node.lab.command(host, "ip", "link", "delete", "skep-gw")
    assert single_node.differences() == (
        "published ports: networks: interface skep-gw is missing on this node",
    )
    run_sync(single_node.links.repair_egress())
    assert single_node.differences() == ()
    assert ping(path, single_node.links.gateway.address) is not None


def test_detached_task_is_cleaned_up(single_node: Node, tmp_path: Path) -> None:
    connect([single_node], [network("net-a", 4097, internal=False), B], {})
    baseline = single_node.sandbox()
    links = (link("net-a", "10.0.1.11"), link("net-b", "10.0.1.11", "eth1"))
    path = single_node.attach("t1", *links)
    assert interfaces(path) == {"lo", "eth0", "eth1", "gw0"}
    with serve(path, "10.0.1.11"):  # the socket keeps the namespace alive
        run_sync(single_node.links.detach("t1"))
        assert single_node.sandbox() - baseline == {GATEWAY_BRIDGE, "skg-host"}
        assert not path.exists()
        assert not [line for line in mounts_below(tmp_path) if "netns" in line]
        run_sync(single_node.links.detach("t1"))
        # Its addresses and names can be reused immediately.
        new_path = single_node.attach("t1", *links)
        assert ping(new_path, "10.0.1.11") is not None


def test_concurrent_detaches_with_an_interleaved_attach(single_node: Node) -> None:
    connect([single_node], [A], {})
    baseline = single_node.sandbox()
    for number in range(10):
        single_node.attach(f"t{number}", link("net-a", f"10.0.1.{10 + number}"))

    async def detach_all() -> None:
        await asyncio.gather(
            single_node.links.detach("t0"),
            single_node.links.attach("t0", [link("net-a", "10.0.1.10")], has_egress=False),
            *(single_node.links.detach(f"t{number}") for number in range(10)),
        )

    run_sync(detach_all())
    assert single_node.sandbox() == baseline
    assert single_node.config.task_ids() == []


def test_recreated_network_reconnects_its_tasks(single_node: Node) -> None:
    connect([single_node], [A], {})
    first = single_node.attach("t1", link("net-a", "10.0.1.11"))
    single_node.attach("t2", link("net-a", "10.0.1.12"))
    single_node.networks = []
    assert single_node.apply() == ()
    assert ping(first, "10.0.1.12", timeout_s=NO_RESPONSE_TIMEOUT_S) is None
    single_node.networks = [A]
    assert single_node.apply() == ()
    assert ping(first, "10.0.1.12") is not None


def test_underlay_and_network_changes_are_applied(single_node: Node) -> None:
    connect([single_node], [A], {})
    single_node.attach("t1", link("net-a", "10.0.1.11"))
    assert single_node.config.namespace is not None
    single_node.lab.command(
        single_node.config.namespace, "ip", "link", "set", "eth0", "mtu", "1400"
    )
    assert "network net-a: bridge should be up with MTU 1350" in single_node.differences()
    assert single_node.apply() == ()
    overlay = run_sync(single_node.links.observe()).overlays["net-a"]
    assert overlay.bridge == Bridge(1350)
    assert overlay.vxlan == Vxlan(4097, single_node.address, 4789, 1350)
    single_node.networks = [replace(A, vni=4099), B]
    assert single_node.apply() == ()
    overlay = run_sync(single_node.links.observe()).overlays["net-a"]
    assert overlay.bridge == Bridge(1350)
    assert overlay.vxlan == Vxlan(4099, single_node.address, 4789, 1350)


def test_no_thread_is_left_in_another_namespace(single_node: Node) -> None:
    connect([single_node], [A], {})
    single_node.attach("t1", link("net-a", "10.0.1.11"))
    run_sync(single_node.links.observe())
    assert single_node.config.namespace is not None
    allowed = {os.stat(path).st_ino for path in (netns.OWN, single_node.config.namespace)}

    def thread_namespaces() -> set[int]:
        observed = set()
        for thread in Path("/proc/self/task").iterdir():
            with contextlib.suppress(OSError):  # the thread is exiting
                observed.add(os.stat(thread / "ns/net").st_ino)
        return observed

    # A joined thread remains visible briefly.
    eventually(lambda: thread_namespaces() == allowed, DEADLINE_S)
    assert os.stat("/proc/self/ns/net").st_ino == os.stat(netns.OWN).st_ino


def test_lingering_namespace_without_its_file_does_not_block_attach(single_node: Node) -> None:
    connect([single_node], [A], {})
    path = single_node.attach("t1", link("net-a", "10.0.1.11"))
    baseline = single_node.sandbox()
    with serve(path, "10.0.1.11"):
        netns.remove(path)
        assert interfaces(single_node.attach("t1", link("net-a", "10.0.1.11"))) == {"lo", "eth0"}
        assert single_node.sandbox() == baseline


def test_untagged_interfaces_are_removed_at_the_next_start(single_node: Node) -> None:
    connect([single_node], [A], {})
    before = single_node.sandbox()
    command = ("ip", "link", "add", "skb-unknown", "type", "bridge")
    single_node.lab.command(single_node.config.sandbox, *command)
    single_node.restart()
    assert single_node.sandbox() == before


def test_undetected_drift_is_revealed_by_a_failure_and_repaired(single_node: Node) -> None:
    connect([single_node], [A], {"net-a 10.0.1.12": "n1"})
    for name in single_node.sandbox() - {"lo"}:
        single_node.lab.attempt(single_node.config.sandbox, "ip", "link", "delete", name)
    single_node.peers = {"net-a": [Peer("10.0.1.12", "10.200.0.2")]}
    (problem,) = single_node.apply()
    assert problem.startswith("network net-a: 10.0.1.12 should be forwarded to 10.200.0.2: ")
    assert single_node.apply() == ()
    observed = run_sync(single_node.links.observe()).overlays["net-a"]
    assert observed.peers == {"10.0.1.12": "10.200.0.2"}
    assert observed.bridge is not None


@pytest.mark.parametrize("leftover", ["an empty file", "a bare namespace", "one link of two"])
def test_partially_created_tasks_are_completed_or_removed(single_node: Node, leftover: str) -> None:
    connect([single_node], [A, B], {})
    baseline = single_node.sandbox()
    links = (link("net-a", "10.0.1.11"), link("net-b", "10.0.2.11", "eth1"))

    def create_partially() -> None:
        path = single_node.config.task("t1")
        if leftover == "an empty file":
            path.touch()
        elif leftover == "a bare namespace":
            netns.run_in_new(lambda: None, path)
        else:
            single_node.attach("t1", links[0])
        single_node.restart()
        assert single_node.apply() == ()

    create_partially()
    run_sync(single_node.links.detach("t1"))
    assert single_node.sandbox() == baseline
    assert single_node.config.task_ids() == []
    create_partially()
    path = single_node.attach("t1", *links)
    assert interfaces(path) == {"lo", "eth0", "eth1"}
    assert ping(path, "10.0.2.11") is not None
    single_node.attach("t2", link("net-b", "10.0.2.12"))
    assert ping(path, "10.0.2.12") is not None


def test_clean_removes_only_the_nodes_own_resources(
    nodes: list[Node], machine: Lab, tmp_path: Path
) -> None:
    node1, node2, _ = nodes
    connect(nodes, [network("net-a", 4097, internal=False)], {"net-a 10.0.1.12": "n2"})
    host = node1.config.namespace
    assert host is not None
    machine.command(host, "ip", "link", "add", "foreign0", "type", "bridge")
    path = node1.attach("t1", link("net-a", "10.0.1.11"))
    node2.attach("t2", link("net-a", "10.0.1.12"))
    run_sync(node1.links.ensure_ingress(TaskLink("net-a", "10.0.1.250", 24, HOST_INGRESS)))
    assert {"skep-ing", "skep-gw"} <= node1.interfaces()
    node2_interfaces = node2.sandbox()
    sleeper = machine.start(path, "sleep", "100")
    run_sync(node1.links.close())
    # Now only the process in the namespace keeps it alive.
    netns.remove(path)
    clean_links(node1.config)
    assert not {"skep-ing", "skep-gw"} & node1.interfaces()
    assert "foreign0" in node1.interfaces()
    assert interfaces(Path(f"/proc/{sleeper.pid}/ns/net")) == {"lo"}
    assert not node1.config.home.exists()
    assert not mounts_below(node1.config.home)
    assert node2.sandbox() == node2_interfaces
    clean_links(node1.config)


def test_invalid_settings_are_reported_and_affect_nothing_else(single_node: Node) -> None:
    connect([single_node], [A], {})
    path = single_node.attach("t1", link("net-a", "10.0.1.11"))
    single_node.networks = [network("net-a", 4097, "nowhere"), B, network("net-c", 1 << 24)]
    single_node.peers = {"net-b": [Peer("nobody", "10.200.0.2"), Peer("10.0.1.12", "10.200.0.2")]}
    problems = single_node.apply()
    assert [problem.partition(":")[0] for problem in problems] == [
        "network net-a",
        "network net-b",
        "network net-c",
    ]
    observed = run_sync(single_node.links.observe())
    assert sorted(observed.overlays) == ["net-a", "net-b"]
    assert observed.overlays["net-b"].peers == {"10.0.1.12": "10.200.0.2"}
    assert observed.overlays["net-a"].detached_ports == ()
    assert ping(path, "10.0.1.11") is not None
    with pytest.raises(Retryable, match="net-c is not set up"):
        single_node.attach("t2", link("net-c", "10.0.1.11"))
    for bad in (TaskLink("net-a", "10.0.1.11", 24, "lo"), TaskLink("net-a", "10.0.1", 24, "eth0")):
        with pytest.raises(Rejected):
            single_node.attach("t2", bad)
    with pytest.raises(Rejected, match="invalid task ID"):
        single_node.attach("../t2", link("net-a", "10.0.1.11"))


def test_kernel_failure_is_reported_and_retried(single_node: Node) -> None:
    host = single_node.config.namespace
    assert host is not None
    add = (
        "ip",
        "link",
        "add",
        "theirs",
        "type",
        "vxlan",
        "id",
        "4097",
        "local",
        single_node.address,
    )
    single_node.lab.command(host, *add, "dstport", "4789")
    single_node.networks = [A, B]
    single_node.peers = {"net-a": [Peer("10.0.1.12", "10.200.0.2")]}
    (problem,) = single_node.apply()
    assert problem.startswith("network net-a: VXLAN device for VNI 4097")
    assert "exists" in problem
    assert run_sync(single_node.links.observe()).overlays["net-b"].vxlan is not None
    single_node.lab.command(host, "ip", "link", "delete", "theirs")
    assert single_node.apply() == ()
    assert run_sync(single_node.links.observe()).overlays["net-a"].peers == {
        "10.0.1.12": "10.200.0.2"
    }
