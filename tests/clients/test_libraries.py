"""Tests of other Docker API libraries: dockerode, aiodocker and python-on-whales."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import aiodocker
import pytest

from tests.clients.dockercli import IDLE, SYSTEM_DOCKER, Docker
from tests.clients.programs import install_debian_program, install_node_packages, load
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.suite import Unavailable

SETTLED_S = 60.0
SCRIPT = Path(__file__).with_name("dockerode.js")


@pytest.fixture(scope="session")
def docker_program() -> tuple[str, ...]:
    """The latest CLI version, which prints fields that older versions drop."""
    try:
        return install_debian_program("sid", "docker-cli", "docker")[0]
    except Unavailable:
        return (SYSTEM_DOCKER,)


def test_dockerode(docker: Docker) -> None:
    try:
        packages = install_node_packages("dockerode@5.0.1")
    except Unavailable as error:
        pytest.skip(str(error))
    environ = {**os.environ, **docker.environ}
    result = subprocess.run(
        ["node", str(SCRIPT), str(packages)],
        env=environ,
        capture_output=True,
        text=True,
        timeout=SETTLED_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    seen = json.loads(result.stdout)
    assert seen == {
        "tasks": [1, 2],
        "services": ["web"],
        "nodes": sorted(row["Hostname"] for row in docker.rows("node", "ls")),
        "swarm": "active",
        "logs": "",
        "gone": 404,
    }


def test_aiodocker(docker: Docker) -> None:
    asyncio.run(use_aiodocker(docker))


async def use_aiodocker(docker: Docker) -> None:
    """Create, update and remove a service and a config with aiodocker."""
    async with aiodocker.Docker(url=docker.server.host) as client:
        await client.configs.create(name="conf", data="hello")
        template = {"ContainerSpec": {"Image": BUSYBOX, "Args": ["sleep", "10000"]}}
        created = await client.services.create(task_template=template, name="web")
        service = await client.services.inspect(created["ID"])
        assert service["Spec"]["Name"] == "web"
        version = service["Version"]["Index"]
        assert await client.services.update(created["ID"], version, image="skep-test/busybox:2")
        tasks = await client.tasks.list(filters={"service": "web"})
        assert {task["ServiceID"] for task in tasks} == {created["ID"]}
        assert (await client.swarm.inspect())["JoinTokens"]["Worker"]
        assert len(await client.nodes.list()) == len(docker.rows("node", "ls"))
        await client.services.delete("web")
        await client.configs.delete("conf")


@pytest.fixture
def whales(docker: Docker, tmp_path: Path) -> Any:
    """A python-on-whales client, which validates the types in every response."""
    try:
        module = load("python_on_whales", "python-on-whales==0.81.0")
    except Unavailable as error:
        pytest.skip(str(error))
    return module.DockerClient(
        host=docker.server.host,
        client_call=[str(docker.write_wrapper(tmp_path / "bin") / "docker")],
    )


def test_python_on_whales(docker: Docker, whales: Any) -> None:
    service = whales.service.create(BUSYBOX, [*IDLE], detach=True)
    eventually(lambda: [t for t in service.ps() if t.status.state == "running"], SETTLED_S)
    (listed,) = whales.service.list()
    assert listed.spec.task_template.container_spec.image == BUSYBOX
    assert listed.version.index > 0
    # The library rejects unknown fields.
    assert whales.service.inspect(listed.id).spec.name == listed.spec.name
    service.scale(2, detach=True)
    eventually(lambda: len(service.ps()) == 2, SETTLED_S)
    for node in whales.node.list():
        assert node.spec.availability in ("active", "drain")
        assert node.status.state == "ready"
        assert node.description.hostname
    assert whales.system.info().swarm.local_node_state == "active"
    service.remove()
