"""Disruption budgets with real containers, volumes and a node that loses power or is isolated."""

from __future__ import annotations

from tests.compose.cluster import Cluster, Project
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually

STACK = f"""
services:
  db:
    image: {BUSYBOX}
    command: httpd -f -p 80 -h /etc
    environment: {{VERSION: "$VERSION"}}
    hostname: db-{{{{.Task.Slot}}}}
    volumes: ["data:/data"]
    healthcheck: {{test: [CMD, "true"], interval: 1s}}
    stop_signal: SIGKILL
    deploy:
      replicas: 3
      placement: {{max_replicas_per_node: 1}}
      update_config: {{parallelism: 0, monitor: 0s}}
volumes:
  data: {{name: "quorum_data-{{{{.Task.Slot}}}}"}}
"""


def containers(cluster: Cluster) -> list[bytes]:
    """Return the running containers of the stack on the first two nodes."""
    words = ("docker", "ps", "-q", "--filter", "name=quorum_db")
    return [node.run(*words).stdout.strip() for node in cluster.nodes[:2]]


def drain(project: Project, *flags: str, code: int = 0) -> str:
    words = ("node", "update", "n2", "--availability", "drain", "--wait", *flags)
    return project.skep(*words, codes=(code,))


def test_update_and_drain_wait_for_a_lost_member(cluster: Cluster) -> None:
    project = cluster.project("quorum", {"compose.yaml": STACK, ".env": "VERSION=1"})
    project.skep("deploy", "-p", "quorum")
    before, lost = containers(cluster), cluster.nodes[2]
    assert all(before)
    project.write({".env": "VERSION=2"})
    lost.power_off()
    try:
        # The managers have not noticed the loss yet.
        assert "(node n3 is down)" in project.skep(
            "stack", "deploy", "quorum", "--timeout", "12s", codes=(3,)
        )
        assert containers(cluster) == before
    finally:
        lost.boot()
    project.skep("service", "wait", "-p", "quorum")
    updated = containers(cluster)
    assert all(updated)
    assert not set(updated) & set(before)
    try:
        project.skep("node", "update", "n3", "--availability", "drain", "--wait")
        assert "its volume is on drained node n3" in drain(project, "--timeout", "4s", code=3)
        assert containers(cluster) == updated
        drain(project, "--force")
        assert containers(cluster) == [updated[0], b""]
    finally:
        project.skep("node", "update", "n2", "n3", "--availability", "active")
    project.skep("service", "wait", "quorum_db")
    project.skep("stack", "rm", "quorum")


def test_drain_waits_for_an_isolated_member(cluster: Cluster) -> None:
    project = cluster.project("quorum", {"compose.yaml": STACK, ".env": "VERSION=1"})
    project.skep("deploy", "-p", "quorum")
    before, isolated = containers(cluster), cluster.nodes[2]
    chain = "chain input { type filter hook input priority -300; udp dport 4789 drop; }"
    isolated.execute("nft", f"table inet isolation {{ {chain}; }}")
    try:
        eventually(lambda: "Isolated" in project.skep("node", "ls"), 60.0, "n3 is isolated")
        assert "(node n3 is isolated)" in drain(project, "--timeout", "4s", code=3)
        assert containers(cluster) == before
    finally:
        isolated.execute("nft", "delete table inet isolation")
    try:
        drain(project)
        assert containers(cluster) == [before[0], b""]
    finally:
        project.skep("node", "update", "n2", "--availability", "active")
    project.skep("stack", "rm", "quorum")


def test_deploy_waits_for_the_safe_to_stop_check(cluster: Cluster) -> None:
    check = "    x-safe-to-stop: cat /tmp/safe\n    stop_signal"
    files = {"compose.yaml": STACK.replace("    stop_signal", check), ".env": "VERSION=1"}
    project = cluster.project("quorum", files)
    project.skep("deploy", "-p", "quorum")
    before = containers(cluster)
    project.write({".env": "VERSION=2"})
    output = project.skep("stack", "deploy", "quorum", "--timeout", "6s", codes=(3,))
    assert "repeat the deploy with --force" in output
    assert "can't open '/tmp/safe'" in output
    assert containers(cluster) == before
    cluster.nodes[1].execute("docker", "exec", before[1].decode(), "touch", "/tmp/safe")
    eventually(lambda: containers(cluster)[1] != before[1], 60.0, "the member on n2 stops")
    assert containers(cluster)[0] == before[0]
    project.skep("deploy", "-p", "quorum", "--force")
    assert before[0] not in containers(cluster)
    project.skep("stack", "rm", "quorum")
