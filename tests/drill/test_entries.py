"""The recipes in examples/failover/ send clients only to working nodes."""

from __future__ import annotations

import contextlib
import json
import socket
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compose.cluster import Cluster, create_cluster
from tests.drill.drill import SITE, deploy_recipe, has_address
from tests.drill.images import EXAMPLES
from tests.drill.visitors import FLOATING_IP
from tests.recipes.images import BASE, SUITE
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S, DockerMachine
from tests.support.suite import suite_root, with_suite
from tests.support.traefik import install_traefik

ZONE = "edge.example.org"
# Each task responds with the name of its node.
WEB = {
    "image": BUSYBOX,
    "command": ["sh", "-c", "echo $$NODE >/tmp/index.html; exec httpd -f -h /tmp"],
    "environment": {"NODE": "{{.Node.Hostname}}"},
    "stop_signal": "SIGKILL",
    "x-http": {"host": SITE, "port": 80},
    "deploy": {"mode": "global"},
}
# Unbound also holds the parent zone. It caches no address, so that each query reaches a node. It
# tries a failed server again after 10 s instead of 15 minutes.
UNBOUND = """
server:
    interface: 127.0.0.1
    username: ""
    chroot: ""
    directory: ""
    pidfile: ""
    use-syslog: no
    module-config: iterator
    cache-max-ttl: 0
    infra-host-ttl: 10
auth-zone:
    name: example.org
    zonefile: {zone}
    for-downstream: no
"""


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    with create_cluster(directory, role="manager") as cluster:
        project = cluster.project("shop", {"compose.yaml": json.dumps({"services": {"web": WEB}})})
        project.skep("ingress", "enable", "--engine=process", f"--program={install_traefik()}")
        project.skep("deploy", "--resolve-image=never")
        yield cluster


@contextlib.contextmanager
def run_program(machine: DockerMachine, program: str, *arguments: str) -> Iterator[None]:
    """Run the program of a Debian package in a machine's network."""
    command = with_suite(suite_root(SUITE, (*BASE, program)), f"/usr/sbin/{program}", *arguments)
    with subprocess.Popen((*machine.enter_network, *command)) as process:
        try:
            yield
        finally:
            process.kill()


def sample_site(client: DockerMachine, address: str = "127.0.0.1") -> set[str]:
    """Return the distinct results of twelve requests, by default to the load balancer."""
    curl = f"curl -sS --max-time 30 -H 'Host: {SITE}' http://{address}/"
    output = client.run("sh", "-c", f"for _ in $(seq 12); do {curl} || break; done").stdout
    return set(output.decode().splitlines())


def resolve(name: str) -> str:
    """Return the last address in the local resolver's response, or "" if there is none."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(5)
        udp.sendto(
            struct.pack(">6H", 1, 0x100, 1, 0, 0, 0) + labels + b"\0\0\1\0\1", ("127.0.0.1", 53)
        )
        try:
            response = udp.recv(512)
        except TimeoutError:
            return ""
    return socket.inet_ntoa(response[-4:]) if response[-6:-4] == b"\0\4" else ""


def test_floating_address(cluster: Cluster) -> None:
    project = deploy_recipe(cluster, "keepalived", f"FLOATING_IP={FLOATING_IP}")

    def find_holder(*excluded: DockerMachine) -> DockerMachine:
        def find() -> list[DockerMachine]:
            holders = [node for node in cluster.nodes if has_address(node)]
            return holders if len(holders) == 1 and holders[0] not in excluded else []

        return eventually(find, DEADLINE_S, "one node has the address")[0]

    def expect(*nodes: DockerMachine, within_s: float = DEADLINE_S) -> None:
        names = {node.name for node in nodes}
        eventually(lambda: sample_site(cluster.client, FLOATING_IP) == names, within_s, f"{names}")

    drained = find_holder()
    project.skep("node", "update", "--availability", "drain", drained.name)
    find_holder(drained)
    project.skep("node", "update", "--availability", "active", drained.name)
    expect(*cluster.nodes)

    holder = find_holder()
    other, last = (node for node in cluster.nodes if node is not holder)
    # This node takes the address too, and announces it after the rightful holder has.
    with other.isolate([holder, last]):
        eventually(lambda: has_address(other), DEADLINE_S, "two nodes have the address")
        expect(holder, last, within_s=60)

    find_holder()
    holder.power_off()
    other.power_off()
    expect(last)
    holder.boot()
    other.boot()
    expect(*cluster.nodes)


def test_load_balancer(cluster: Cluster, tmp_path: Path) -> None:
    n1, n2, n3 = cluster.nodes
    config = (EXAMPLES / "load-balancer/haproxy.cfg").read_text()
    for number, node in enumerate(cluster.nodes, 10):
        config = config.replace(f"192.0.2.{number}", node.address)
    (tmp_path / "haproxy.cfg").write_text(config)

    def expect(*nodes: DockerMachine) -> None:
        names = {node.name for node in nodes}
        eventually(lambda: sample_site(cluster.client) == names, DEADLINE_S, f"only {names}")

    with run_program(cluster.client, "haproxy", "-db", "-f", f"{tmp_path}/haproxy.cfg"):
        expect(n1, n2, n3)
        # The load balancer still reaches this node, and the node its own task.
        with n1.isolate([n2, n3]):
            expect(n2, n3)
        expect(n1, n2, n3)
        n1.power_off()
        expect(n2, n3)
        n2.power_off()
        ready = ("curl", "-s", "-o/dev/null", "-w%{http_code}", f"http://{n3.address}:7412/ready")
        eventually(lambda: cluster.client.run(*ready).stdout == b"503", DEADLINE_S, "not ready")
        # Without a quorum, its router still tries the dead nodes' tasks first, which takes seconds.
        assert sample_site(cluster.client) == {n3.name}
        n1.boot()
        n2.boot()
        expect(n1, n2, n3)


def test_delegated_zone(cluster: Cluster, tmp_path: Path) -> None:
    n1, n2, n3 = nodes = cluster.nodes
    servers = " ".join(f"{node.name}.example.org" for node in nodes)
    addresses = " ".join(f"{node.name}={node.address}" for node in nodes)
    variables = (f"ZONE={ZONE}", f'NAME_SERVERS="{servers}"', f'ADDRESSES="{addresses}"')
    deploy_recipe(cluster, "delegated-zone", *variables)
    records = ["$ORIGIN example.org.", "@ SOA ns hostmaster 1 1 1 1 1", "shop CNAME edge"]
    for node in nodes:
        records += [f"edge NS {node.name}", f"{node.name} A {node.address}"]
    (tmp_path / "zone").write_text("\n".join(records) + "\n")
    (tmp_path / "unbound.conf").write_text(UNBOUND.format(zone=tmp_path / "zone"))

    def expect(*nodes: DockerMachine) -> None:
        def sample() -> set[str]:
            return {cluster.client.call(resolve, SITE) for _ in range(30)}

        expected = {node.address for node in nodes}
        eventually(lambda: sample() == expected, DEADLINE_S, f"only {expected}")

    with run_program(cluster.client, "unbound", "-d", "-c", f"{tmp_path}/unbound.conf"):
        expect(n1, n2, n3)
        with n1.isolate([n2, n3]):
            expect(n2, n3)
        expect(n1, n2, n3)
        n2.power_off()
        expect(n1, n3)
    n2.boot()
