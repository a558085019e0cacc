"""Smoke tests of the Docker CLI, docker-py and the Python client against a cluster.

The clients suite tests these and all other clients in depth.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from skep.client import sync
from tests.clients.dockercli import IDLE, PLAIN, SYSTEM_DOCKER, Docker
from tests.clients.programs import load
from tests.clients.servers import Server
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.suite import Unavailable

SETTLED_S = 60.0


def server_of(cluster: LocalCluster) -> Server:
    """Return the Docker API endpoint that `skep context show --format docker-host` reports."""
    return Server("processes", cluster.skep("context", "show", "--format", "docker-host").strip())


@pytest.mark.skipif(
    not Path(SYSTEM_DOCKER).exists(), reason="requires the docker CLI from docker.io"
)
def test_docker_command(cluster: LocalCluster, tmp_path: Path) -> None:
    docker = Docker((SYSTEM_DOCKER,), server_of(cluster), tmp_path)
    create = ("service", "create", "--name", "clock", "--replicas", "2", "--update-monitor", "1ms")
    try:
        output = docker(*create, *PLAIN, "clock:1", *IDLE)
        assert "overall progress: 2 out of 2 tasks" in output
        (row,) = docker.rows("service", "ls", "--filter", "name=clock")
        assert (row["Mode"], row["Replicas"], row["Image"]) == ("replicated", "2/2", "clock:1")
        assert {task["Name"] for task in docker.rows("service", "ps", "clock")} == {
            *("clock.1", "clock.2")
        }
        assert len(docker.rows("node", "ls")) == len(cluster.nodes())
        assert [stack["Name"] for stack in docker.rows("stack", "ls")] == ["demo"]
    finally:
        docker("service", "rm", "clock")


def test_docker_py(cluster: LocalCluster) -> None:
    try:
        module = load("docker", "docker==7.2.0")
    except Unavailable as error:
        pytest.skip(str(error))
    client = module.DockerClient(base_url=server_of(cluster).host)
    service = client.services.create("clock:1", command=[*IDLE], name="clock-py")
    try:
        assert service.scale(2)
        tasks = eventually(lambda: running(service, 2), SETTLED_S)
        assert {task["Slot"] for task in tasks} == {1, 2}
        service.reload()
        assert service.attrs["Spec"]["Mode"] == {"Replicated": {"Replicas": 2}}
        with pytest.raises(module.errors.NotFound):
            client.services.get("nope")
    finally:
        service.remove()
        client.close()


def running(service: Any, count: int) -> list[Any]:
    """Return the service's running tasks if there are exactly `count`, or []."""
    tasks = service.tasks({"desired-state": "running"})
    running_tasks = [task for task in tasks if task["Status"]["State"] == "running"]
    return running_tasks if len(running_tasks) == count else []


def test_closing_a_python_client_logs_no_error_in_another(
    cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    addresses = [str(row["address"]) for row in cluster.processes() if row["kind"] == "manager"]
    version = cluster.sdk.info().version
    # About one in six canceled watches ends after its client's event loop has closed.
    for _ in range(50):
        with sync.connect(addresses, identity=cluster.identity) as other:
            next(other.watch(from_version=version - 1))
        cluster.sdk.info()
    assert [record.exc_info for record in caplog.records if record.name == "asyncio"] == []
