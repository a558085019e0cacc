"""Built-in probes and staggered kills, with containers on three nodes."""

from __future__ import annotations

from pathlib import Path

from tests.compose.cluster import Cluster
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually

# The tasks listen only on localhost, and serve a directory that all machines share.
STACK = """
services:
  web:
    image: {image}
    command: httpd -f -p 127.0.0.1:8008 -h /www
    volumes: ["{directory}:/www"]
    stop_signal: SIGKILL
    healthcheck: {{x-probe: {{http: localhost:8008/alive}}, interval: 1s, retries: 2}}
    x-ready: {{tcp: 8008}}
    deploy: {{replicas: 3, restart_policy: {{condition: none}}}}
"""


def test_tasks_that_fail_together_are_killed_in_turn(cluster: Cluster, tmp_path: Path) -> None:
    alive = tmp_path / "alive"
    alive.touch()
    stack = STACK.format(image=BUSYBOX, directory=tmp_path)
    project = cluster.project("probes", {"compose.yaml": stack})
    project.skep("deploy", "-p", "probes")
    alive.unlink()

    def read_why() -> str:
        return " ".join(project.run("why", "probes_web").stdout.split())

    def have_failed() -> bool:
        rows = project.rows("service", "ps", "probes_web")
        return [row["state"].lower() for row in rows] == ["failed"] * 3

    eventually(lambda: "receives no traffic; it is replaced in" in read_why(), 60.0)
    eventually(have_failed, 60.0)
    assert "HTTP status 404" in read_why()
    project.skep("stack", "rm", "probes")
