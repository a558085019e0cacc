"""The readiness URL on installed nodes, as a load balancer and keepalived see it."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from skep.domain.address import READINESS_LEAD_S
from tests.support.local_cluster import eventually
from tests.support.traefik import install_traefik
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.topology import Topology
from tests.topologies.website import NAME, SERVICE, WITHIN_S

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


def serves(topology: Topology, node: SupervisedMachine) -> bool:
    curl = f"{CURL} -o /dev/null -w '%{{http_code}}' -H 'Host: {NAME}' {node.address} || true"
    return topology.client.configure(curl) == "200"


def stay_ready_until(is_done: Callable[[], bool], *nodes: SupervisedMachine) -> None:
    deadline = time.monotonic() + WITHIN_S
    while not is_done():
        assert {node.name: check(node) for node in nodes} == {node.name: READY for node in nodes}
        assert time.monotonic() < deadline


def test_isolation_ends_readiness_and_loss_of_quorum_does_not(topology: Topology) -> None:
    m1, m2, w1 = nodes = serve_site(topology, "m1", "m2", "w1")
    assert topology.client.configure(f"{CURL} {w1.address}:7412/ready") == "ready\n"
    # Without the leader m1, there is no quorum.
    for node in (w1, m1):
        others = [other for other in nodes if other is not node]
        isolate(node, *others)
        stay_ready_until(lambda: check(node) == ISOLATED, *others)  # noqa: B023
        # This outlasts the endpoint stream, which is then opened again.
        end = time.monotonic() + 12
        stay_ready_until(lambda: check(node) != ISOLATED or time.monotonic() > end, *others)  # noqa: B023
        assert time.monotonic() > end
        node.heal()
        wait_for(READY, *nodes)

    m1.power_off()
    w1.shell("systemctl restart skep-netproxy")
    wait_for(READY, w1)
    m2.power_off()
    wait_for(ISOLATED, w1)


def test_readiness_ends_before_planned_interruptions(topology: Topology) -> None:
    m1, w1 = serve_site(topology, "m1", "w1")
    m1.skep("node", "update", "w1", "--availability", "drain")
    stay_ready_until(lambda: check(w1) == DRAINED, m1)
    assert serves(topology, w1)
    m1.skep("node", "update", "w1", "--availability", "active")
    wait_for(READY, w1)

    with ThreadPoolExecutor(1) as pool:
        command = pool.submit(m1.skep, "service", "update", "--force", "ingress")
        unready_at: dict[str, float] = {}
        while not command.done():
            for node in (m1, w1):
                if check(node) == NO_ROUTER:
                    unready_at.setdefault(node.name, time.monotonic())
                if not serves(topology, node):
                    assert time.monotonic() - unready_at[node.name] > READINESS_LEAD_S / 2
            assert READY in (check(m1), check(w1), check(m1))
        command.result()
        assert unready_at.keys() == {"m1", "w1"}
        wait_for(READY, m1, w1)

        command = pool.submit(m1.skep, "node", "reboot", "w1")
        wait_for(DRAINED, w1)
        drained_at = time.monotonic()
        # The leader stays ready although its only peer is silent.
        stay_ready_until(lambda: w1.finish_reboot(stays_off=True), m1)
        assert time.monotonic() - drained_at > READINESS_LEAD_S / 2
        end = time.monotonic() + 8
        stay_ready_until(lambda: time.monotonic() > end, m1)
        w1.power_on()
        stay_ready_until(lambda: check(w1) == READY, m1)
        assert serves(topology, w1)
        command.result()

    w1.shell("kill -STOP $(pgrep -ox traefik)")
    wait_for(NO_ROUTER, w1)
    w1.shell("kill -CONT $(pgrep -ox traefik)")
    m1.skep("ingress", "enable", "--program", TRAEFIK, "--node", "m1")
    wait_for(READY, m1)
    assert (check(w1), serves(topology, w1)) == (NO_ROUTER, False)
    m1.skep("ingress", "disable")
    wait_for(READY, m1, w1)
