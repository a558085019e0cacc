"""The way past the bridge of the ingress network, between two nodes."""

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
    do,
    exchange,
    link,
    network,
    running,
    serve,
)

WHY_NOT = mode.supported()
pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(WHY_NOT is not None, reason=f"not by BPF: {WHY_NOT}"),
]
NET = network("net-a", 4097, internal=False)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Node]]:
    """Two nodes that are on the network themselves, and a task on each."""
    with lab(2) as machine, running(machine, tmp_path) as made:
        places = {"net-a 10.0.1.1": "n1", "net-a 10.0.1.2": "n2"}
        connect(made, [NET], {**places, "net-a 10.0.1.11": "n1", "net-a 10.0.1.12": "n2"})
        for number, node in enumerate(made, 1):
            do(node.links.ensure_ingress(link("net-a", f"10.0.1.{number}", HOST_INGRESS)))
            node.attach("t", link("net-a", f"10.0.1.1{number}"))
            run_inside(node.config.sandbox, bridge_redirect.ensure)
        yield made


def noted(node: Node) -> int:
    """How many MACs packets reach without the bridge."""

    def look() -> int:
        with Netlink() as netlink, contextlib.ExitStack() as stack:
            maps = bridge_redirect.maps(netlink, stack)
            return 0 if maps is None else len(list(maps["skep_places"].items()))

    return run_inside(node.config.sandbox, look)


def test_nodes_and_tasks_reach_each_other_past_the_bridge(nodes: list[Node]) -> None:
    one, two = nodes
    for node, address in ((one, "10.0.1.11"), (two, "10.0.1.12")):
        with serve(Path(node.tasks["t"].path), address) as server:
            for other in nodes:
                assert other.config.namespace is not None
                with dial(other.config.namespace, address) as client:
                    accepted, _ = server.accept()
                    with accepted:
                        for _ in range(50):
                            exchange(client, accepted, b"hello")
    assert noted(one) >= 3
    assert noted(two) >= 3


def test_it_can_be_repeated_and_taken_back_with_open_connections(nodes: list[Node]) -> None:
    one, two = nodes
    assert one.config.namespace is not None
    with (
        serve(Path(two.tasks["t"].path), "10.0.1.12") as server,
        dial(one.config.namespace, "10.0.1.12") as client,
        server.accept()[0] as accepted,
    ):
        for work in (bridge_redirect.ensure, fastpath.remove, bridge_redirect.ensure):
            exchange(client, accepted, b"hello")
            for node in nodes:
                run_inside(node.config.sandbox, work)
            exchange(client, accepted, b"hello")
    assert len(run_inside(two.config.sandbox, fastpath.interfaces)) == 3
