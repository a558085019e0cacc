"""The properties of the cluster that the other tests of this suite rely on."""

from __future__ import annotations

from pathlib import Path

from tests.compose.cluster import Cluster
from tests.support.dockerd import BUSYBOX

STACK = f"""
services:
  web:
    image: {BUSYBOX}
    command: httpd -f -p 80 -h /etc
    ports: ["18001:80"]
    stop_signal: SIGKILL
    deploy: {{placement: {{constraints: [node.hostname == n2]}}}}
"""


def test_machines_have_separate_file_systems(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    first.execute("mkdir", "/only-on-n1")
    assert first.path("/only-on-n1").exists()
    assert not second.path("/only-on-n1").exists()
    assert not Path("/only-on-n1").exists()
    assert not first.path(cluster.project("private").directory).exists()


def test_client_deploys_a_stack_that_every_node_serves(cluster: Cluster) -> None:
    project = cluster.project("hello", {"compose.yaml": STACK})
    project.skep("deploy", "-p", "hello")
    for node in cluster.nodes:
        url = f"http://{node.address}:18001/passwd"
        assert b"root:" in cluster.client.run("busybox", "wget", "-qO-", url).stdout
    project.skep("stack", "rm", "hello")
