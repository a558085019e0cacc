"""`skep deploy` with `build:`, from a Dockerfile to running tasks without a registry.

The build machines have separate Docker engines.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.dockerd import Dockerd, dockerd
from tests.support.local_cluster import LocalCluster, get, local_cluster
from tests.support.netcluster import unavailable_reason

STACK = """
name: shop
services:
  web:
    build: app
    ports: ["8087:80"]
    stop_signal: SIGKILL
    deploy: {replicas: 3}
"""
DOCKERFILE = """
FROM scratch
COPY busybox /bin/busybox
COPY data /data
COPY page /www/index.html
CMD ["/bin/busybox", "httpd", "-f", "-p", "80", "-h", "/www"]
"""
WITHIN_S = 240.0
DATA_BYTES = 5_000_000


class Shop:
    """The cluster, the engines of two build machines, and the project directory."""

    def __init__(self, cluster: LocalCluster, builders: list[Dockerd], folder: Path) -> None:
        self.cluster, self.builders, self.folder = cluster, builders, folder
        (folder / "app").mkdir()
        busybox = shutil.which("busybox")
        assert busybox is not None
        shutil.copy(busybox, folder / "app/busybox")
        (folder / "app/data").write_bytes(os.urandom(DATA_BYTES))
        (folder / "app/Dockerfile").write_text(DOCKERFILE)
        (folder / "compose.yaml").write_text(STACK)

    def deploy(self, page: str, *words: str, builder: int = 0) -> str:
        """Deploy with the given page content, and return the command's output."""
        (self.folder / "app/page").write_text(page)
        self.cluster.environ["DOCKER_HOST"] = self.builders[builder].url
        file = str(self.folder / "compose.yaml")
        result = self.cluster.run("deploy", "-c", file, *words, within_s=WITHIN_S)
        assert result.returncode == 0, result.stderr
        return result.stdout + result.stderr

    def pages(self) -> set[str]:
        """Return the distinct response bodies of all nodes."""
        nodes = [str(row["address"]) for row in self.cluster.workers()]
        return {get(address, 8087)[1] for address in nodes for _ in range(4)}

    def tags(self) -> list[str]:
        """Return the image tags on the first builder, except for the preloaded test images."""
        images = self.builders[0].get("/images/json")
        all_tags = (tag for image in images for tag in image["RepoTags"] or ("<none>:<none>",))
        return sorted(tag for tag in all_tags if not tag.startswith("skep-test/"))


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    if reason := unavailable_reason("containers"):
        pytest.skip(reason)
    if shutil.which("docker") is None:
        pytest.skip("requires the docker CLI: apt-get install docker.io")
    directory = tmp_path_factory.mktemp("shop")
    with contextlib.ExitStack() as stack:
        nodes, *builders = (stack.enter_context(dockerd()) for _ in range(3))
        flags = ("--managers", "1", "--plane", "kernel", "--engine", "docker")
        cluster = stack.enter_context(
            local_cluster(directory / "skep", *flags, "--docker-host", nodes.url, stack=None)
        )
        yield Shop(cluster, builders, directory)


def sent_bytes(output: str) -> float:
    """Return the number of uploaded bytes that the output reports."""
    match = re.search(r"([\d.]+) (bytes|KiB|MiB) uploaded", output)
    assert match is not None, output
    return float(match[1]) * {"bytes": 1, "KiB": 2**10, "MiB": 2**20}[match[2]]


def test_deploy_builds_image_and_uploads_only_changed_layers(shop: Shop) -> None:
    assert sent_bytes(shop.deploy("one")) > DATA_BYTES
    assert shop.pages() == {"one"}
    assert sent_bytes(shop.deploy("two")) < 10_000
    assert shop.pages() == {"two"}
    assert "stack shop is up to date" in shop.deploy("two")
    assert "stack shop is up to date" in shop.deploy("two", "--no-build")
    names = [tag.rpartition(":")[0] for tag in shop.tags()]
    assert names == ["shop-web", "skep.internal/shop/web", "skep.internal/shop/web"]
    (row,) = shop.cluster.rows("image", "ls")[:1]
    assert row["services"] == ["shop_web"]
    inspected = shop.cluster.run("service", "inspect", "shop_web").stdout
    assert re.search(r'"image_platforms": [\[{\s]+"\w+"', inspected)


def test_new_build_machine_does_not_upload_existing_layers(shop: Shop) -> None:
    old, new = (builder.url for builder in shop.builders)
    shop.deploy("three", "--build-only")
    # The new machine has the same layers but has never pushed them, as after a build from a shared
    # cache.
    saved = subprocess.run(
        ("docker", "--host", old, "save", "shop-web"), capture_output=True, check=True
    )
    subprocess.run(("docker", "--host", new, "load", "-q"), input=saved.stdout, check=True)
    shop.cluster.environ["DOCKER_HOST"] = new
    result = shop.cluster.run("image", "push", "shop-web", "shop/web", within_s=WITHIN_S)
    assert sent_bytes(result.stderr) < 10_000
    assert result.stdout.strip() in {row["image"] for row in shop.cluster.rows("image", "ls")}
