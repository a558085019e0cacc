"""Readiness checks next to health checks, in containers and in processes."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator

import pytest

from tests.compose.cluster import Cluster
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually

STACK = f"""
services:
  web:
    image: {BUSYBOX}
    command: [sh, -c, "mkdir /www; echo $$SLOT > /www/slot; touch /www/ready; httpd -f -h /www"]
    environment: {{SLOT: "{{{{.Task.Slot}}}}"}}
    ports: ["18310:80"]
    stop_signal: SIGKILL
    healthcheck: {{test: test ! -e /hung, interval: 1s, retries: 1}}
    # The service's name must lead to the task itself, although it is not ready.
    x-ready: {{test: "wget -qO- http://web/ready", interval: 500ms, retries: 1}}
    deploy: {{replicas: 2}}
"""


def wait_until(condition: Callable[[], object]) -> None:
    eventually(condition, 60.0)


def test_unready_container_loses_its_traffic_but_not_its_health_check(cluster: Cluster) -> None:
    project = cluster.project("ready", {"compose.yaml": STACK})
    project.skep("deploy", "-p", "ready")

    def slots() -> set[bytes]:
        url = f"http://{cluster.nodes[0].address}:18310/slot"
        script = f"for i in $(seq 12); do busybox wget -qO- {url} || echo failed; done"
        return set(cluster.client.run("sh", "-c", script).stdout.split())

    def first_task() -> dict[str, object]:
        return dict(project.rows("service", "ps", "ready_web")[0])

    task_id = str(first_task()["id"])
    wait_until(lambda: slots() == {b"1", b"2"})
    project.skep("exec", task_id, "rm", "/www/ready")
    wait_until(lambda: slots() == {b"2"})
    task = first_task()
    assert (task["id"], task["healthy"], task["ready"]) == (task_id, True, False)
    assert "404" in str(task["message"])
    project.skep("exec", task_id, "touch", "/www/ready")
    wait_until(lambda: slots() == {b"1", b"2"})
    project.skep("exec", task_id, "sh", "-c", "rm /www/ready; touch /hung")
    wait_until(lambda: first_task()["id"] != task_id)
    project.skep("stack", "rm", "ready")


@pytest.fixture
def markers() -> Iterator[str]:
    """A directory that any process task can write to."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        os.chmod(directory, 0o777)
        yield directory


@pytest.mark.parametrize("engine", ["docker", "process"])
def test_leader_check_runs_from_start_to_exit(cluster: Cluster, engine: str, markers: str) -> None:
    # Commands in a stack file support templates only for processes.
    marker = markers + "/{{.Task.Slot}}"
    path = f"{markers}/1" if engine == "process" else marker
    text = f"""
services:
  db:
    {f"image: {BUSYBOX}" if engine == "docker" else "x-engine: process"}
    command: [sh, -c, "trap 'touch {marker}.leader' TERM; while :; do sleep 0.2; done"]
    stop_grace_period: 8s
    x-ready: {{test: "test -e {marker}.ready", interval: 500ms}}
    x-members: {{leader: "test -e {marker}.leader"}}
"""
    name = f"leader{engine}"
    project = cluster.project(name, {"compose.yaml": text})
    project.skep("stack", "deploy", name, "--detach")

    def task() -> dict[str, object]:
        rows = project.rows("service", "ps", f"{name}_db")
        return dict(next((row for row in rows if row["revision"] == 1), {}))

    wait_until(lambda: str(task().get("message")).startswith("not ready"))
    task_id = str(task()["id"])
    project.skep("exec", task_id, "sh", "-c", f"mkdir -p {markers}; touch {path}.leader")
    wait_until(lambda: task()["leader"])
    assert task()["state"] == "starting"
    project.skep("exec", task_id, "mv", f"{path}.leader", f"{path}.ready")
    wait_until(lambda: task()["ready"] and not task()["leader"])
    # The task claims to lead after its stop signal, until it is killed.
    project.skep("restart", f"{name}_db", "--detach")
    wait_until(lambda: task()["leader"])
    wait_until(lambda: task()["state"] == "shutdown")
    assert not task()["leader"]
    project.skep("stack", "rm", name)
