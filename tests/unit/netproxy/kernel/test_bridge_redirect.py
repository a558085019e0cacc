"""Tests for the BPF redirect that bypasses the ingress network's bridge, between two nodes."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.netproxy.kernel.ingress.adapters import bridge_redirect, fastpath, mode
from skep.netproxy.kernel.links.core.names import HOST_INGRESS
from skep.netproxy.linux.netlink import Netlink
from skep.netproxy.linux.netns import run_inside
from tests.support.netns import lab, needs_namespaces
from tests.unit.netproxy.kernel.support import (
    Node,
    connect,
    dial,
    exchange,
    link,
    network,
    run_sync,
    running_nodes,
    serve,
)

SKIP_REASON = mode.unsupported_reason()
pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(SKIP_REASON is not None, reason=f"BPF is not supported: {SKIP_REASON}"),
]
NET = network("net-a", 4097, internal=False)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Node]]:
    """Yield two nodes that are attached to the network, with one task on each."""
    with lab(2) as machine, running_nodes(machine, tmp_path) as lab_nodes:
        node_locations = {"net-a 10.0.1.1": "n1", "net-a 10.0.1.2": "n2"}
        connect(
            lab_nodes, [NET], {**node_locations, "net-a 10.0.1.11": "n1", "net-a 10.0.1.12": "n2"}
        )
        for number, node in enumerate(lab_nodes, 1):
            run_sync(node.links.ensure_ingress(link("net-a", f"10.0.1.{number}", HOST_INGRESS)))
            node.attach("t", link("net-a", f"10.0.1.1{number}"))
            run_inside(node.config.sandbox, bridge_redirect.ensure)
        yield lab_nodes


def count_redirected_macs(node: Node) -> int:
    """Return the number of MAC addresses that are reached without going through the bridge."""

    def count() -> int:
        with Netlink() as netlink, contextlib.ExitStack() as stack:
            maps = bridge_redirect.maps(netlink, stack)
            return 0 if maps is None else len(list(maps["skep_places"].items()))

    return run_inside(node.config.sandbox, count)


def test_nodes_and_tasks_reach_each_other_bypassing_the_bridge(nodes: list[Node]) -> None:
    node1, node2 = nodes
    for node, address in ((node1, "10.0.1.11"), (node2, "10.0.1.12")):
        with serve(Path(node.tasks["t"].path), address) as server:
            for client_node in nodes:
                assert client_node.config.namespace is not None
                with dial(client_node.config.namespace, address) as client:
                    accepted, _ = server.accept()
                    with accepted:
                        for _ in range(50):
                            exchange(client, accepted, b"hello")
    assert count_redirected_macs(node1) >= 3
    assert count_redirected_macs(node2) >= 3


def test_redirect_can_be_reapplied_and_removed_with_open_connections(nodes: list[Node]) -> None:
    node1, node2 = nodes
    assert node1.config.namespace is not None
    with (
        serve(Path(node2.tasks["t"].path), "10.0.1.12") as server,
        dial(node1.config.namespace, "10.0.1.12") as client,
        server.accept()[0] as accepted,
    ):
        for action in (bridge_redirect.ensure, fastpath.remove, bridge_redirect.ensure):
            exchange(client, accepted, b"hello")
            for node in nodes:
                run_inside(node.config.sandbox, action)
            exchange(client, accepted, b"hello")
    assert len(run_inside(node2.config.sandbox, fastpath.interfaces)) == 3
