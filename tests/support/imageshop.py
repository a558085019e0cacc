"""Clusters whose nodes use separate engines, and images to distribute among them."""

from __future__ import annotations

import contextlib
import io
import json
import random
import re
import subprocess
import tarfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from skep.worker.images.adapters.store import BlobStore
from tests.support.dockerd import Dockerd, dockerd
from tests.support.local_cluster import LocalCluster, eventually, local_cluster

MIB = 1 << 20
WITHIN_S = 240.0


class Shop:
    """A cluster with two engines: w1 uses the one that builds, and w2 and w3 share the other."""

    def __init__(
        self, cluster: LocalCluster, builder: Dockerd, shared_engine: Dockerd, directory: Path
    ) -> None:
        self.cluster = cluster
        self.builder = builder
        self.shared_engine = shared_engine
        self.file = directory / "shop.yml"

    def deploy(self, image: str, name: str = "web") -> None:
        """Deploy a stack that runs this image on every node."""
        lines = ("command: [sleep, '10000']", "deploy: {mode: global}", "stop_grace_period: 0s")
        text = "".join(f"    {line}\n" for line in (f"image: {image}", *lines))
        self.file.write_text(f"name: shop\nservices:\n  {name}:\n{text}")
        self.cluster.skep("stack", "deploy", "-c", str(self.file), within_s=WITHIN_S)

    def fetched(self, node: str) -> int:
        """Return the number of bytes that a node's agent has fetched from peers."""
        return fetched(self.cluster, node)


def fetched(cluster: LocalCluster, node: str) -> int:
    """Return the number of bytes that a node's agent has fetched from peers."""
    log = (cluster.home / f"default/logs/{node}.agent.log").read_text()
    return sum(map(int, re.findall(r"fetched=yes bytes=(\d+)", log)))


@contextlib.contextmanager
def small_disks(cluster: LocalCluster, nodes: Iterable[str], size: int) -> Iterator[None]:
    """Limit the image storage of these nodes to `size` bytes."""
    with contextlib.ExitStack() as stack:
        for node in nodes:
            directory = cluster.home / f"default/nodes/{node}/images"
            mount = ("mount", "-t", "tmpfs", "-o", f"size={size}", "skep-test", str(directory))
            subprocess.run(mount, check=True)
            stack.callback(subprocess.run, ("umount", "-l", str(directory)), check=True)
            BlobStore(directory).prepare()
        yield


def build(docker: Dockerd, name: str, base: str, size: int, seed: int) -> None:
    """Build an image that adds one incompressible layer to `base`."""
    out, rng = io.BytesIO(), random.Random(seed)
    # `randbytes` is limited to 256 MiB per call.
    chunks = (rng.randbytes(min(MIB, size - start)) for start in range(0, size, MIB))
    with tarfile.open(fileobj=out, mode="w") as tar:
        files = {
            "Dockerfile": f"FROM {base}\nCOPY data /data{seed}\n".encode(),
            "data": b"".join(chunks),
        }
        for path, data in files.items():
            info = tarfile.TarInfo(path)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    response = docker.call("POST", f"/build?t={name}", data=out.getvalue())
    assert "error" not in str(response), response


@contextlib.contextmanager
def image_shop(directory: Path) -> Iterator[Shop]:
    """Run a `Shop` cluster for the duration of the context."""
    with dockerd() as builder, dockerd() as shared_engine:
        engines = {"w1": builder, "w2": shared_engine, "w3": shared_engine}
        with cluster_on(engines, directory / "skep") as cluster:
            yield Shop(cluster, builder, shared_engine, directory)


@contextlib.contextmanager
def cluster_on(engines: Mapping[str, Dockerd], home: Path, *flags: str) -> Iterator[LocalCluster]:
    """Run a cluster whose nodes w1 to wN use the given engines."""
    first = engines["w1"]
    flags = ("--plane", "kernel", "--engine", "docker", "--docker-host", first.url, *flags)
    with local_cluster(home, *flags, stack=None) as cluster:
        others = {node: engine for node, engine in engines.items() if engine is not first}
        try:
            use_engines(cluster, others)
            yield cluster
        finally:
            remove_containers(cluster, others)


def use_engines(cluster: LocalCluster, engines: Mapping[str, Dockerd]) -> None:
    """Reconfigure nodes to use the given engines, and restart their agents."""
    running = {row["name"] for row in cluster.processes() if row["pid"]}
    for node, engine in engines.items():
        config = cluster.home / f"default/nodes/{node}/agent.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | {"docker": engine.url}))
        if f"{node}.agent" in running:
            cluster.kill(f"{node}.agent")
        cluster.start(f"{node}.agent")
    eventually(lambda: all(row["status"] == "ready" for row in cluster.nodes()), WITHIN_S)


def remove_containers(cluster: LocalCluster, engines: Mapping[str, Dockerd]) -> None:
    """Remove the tasks of nodes that use engines unknown to `skep local down`.

    Otherwise their cgroups and namespaces would be left behind, occupying one of the few local
    cluster slots on the machine.
    """
    running = {row["name"] for row in cluster.processes() if row["pid"]}
    for node in engines:
        if f"{node}.agent" in running:
            cluster.kill(f"{node}.agent")
    for engine in {id(e): e for e in engines.values()}.values():
        for container in engine.containers():
            engine.call("DELETE", f"/containers/{container['Id']}?force=1")
