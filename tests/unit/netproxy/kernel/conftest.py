"""A cluster with published ports, which work in both ways."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from skep.netproxy.kernel.ingress.adapters import mode
from skep.netproxy.kernel.ingress.core.table import IngressPort
from tests.support.netns import run_in
from tests.unit.netproxy.kernel.ingress_cluster import PORT, Cluster, forget_connections
from tests.unit.netproxy.kernel.ingress_echo import ECHO_PORT, Echo
from tests.unit.netproxy.kernel.ingress_lab import CLIENT, NODES, IngressLab, ingress_lab


@pytest.fixture(scope="module")
def made() -> Iterator[IngressLab]:
    with ingress_lab() as lab:
        yield lab


@pytest.fixture(scope="session")
def why_no_shortcut() -> str | None:
    return mode.supported()


@pytest.fixture(params=["rules", "shortcut"])
def cluster(
    made: IngressLab, why_no_shortcut: str | None, request: pytest.FixtureRequest
) -> Iterator[Cluster]:
    """With the namespaces of the other tests, in which nothing is left of them."""
    has_shortcut = request.param == "shortcut"
    if has_shortcut and why_no_shortcut:
        pytest.skip(why_no_shortcut)
    cluster = Cluster(made, has_shortcut=has_shortcut)
    yield cluster
    for node, of_node in cluster.restarted().items():
        assert of_node.clean(cluster.wanted(node).tasks) == ()
    for name in (*NODES, CLIENT, *made.addresses):
        run_in(made.path(name), forget_connections)
        made.lab.command(made.path(name), "nft", "flush", "ruleset")


@pytest.fixture
def echo(cluster: Cluster) -> Iterator[Cluster]:
    """The cluster, with a task "a" on the second node that sends back what it gets."""
    address = cluster.add_task("a", "n2")
    server = Echo(cluster.lab.path("a"))
    cluster.apply(IngressPort("tcp", PORT, ECHO_PORT, (address,)))
    yield cluster
    server.close()
