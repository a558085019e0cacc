"""Measures a release that changes 1 MB of an image of 300 MB: through the cluster's own images, and
by `docker save | docker load` to each engine in turn.

Root only. Builder, nodes and cluster share this machine's processors, so that of the times only the
ratios count; bytes are exact.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from bench.report import Effort, Row, at_most, paired, run, skipped, with_greatest_ratio
from skep.client import Refused
from tests.support.dockerd import BUSYBOX, Dockerd, dockerd
from tests.support.engines import DOCKER_28, Kind
from tests.support.imagepush import push
from tests.support.imageshop import MIB, WITHIN_S, build, cluster_on, fetched, small_disks
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.netcluster import why_not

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
    """When the first node's engine had an image, and the last one's, after the push began; what was
    sent, also as a share of the image; and the most that a node has got from others."""

    first_s: float
    last_s: float
    sent_mb: float
    fetched_mb: float
    share: float


class Shop:
    """A cluster whose nodes have engines of their own, and the engine that builds."""

    def __init__(
        self, cluster: LocalCluster, builder: Dockerd, engines: Mapping[str, Dockerd], folder: Path
    ) -> None:
        self.cluster = cluster
        self.builder = builder
        self.engines = engines
        self.file = folder / "shop.yml"

    def release(self, image: str, name: str, builder: Dockerd | None = None) -> Release:
        """Bring an image from a builder to all nodes."""
        before = {node: fetched(self.cluster, node) for node in self.engines}
        began = time.time()
        sent = push(builder or self.builder, self.cluster, image, name)
        self.file.write_text(STACK.format(image=sent.image))
        self.cluster.skep("stack", "deploy", "--detach", "-c", str(self.file), within_s=WITHIN_S)
        digest = sent.image.rpartition("@")[2].replace(":", "-")
        there = sorted(eventually(lambda: self._pulled(digest), WITHIN_S))
        most = max(fetched(self.cluster, node) - before[node] for node in self.engines)
        share = sent.sent_bytes / sent.size_bytes
        return Release(
            there[0] - began, there[-1] - began, sent.sent_bytes / 1e6, most / 1e6, share
        )

    def _pulled(self, digest: str) -> list[float]:
        """When each node's engine had an image; [] if not all have it yet."""
        found = []
        for node in self.engines:
            log = (self.cluster.home / f"default/logs/{node}.agent.log").read_text()
            if (line := re.search(rf"at=(\S+) .*{digest} pull=done", log)) is not None:
                found.append(datetime.fromisoformat(line[1]).timestamp())
        return found if len(found) == len(self.engines) else []


def measure(effort: Effort) -> Iterator[Row]:
    """All figures."""
    if reason := why_not("containers"):
        yield skipped("a release", reason)
        return
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        builder = stack.enter_context(dockerd())
        nodes = effort.of(NODES, NODES, NODES[:1])
        engines = {node: stack.enter_context(dockerd()) for node in nodes}
        home = Path(folder) / "skep"
        cluster = stack.enter_context(cluster_on(engines, home, *effort.cluster_flags()))
        shop = Shop(cluster, builder, engines, Path(folder))
        build(builder, "base:1", BUSYBOX, effort.of(BASE_MIB, BASE_MIB, 1) * MIB, 1)
        build(builder, "web:0", "base:1", MIB, 2)
        first = shop.release("web:0", "shop/web:0")
        yield at_most("first push: sent, of the compressed image", "", first.share, 1.0)
        yield from _in_turns(shop, effort.of(5, 2, 1))
        # The other engine's packages take as long as all the rest.
        yield from _by_other_ways(shop, {} if effort is Effort.ONCE else {"kind": DOCKER_28})
        yield _on_full_disks(shop)


def _in_turns(shop: Shop, rounds: int) -> Iterator[Row]:
    ours, theirs = list[Release](), list[tuple[float, float]]()
    for number in range(1, rounds + 1):
        build(shop.builder, f"web:{number}", "base:1", MIB, 10 + number)
        ours.append(shop.release(f"web:{number}", f"shop/web:{number}"))
        build(shop.builder, f"other:{number}", "base:1", MIB, 100 + number)
        theirs.append(_save_and_load(shop, f"other:{number}"))
    yield from _bytes("a release", ours)
    one = [each.first_s for each in ours], [first for first, _ in theirs]
    three = [each.last_s for each in ours], [last for _, last in theirs]
    for name, pair, greatest in (("one node", one, 1 / 5), ("three nodes", three, 1 / 15)):
        row = paired(Row(f"a release is on {name}", "s", 0.0, PEER), *pair)
        yield with_greatest_ratio(row, greatest)


def _by_other_ways(shop: Shop, other_engine: dict[str, Kind]) -> Iterator[Row]:
    build(shop.builder, "renamed:1", "base:1", MIB, 1000)
    yield from _bytes("under another name", [shop.release("renamed:1", "shop/renamed:1")])
    with dockerd(**other_engine) as other:
        _pass_on(shop.builder, other, "base:1")
        build(other, "web:elsewhere", "base:1", MIB, 1001)
        release = shop.release("web:elsewhere", "shop/web:elsewhere", other)
        yield from _bytes("from another machine with another Docker", [release])


def _bytes(what: str, releases: list[Release]) -> Iterator[Row]:
    sent = max(each.sent_mb for each in releases)
    yield at_most(f"{what}: sent to the cluster", "MB", sent, CHANGE_LIMIT_MB)
    most = max(each.fetched_mb for each in releases)
    yield at_most(f"{what}: got by each node from others", "MB", most, CHANGE_LIMIT_MB)


def _save_and_load(shop: Shop, image: str) -> tuple[float, float]:
    """The seconds until the first engine has it, and until all have."""
    began = time.perf_counter()
    times = []
    for engine in shop.engines.values():
        _pass_on(shop.builder, engine, image)
        times.append(time.perf_counter() - began)
    return times[0], times[-1]


def _pass_on(source: Dockerd, target: Dockerd, image: str) -> None:
    save = ("docker", "-H", source.url, "save", image)
    load = ("docker", "-H", target.url, "load", "--quiet")
    with subprocess.Popen(save, stdout=subprocess.PIPE) as saving:
        subprocess.run(load, stdin=saving.stdout, stdout=subprocess.DEVNULL, check=True)


def _on_full_disks(shop: Shop) -> Row:
    """How long it takes to say that no node has room."""
    build(shop.builder, "late:1", "base:1", MIB, 1002)
    with small_disks(shop.cluster, shop.engines, MIB):
        for node in shop.engines:
            filling = shop.cluster.home / f"default/nodes/{node}/images/parts/filling"
            with contextlib.suppress(OSError):
                filling.write_bytes(bytes(MIB))
        began = time.perf_counter()
        with contextlib.suppress(Refused):
            push(shop.builder, shop.cluster, "late:1", "shop/late:1")
            sys.exit("full disks have taken an image")
        return at_most("all disks are full: said after", "s", time.perf_counter() - began, 5.0)


if __name__ == "__main__":
    run("images", (__doc__ or "").split("\n\n")[0], measure)
