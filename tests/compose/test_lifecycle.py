"""One-shot services, time limits, and partial deploys, stops and restarts on real engines."""

from __future__ import annotations

from tests.compose.cluster import Cluster
from tests.support.dockerd import BUSYBOX

SERVE = "[sh, -c, 'trap \"exit 0\" TERM; while sleep 0.2; do :; done']"
FILE = f"""
name: cycle
services:
  init: {{image: {BUSYBOX}, command: ["true"]}}
  db: {{image: {BUSYBOX}, command: {SERVE}, volumes: ["data:/data"]}}
  web: {{image: {BUSYBOX}, command: {SERVE}, depends_on: [db, init]}}
jobs:
  hung:
    image: {BUSYBOX}
    command: {SERVE}
    triggers: {{schedule: ["0 0 1 1 *"]}}
    x-time-limit: 3s
volumes: {{data: {{}}}}
"""


def test_lifecycle(cluster: Cluster) -> None:
    project = cluster.project("cycle", {"compose.yaml": FILE})
    project.skep("deploy", "db")
    project.skep("exec", "-T", "db", "touch", "/data/kept")
    assert "cycle_init is done" in project.skep("deploy")
    project.skep("run", "hung", codes=(124,))
    assert "timed out" in project.skep("runs", "hung")
    project.skep("stop")
    assert "Stopped" in project.skep("stack", "ls")
    assert not any(b"cycle_" in node.run("docker", "ps").stdout for node in cluster.nodes)
    project.skep("start")
    project.skep("restart", "web")
    project.skep("exec", "-T", "db", "test", "-e", "/data/kept")
    assert len(project.rows("ps", "-a", "init")) == 1
    project.skep("stack", "rm", "cycle")
