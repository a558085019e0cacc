"""Measure a release that changes 1 MB of a 300 MB image. Compares the built-in registry with
`docker save | docker load` to one engine at a time.

Requires root. The builder and all nodes share this machine's CPUs, so times are only meaningful as
ratios. Byte counts are exact.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from bench.report import Effort, Row, at_most, paired, run, skipped, with_max_ratio
from skep.client import FailedPrecondition
from tests.support.dockerd import BUSYBOX, Dockerd, dockerd
from tests.support.engines import DOCKER_28, EngineKind
from tests.support.imagepush import push
from tests.support.imageshop import MIB, WITHIN_S, build, cluster_on, fetched, small_disks
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.netcluster import unavailable_reason

BASE_MIB = 300
CHANGE_LIMIT_MB = 1.1
NODES = ("w1", "w2", "w3")
PEER = "save | load"
STACK = """
name: shop
services:
  web:
    image: {image}
    command: [sleep, '10000']
    stop_grace_period: 0s
    deploy: {{mode: global, update_config: {{parallelism: 0}}}}
"""


class Release(NamedTuple):
    """The measurements of one release."""

    first_s: float
    """Seconds from the start of the push until the first node had the image."""
    last_s: float
    """Seconds from the start of the push until the last node had the image."""
    sent_mb: float
    """Data uploaded to the cluster."""
    fetched_mb: float
    """The most data that any node fetched from other nodes."""
    share: float
    """Uploaded data as a fraction of the image size."""


class Shop:
    """A cluster with a separate engine per node, and the engine that builds images."""

    def __init__(
        self,
        cluster: LocalCluster,
        builder: Dockerd,
        engines: Mapping[str, Dockerd],
        directory: Path,
    ) -> None:
        self.cluster = cluster
        self.builder = builder
        self.engines = engines
        self.file = directory / "shop.yml"

    def release(self, image: str, name: str, builder: Dockerd | None = None) -> Release:
        """Push an image from a builder and wait until all nodes have it."""
        before = {node: fetched(self.cluster, node) for node in self.engines}
        start_time = time.time()
        sent = push(builder or self.builder, self.cluster, image, name)
        self.file.write_text(STACK.format(image=sent.image))
        self.cluster.skep("stack", "deploy", "--detach", "-c", str(self.file), within_s=WITHIN_S)
        digest = sent.image.rpartition("@")[2].replace(":", "-")
        pull_times = sorted(eventually(lambda: self._pull_times(digest), WITHIN_S))
        max_fetched = max(fetched(self.cluster, node) - before[node] for node in self.engines)
        share = sent.sent_bytes / sent.size_bytes
        return Release(
            pull_times[0] - start_time,
            pull_times[-1] - start_time,
            sent.sent_bytes / 1e6,
            max_fetched / 1e6,
            share,
        )

    def _pull_times(self, digest: str) -> list[float]:
        """Return the time at which each node finished pulling an image, or [] until all have."""
        times = []
        for node in self.engines:
            log = (self.cluster.home / f"default/logs/{node}.agent.log").read_text()
            if (line := re.search(rf"at=(\S+) .*{digest} pull=done", log)) is not None:
                times.append(datetime.fromisoformat(line[1]).timestamp())
        return times if len(times) == len(self.engines) else []


def measure(effort: Effort) -> Iterator[Row]:
    """Measure the first push, incremental releases, and a push to full disks."""
    if reason := unavailable_reason("containers"):
        yield skipped("release", reason)
        return
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        builder = stack.enter_context(dockerd())
        nodes = effort.select(NODES, NODES, NODES[:1])
        engines = {node: stack.enter_context(dockerd()) for node in nodes}
        home = Path(directory) / "skep"
        cluster = stack.enter_context(cluster_on(engines, home, *effort.cluster_flags()))
        shop = Shop(cluster, builder, engines, Path(directory))
        build(builder, "base:1", BUSYBOX, effort.select(BASE_MIB, BASE_MIB, 1) * MIB, 1)
        build(builder, "web:0", "base:1", MIB, 2)
        first = shop.release("web:0", "shop/web:0")
        yield at_most("first push: fraction of the compressed image uploaded", "", first.share, 1.0)
        yield from _compare_releases(shop, effort.select(5, 2, 1))
        # Installing the other Docker version takes as long as the rest of the smoke test.
        yield from _measure_layer_reuse(shop, {} if effort is Effort.ONCE else {"kind": DOCKER_28})
        yield _measure_shared_build(shop)
        yield _on_full_disks(shop)


def _compare_releases(shop: Shop, rounds: int) -> Iterator[Row]:
    ours, theirs = list[Release](), list[tuple[float, float]]()
    for number in range(1, rounds + 1):
        build(shop.builder, f"web:{number}", "base:1", MIB, 10 + number)
        ours.append(shop.release(f"web:{number}", f"shop/web:{number}"))
        build(shop.builder, f"other:{number}", "base:1", MIB, 100 + number)
        theirs.append(_save_and_load(shop, f"other:{number}"))
    yield from _bytes("release", ours)
    first_node = [release.first_s for release in ours], [first for first, _ in theirs]
    all_nodes = [release.last_s for release in ours], [last for _, last in theirs]
    for name, pair, max_ratio in (
        ("one node", first_node, 1 / 5),
        ("three nodes", all_nodes, 1 / 15),
    ):
        row = paired(Row(f"release available on {name}", "s", 0.0, PEER), *pair)
        yield with_max_ratio(row, max_ratio)


def _measure_layer_reuse(shop: Shop, other_engine: dict[str, EngineKind]) -> Iterator[Row]:
    build(shop.builder, "renamed:1", "base:1", MIB, 1000)
    yield from _bytes("renamed image", [shop.release("renamed:1", "shop/renamed:1")])
    with dockerd(**other_engine) as engine:
        _copy_image(shop.builder, engine, "base:1")
        build(engine, "web:elsewhere", "base:1", MIB, 1001)
        release = shop.release("web:elsewhere", "shop/web:elsewhere", engine)
        yield from _bytes("different machine and Docker version", [release])


def _measure_shared_build(shop: Shop) -> Row:
    """Measure the upload for a 1 MB change to an image that three services build."""
    directory = shop.file.parent / "shared"
    directory.mkdir()
    (directory / "Dockerfile").write_text("FROM base:1\nCOPY data /data\n")
    file = directory / "compose.yaml"
    file.write_text("name: shop\nservices: {a: {build: .}, b: {build: .}, c: {build: .}}")
    (directory / "data").write_bytes(os.urandom(1_000_000))
    shop.cluster.environ["DOCKER_HOST"] = shop.builder.url
    result = shop.cluster.run("deploy", "--build-only", "-c", str(file), within_s=WITHIN_S)
    uploads = re.findall(r"([\d.]+) (bytes|KiB|MiB) uploaded", result.stderr)
    assert result.returncode == 0, result.stderr
    assert uploads, result.stderr
    units = {"bytes": 1, "KiB": 1024, "MiB": MIB}
    sent = sum(float(number) * units[unit] for number, unit in uploads)
    return at_most("image shared by three services: uploaded", "MB", sent / 1e6, CHANGE_LIMIT_MB)


def _bytes(what: str, releases: list[Release]) -> Iterator[Row]:
    sent = max(release.sent_mb for release in releases)
    yield at_most(f"{what}: uploaded", "MB", sent, CHANGE_LIMIT_MB)
    fetched_mb = max(release.fetched_mb for release in releases)
    yield at_most(f"{what}: fetched from peers, per node", "MB", fetched_mb, CHANGE_LIMIT_MB)


def _save_and_load(shop: Shop, image: str) -> tuple[float, float]:
    """Return the seconds until the first engine has the image, and until all engines have it."""
    start_time = time.perf_counter()
    times = []
    for engine in shop.engines.values():
        _copy_image(shop.builder, engine, image)
        times.append(time.perf_counter() - start_time)
    return times[0], times[-1]


def _copy_image(source: Dockerd, target: Dockerd, image: str) -> None:
    save = ("docker", "-H", source.url, "save", image)
    load = ("docker", "-H", target.url, "load", "--quiet")
    with subprocess.Popen(save, stdout=subprocess.PIPE) as saving:
        subprocess.run(load, stdin=saving.stdout, stdout=subprocess.DEVNULL, check=True)


def _on_full_disks(shop: Shop) -> Row:
    """Measure how long a push takes to fail when no node has disk space."""
    build(shop.builder, "late:1", "base:1", MIB, 1002)
    with small_disks(shop.cluster, shop.engines, MIB):
        for node in shop.engines:
            filling = shop.cluster.home / f"default/nodes/{node}/images/parts/filling"
            with contextlib.suppress(OSError):
                filling.write_bytes(bytes(MIB))
        start_time = time.perf_counter()
        with contextlib.suppress(FailedPrecondition):
            push(shop.builder, shop.cluster, "late:1", "shop/late:1")
            sys.exit("the push succeeded although all disks are full")
        return at_most("all disks full: time to error", "s", time.perf_counter() - start_time, 5.0)


if __name__ == "__main__":
    run("images", (__doc__ or "").split("\n\n")[0], measure)
