"""Restarts of the ingress router on an installed node, as a client on the internet sees them."""

from __future__ import annotations

import shutil
import time

import pytest

from tests.support.local_cluster import eventually
from tests.support.traefik import install_traefik
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.topology import Topology
from tests.topologies.website import NAME, SERVICE, TIMEOUT, WITHIN_S

# The router's user must be able to write to this directory.
HOME = "/var/lib/router"
# Logs each invocation, and waits while the file `pause` exists.
WRAPPER = f"""\
#!/bin/sh
echo "$1" >>{HOME}/invocations
while [ -e {HOME}/pause ]; do touch {HOME}/paused; sleep 0.1; done
exec {HOME}/traefik "$@"
"""
ROUTER_PID = "$(pgrep -ox traefik)"
NETPROXY_PID = "$(cat /run/units/skep-netproxy.pid)"


@pytest.fixture
def node(topology: Topology) -> SupervisedMachine:
    """A node that serves a site through its router."""
    return serve_site(topology, topology.add_server("m1"))


def serve_site(topology: Topology, node: SupervisedMachine) -> SupervisedMachine:
    """Create a cluster on the node, and wait until its router serves a site."""
    node.skep("init", "--no-mesh")
    wrapper = node.disk / HOME[1:] / "router"
    wrapper.parent.mkdir()
    wrapper.parent.chmod(0o777)
    shutil.copy(install_traefik(), wrapper.with_name("traefik"))
    wrapper.write_text(WRAPPER)
    wrapper.chmod(0o755)
    node.skep("ingress", "enable", "--program", f"{HOME}/router")
    node.deploy("shop", {"services": {"web": SERVICE}})
    eventually(lambda: request(topology, node) == 0, WITHIN_S, "the site")
    return node


def request(topology: Topology, node: SupervisedMachine, timeout_s: int = 2) -> int:
    """Request the site, and return curl's exit code."""
    curl = f"curl --noproxy '*' -fs -o /dev/null -m {timeout_s} -H 'Host: {NAME}' {node.address}"
    return int(topology.client.configure(f"{curl} && echo 0 || echo $?"))


@pytest.mark.parametrize("signal", ["CONT", "KILL"])
def test_connections_wait_for_the_routes(
    topology: Topology, node: SupervisedMachine, signal: str
) -> None:
    """netproxy is stopped while the router starts, and then continues or is restarted."""
    node.shell(f"touch {HOME}/pause; kill -KILL {ROUTER_PID}")
    eventually((node.disk / HOME[1:] / "paused").exists, WITHIN_S, "a new router")
    node.shell(f"kill -STOP {NETPROXY_PID}; rm {HOME}/pause")
    ping = ("curl", "-fs", "127.0.0.1:7419/ping")
    eventually(lambda: node.execute(*ping).returncode == 0, WITHIN_S, "the router listens")
    assert request(topology, node) == TIMEOUT
    node.shell(f"kill -{signal} {NETPROXY_PID}")
    assert request(topology, node, timeout_s=40) == 0
    assert "skep_router" not in node.configure("nft list tables")
    assert "routes=unconfirmed" not in node.read_log("skep-netproxy")


def test_hung_router_is_detected_by_the_builtin_probe(
    topology: Topology, node: SupervisedMachine
) -> None:
    assert "healthcheck" not in node.shell(f"cat {HOME}/invocations")
    node.shell(f"kill -STOP {ROUTER_PID}")
    eventually(lambda: request(topology, node) == 0, 2 * WITHIN_S, "a new router")
    assert "timed out after 30 s" in str(node.rows("service", "ps", "ingress"))


def test_restart_does_not_hold_a_serving_router(topology: Topology) -> None:
    node = topology.add_server("m1")
    serve_site(topology, node)
    pid = node.shell(f"echo {ROUTER_PID}")
    holds = node.read_log("skep-netproxy").count("connections=held")
    for unit in ("netproxy", "agent", "manager"):
        node.shell(f"systemctl restart skep-{unit}")
        deadline = time.monotonic() + 6
        while time.monotonic() < deadline:
            assert request(topology, node) == 0, unit
    assert node.shell(f"echo {ROUTER_PID}") == pid
    assert node.read_log("skep-netproxy").count("connections=held") == holds

    node.skep("service", "update", "--force", "ingress")
    assert request(topology, node, timeout_s=10) == 0
    assert "skep_router" not in node.configure("nft list tables")
