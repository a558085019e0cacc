"""`skep deploy` with `build:`: from a folder with a Dockerfile to tasks, without a registry. The
machines that build have engines of their own."""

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
from tests.support.netcluster import why_not

pytestmark = pytest.mark.process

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
    """The cluster, the engines of two machines that build, and the folder that they build from."""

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
        """What the command prints when the page has this text."""
        (self.folder / "app/page").write_text(page)
        self.cluster.environ["DOCKER_HOST"] = self.builders[builder].url
        file = str(self.folder / "compose.yaml")
        done = self.cluster.run("deploy", "-c", file, *words, within_s=WITHIN_S)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    def pages(self) -> set[str]:
        """The answers of all nodes."""
        nodes = [str(row["address"]) for row in self.cluster.workers()]
        return {get(address, 8087)[1] for address in nodes for _ in range(4)}

    def tags(self) -> list[str]:
        """The names of the first builder's images, except those that tests begin with."""
        images = self.builders[0].get("/images/json")
        found = (tag for each in images for tag in each["RepoTags"] or ("<none>:<none>",))
        return sorted(tag for tag in found if not tag.startswith("skep-test/"))


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    if reason := why_not("containers"):
        pytest.skip(reason)
    if shutil.which("docker") is None:
        pytest.skip("needs the 'docker' command: apt-get install docker.io")
    folder = tmp_path_factory.mktemp("shop")
    with contextlib.ExitStack() as stack:
        nodes, *builders = (stack.enter_context(dockerd()) for _ in range(3))
        flags = ("--managers", "1", "--plane", "kernel", "--engine", "docker")
        cluster = stack.enter_context(
            local_cluster(folder / "skep", *flags, "--docker-host", nodes.url, stack=None)
        )
        yield Shop(cluster, builders, folder)


def sent_bytes(output: str) -> float:
    """How much of the image was sent."""
    found = re.search(r"([\d.]+) (bytes|KiB|MiB) uploaded", output)
    assert found is not None, output
    return float(found[1]) * {"bytes": 1, "KiB": 2**10, "MiB": 2**20}[found[2]]


def test_a_folder_becomes_tasks_and_a_change_sends_only_what_is_new(shop: Shop) -> None:
    assert sent_bytes(shop.deploy("one")) > DATA_BYTES
    assert shop.pages() == {"one"}
    assert sent_bytes(shop.deploy("two")) < 10_000
    assert shop.pages() == {"two"}
    assert "unchanged shop_web" in shop.deploy("two")
    assert "unchanged shop_web" in shop.deploy("two", "--no-build")
    names = [tag.rpartition(":")[0] for tag in shop.tags()]
    assert names == ["shop-web", "skep.internal/shop/web", "skep.internal/shop/web"]
    (row,) = shop.cluster.rows("image", "ls")[:1]
    assert row["services"] == ["shop_web"]


def test_a_new_machine_for_builds_sends_no_more(shop: Shop) -> None:
    old, new = (each.url for each in shop.builders)
    shop.deploy("three", "--build-only")
    # It has the same layers, but has never pushed them, as after a build from a shared cache.
    saved = subprocess.run(
        ("docker", "--host", old, "save", "shop-web"), capture_output=True, check=True
    )
    subprocess.run(("docker", "--host", new, "load", "-q"), input=saved.stdout, check=True)
    shop.cluster.environ["DOCKER_HOST"] = new
    done = shop.cluster.run("image", "push", "shop-web", "shop/web", within_s=WITHIN_S)
    assert sent_bytes(done.stderr) < 10_000
    assert done.stdout.strip() in {row["image"] for row in shop.cluster.rows("image", "ls")}
