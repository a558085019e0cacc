"""Disruption budgets with real containers, volumes and a node that loses power."""

from __future__ import annotations

from tests.compose.cluster import Cluster, Project
from tests.support.dockerd import BUSYBOX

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
    project.skep("deploy", "quorum")
    before, lost = containers(cluster), cluster.nodes[2]
    assert all(before)
    project.write({".env": "VERSION=2"})
    lost.power_off()
    try:
        # The managers have not noticed the loss yet.
        assert "(node n3 is down)" in project.skep(
            "deploy", "quorum", "--timeout", "12s", codes=(3,)
        )
        assert containers(cluster) == before
    finally:
        lost.boot()
    project.skep("stack", "wait", "quorum")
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
