"""The nodes of a cluster with mixed engines, and the machine that builds images."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path

from tests.support.commands import Commands
from tests.support.dockerd import Dockerd
from tests.support.local_cluster import LocalCluster, get

STACK = """
name: shop
services:
  web:
    build: app
    ports: ["8087:80"]
    stop_signal: SIGKILL
    deploy: {{placement: {{constraints: ["node.hostname == {node}"]}}}}
"""
DOCKERFILE = """
FROM scratch
COPY busybox /bin/busybox
COPY page /www/index.html
CMD ["/bin/busybox", "httpd", "-f", "-p", "80", "-h", "/www"]
"""
WITHIN_S = 240.0
# Use Debian's binaries, even if the machine has other versions installed elsewhere.
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


class MixedCluster:
    """A cluster with mixed engines. `engines` covers every node except the last."""

    def __init__(
        self, cluster: LocalCluster, engines: Mapping[str, Dockerd], directory: Path
    ) -> None:
        self.cluster = cluster
        self.engines = engines
        self.last = f"w{len(engines) + 1}"
        self._directory = directory / "shop"
        (self._directory / "app").mkdir(parents=True)
        busybox = shutil.which("busybox")
        assert busybox is not None
        shutil.copy(busybox, self._directory / "app/busybox")
        (self._directory / "app/Dockerfile").write_text(DOCKERFILE)

    def node(self, kind: str) -> str:
        """Return the name of the node with this kind of engine."""
        return next(name for name, engine in self.engines.items() if engine.kind.name == kind)

    def release(self, page: str, source: Dockerd, node: str) -> str:
        """Build a page with the `source` engine, deploy it to a node, and return the response."""
        (self._directory / "app/page").write_text(page)
        (self._directory / "compose.yaml").write_text(STACK.format(node=node))
        # A machine with Podman may also have the docker CLI, but no daemon for it.
        no_docker = {"DOCKER_HOST": f"unix://{self._directory}/none"}
        environ = {**self.cluster.environ, "PATH": PATH, **no_docker, **source.environ}
        builder = Commands(environ, source.kind.command())
        builder.skep("deploy", "-c", str(self._directory / "compose.yaml"), within_s=WITHIN_S)
        (address,) = (row["address"] for row in self.cluster.nodes() if row["name"] == node)
        return get(str(address), 8087)[1]
