"""A cluster with a Docker engine, whose stacks keep data in anonymous volumes and bind mounts."""

from __future__ import annotations

import contextlib
import subprocess
import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.dockerd import Dockerd, busybox_files, dockerd
from tests.support.imageshop import cluster_on
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.netcluster import unavailable_reason

IMAGE = "skep-test/database:1"
WITHIN_S = 90.0
COMMON = f"image: {IMAGE}, command: [sleep, '10000'], stop_grace_period: 0s"


@dataclass
class Site:
    cluster: LocalCluster
    engines: Mapping[str, Dockerd]
    directory: Path

    def deploy(self, stack: str, text: str, *flags: str) -> subprocess.CompletedProcess[str]:
        """Deploy a stack file, expanding COMMON to the keys that all services share."""
        file = self.directory / f"{stack}.yml"
        quick = "update_config: {monitor: 100ms}"
        file.write_text(textwrap.dedent(text).replace("COMMON", COMMON).replace("QUICK", quick))
        return self.cluster.run(
            "stack", "deploy", "-c", str(file), *flags, stack, within_s=WITHIN_S
        )

    def deployed(self, stack: str, text: str, *flags: str) -> str:
        result = self.deploy(stack, text, *flags)
        assert result.returncode == 0, result.stderr
        return result.stderr

    def skep(self, *words: str) -> str:
        return self.cluster.skep(*words, within_s=WITHIN_S)

    def inside(self, task: str, line: str) -> str:
        return self.skep("exec", task, "--", "sh", "-c", line)

    def node_of(self, service: str) -> str:
        [node] = {str(task["node"]) for task in self.cluster.running(service)}
        return node

    def engine_volumes(self) -> list[str]:
        listings = (engine.get("/volumes")["Volumes"] or () for engine in self.engines.values())
        return sorted(volume["Name"] for listing in listings for volume in listing)

    def remove(self, stack: str) -> None:
        self.skep("stack", "rm", "--volumes", "--force", stack)
        eventually(lambda: not self.engine_volumes(), WITHIN_S, "no volume is left")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    if reason := unavailable_reason("containers"):
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("data")
    with contextlib.ExitStack() as stack:
        engines = {node: stack.enter_context(dockerd()) for node in ("w1", "w2")}
        for engine in engines.values():
            engine.make_image(IMAGE, busybox_files(), "VOLUME /data", "ENV PATH=/bin")
        flags = ("--managers", "1", "--workers", "2")
        cluster = stack.enter_context(cluster_on(engines, directory / "skep", *flags))
        yield Site(cluster, engines, directory)
