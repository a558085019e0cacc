"""Fixtures for a cluster with published ports, with and without the BPF fast path."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from skep.netproxy.kernel.ingress.adapters import mode
from skep.netproxy.kernel.ingress.core.table import IngressPort
from tests.support.netns import run_in
from tests.unit.netproxy.kernel.ingress_cluster import PORT, Cluster, flush_conntrack
from tests.unit.netproxy.kernel.ingress_echo import ECHO_PORT, Echo
from tests.unit.netproxy.kernel.ingress_lab import CLIENT, NODES, IngressLab, ingress_lab


@pytest.fixture(scope="module")
def shared_lab() -> Iterator[IngressLab]:
    with ingress_lab() as lab:
        yield lab


@pytest.fixture(scope="session")
def fast_path_skip_reason() -> str | None:
    return mode.unsupported_reason()


@pytest.fixture(params=["rules", "shortcut"])
def cluster(
    shared_lab: IngressLab, fast_path_skip_reason: str | None, request: pytest.FixtureRequest
) -> Iterator[Cluster]:
    """Yield a cluster that reuses the module's namespaces, and clean them up afterward."""
    has_shortcut = request.param == "shortcut"
    if has_shortcut and fast_path_skip_reason:
        pytest.skip(fast_path_skip_reason)
    cluster = Cluster(shared_lab, has_shortcut=has_shortcut)
    yield cluster
    for node, ingress in cluster.restart().items():
        assert ingress.clean(cluster.desired_state(node).tasks) == ()
    for name in (*NODES, CLIENT, *shared_lab.addresses):
        run_in(shared_lab.path(name), flush_conntrack)
        shared_lab.lab.command(shared_lab.path(name), "nft", "flush", "ruleset")


@pytest.fixture
def echo(cluster: Cluster) -> Iterator[Cluster]:
    """Yield the cluster with an echo task named "a" on the second node."""
    address = cluster.add_task("a", "n2")
    server = Echo(cluster.lab.path("a"))
    cluster.apply(IngressPort("tcp", PORT, ECHO_PORT, (address,)))
    yield cluster
    server.close()
