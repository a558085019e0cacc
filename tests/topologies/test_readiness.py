"""The readiness URL on installed nodes, as a load balancer and keepalived see it."""

from __future__ import annotations

import shutil
import time

from tests.support.local_cluster import eventually
from tests.support.traefik import install_traefik
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.topology import Topology
from tests.topologies.website import SERVICE, WITHIN_S

CURL = "curl --noproxy '*' -s -m 3"
READY = "200 ready"
ISOLATED = "503 not ready: the node reaches neither the leader nor any other node"
DRAINED = "503 not ready: the node is drained"
NO_ROUTER = "503 not ready: the ingress router is not serving"
TRAEFIK = "/var/lib/router/traefik"


def check(node: SupervisedMachine) -> str:
    """Return the status and the text of a node's readiness URL, as seen on the node."""
    output = node.configure(f"{CURL} -w '%{{http_code}}' 127.0.0.1:7412/ready || true")
    return " ".join(reversed(output.split("\n"))).strip()


def wait_for(expected: str, *nodes: SupervisedMachine) -> None:
    eventually(lambda: all(check(node) == expected for node in nodes), WITHIN_S, expected)


def serve_site(topology: Topology, *names: str) -> list[SupervisedMachine]:
    """Create a cluster with a router and a site. The names of managers start with "m"."""
    first, *others = nodes = [topology.add_server(name) for name in names]
    first.skep("init", "--no-mesh")
    for node in others:
        node.join(first, role="manager" if node.name.startswith("m") else "worker")
    for node in nodes:
        (node.disk / TRAEFIK[1:]).parent.mkdir()
        shutil.copy(install_traefik(), node.disk / TRAEFIK[1:])
    wait_for(READY, *nodes)
    first.skep("ingress", "enable", "--program", TRAEFIK)
    first.deploy("shop", {"services": {"web": SERVICE}})
    wait_for(READY, *nodes)
    return nodes


def isolate(node: SupervisedMachine, *peers: SupervisedMachine) -> None:
    addresses = ", ".join(peer.address for peer in peers)
    node.drop(f"ip saddr {{ {addresses} }}", "input")
    node.drop(f"ip daddr {{ {addresses} }}", "output")


def test_only_an_isolated_node_stops_being_ready(topology: Topology) -> None:
    nodes = serve_site(topology, "m1", "m2", "m3")
    for node in nodes[:2]:  # The leader is first.
        others = [other for other in nodes if other is not node]
        isolate(node, *others)
        deadline = time.monotonic() + WITHIN_S
        while check(node) != ISOLATED:
            assert time.monotonic() < deadline
            assert [check(other) for other in others] == [READY, READY]
        node.heal()
        wait_for(READY, *nodes)
