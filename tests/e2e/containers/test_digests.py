"""Digest pinning with a real cluster, Docker engine and registry.

When a tag moves between deploys, all tasks of a revision run the image that the tag referred to at
deploy time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.e2e.dockerbench import docker
from tests.support.dockerd import BUSYBOX, Dockerd
from tests.support.images import make_image
from tests.support.local_cluster import LocalCluster, local_cluster
from tests.support.registry import Registry, serving

__all__ = ["docker"]


WITHIN_S = 90.0
STACK = """
name: shop
services:
  web:
    image: {image}
    network_mode: host
    command: [sh, -c, "trap 'exit 0' TERM; sleep 10000 & wait"]
    deploy: {{replicas: {replicas}, update_config: {{parallelism: 0, monitor: 0s}}}}
"""
IMAGE = "{{.Spec.TaskTemplate.ContainerSpec.Image}}"


@pytest.fixture(scope="module")
def cluster(docker: Dockerd, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    home = tmp_path_factory.mktemp("digests") / "skep"
    flags = ("--managers", "1", "--engine", "docker", "--docker-host", docker.url)
    with local_cluster(home, *flags, stack=None) as started:
        yield started


def run_with_registry(registry: Registry, body: Callable[[], None]) -> None:
    """Run `body` while the registry is serving."""

    async def run() -> None:
        async with serving(registry):
            await asyncio.to_thread(body)

    asyncio.run(run())


def test_tasks_run_digest_resolved_at_deploy_time(
    cluster: LocalCluster, docker: Dockerd, tmp_path: Path
) -> None:
    old, new = make_image({"v": b"old"}), make_image({"v": b"new"})
    registry = Registry()

    def deploy(name: str, replicas: int, *flags: str) -> str:
        file = tmp_path / "shop.yml"
        file.write_text(STACK.format(image=name, replicas=replicas))
        result = cluster.run("stack", "deploy", "-c", str(file), *flags, within_s=WITHIN_S)
        assert result.returncode == 0, result.stderr
        return result.stderr

    def running() -> list[str]:
        return sorted(
            container["ImageID"]
            for container in docker.containers()
            if container["State"] == "running"
        )

    def inspected_image() -> str:
        return cluster.skep("service", "inspect", "shop_web", "-f", IMAGE).strip()

    def body() -> None:
        name = registry.put("web", "1", old)
        assert "warning" not in deploy(name, 1)
        assert (running(), inspected_image()) == ([old.id], f"{name}@{old.digest}")
        # The tag moves, in the registry and on the node.
        registry.put("web", "1", new)
        docker.call("POST", f"/images/create?fromImage={registry.server}/web&tag=1")
        cluster.skep("service", "scale", "shop_web=3", within_s=WITHIN_S)
        assert running() == [old.id] * 3
        assert "stack shop is up to date" in deploy(name, 3, "--resolve-image", "changed")
        assert "updated shop_web" in deploy(name, 3)
        assert (running(), inspected_image()) == ([new.id] * 3, f"{name}@{new.digest}")
        assert "stack shop is up to date" in deploy(name, 3)
        assert {row["image"] for row in cluster.rows("service", "ls")} == {name}
        cluster.skep("service", "rollback", "shop_web", within_s=WITHIN_S)
        assert (running(), inspected_image()) == ([old.id] * 3, f"{name}@{old.digest}")
        cluster.skep("stack", "rm", "shop", within_s=WITHIN_S)

    run_with_registry(registry, body)


def test_image_without_registry_runs_with_warning(cluster: LocalCluster) -> None:
    create = ("service", "create", "--network", "host", "--restart-delay", "0s")
    run = ("sh", "-c", "trap 'exit 0' TERM; sleep 10000 & wait")
    result = cluster.run(*create, "--name", "own", BUSYBOX, "--", *run, within_s=WITHIN_S)
    assert result.returncode == 0, result.stderr
    assert f'skep: warning: image "{BUSYBOX}": ' in result.stderr
    assert "Each node will access it independently" in result.stderr
    flags = ("--name", "quiet", "--no-resolve-image")
    result = cluster.run(*create, *flags, BUSYBOX, "--", *run, within_s=WITHIN_S)
    assert (result.returncode, "warning" in result.stderr) == (0, False)
    cluster.skep("service", "rm", "own", "quiet", within_s=WITHIN_S)


def test_nodes_use_private_registry_credentials(
    cluster: LocalCluster, docker: Dockerd, tmp_path: Path
) -> None:
    registry = Registry(auth="basic", users={"ci": "a-token"})
    image = make_image({"v": b"private"})
    file = tmp_path / "private.yml"

    def body() -> None:
        file.write_text(STACK.format(image=registry.put("shop/web", "1", image), replicas=1))
        deploy = ("stack", "deploy", "-c", str(file), "private")
        rejected = cluster.run(*deploy, "--timeout", "5s", within_s=WITHIN_S)
        assert rejected.returncode != 0
        assert f"skep registry login {registry.server}" in rejected.stderr
        cluster.skep("registry", "login", "-u", "ci", "-p", "a-token", registry.server)
        result = cluster.run(*deploy, within_s=WITHIN_S)
        assert result.returncode == 0, result.stderr
        assert image.id in [container["ImageID"] for container in docker.containers()]

    run_with_registry(registry, body)
