"""The servers that clients are tested against: a single-node Swarm, or Skep."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.support import netns
from tests.support.commands import Commands
from tests.support.dockerd import BUSYBOX, Dockerd, busybox_files, dockerd
from tests.support.local_cluster import LocalCluster, local_cluster
from tests.support.netcluster import PLANES
from tests.support.onemachine import SingleNodeCluster


@dataclass(frozen=True)
class Server:
    """A Docker API server."""

    name: str
    host: str
    """The value of DOCKER_HOST."""
    environ: dict[str, str] = field(default_factory=dict)
    """Additional environment variables that clients need."""
    skep: Callable[..., str] | None = None
    """Runs the `skep` CLI against the cluster, if available."""
    viewer: Server | None = None
    """The same server with the credentials of a viewer, if it has users."""

    @property
    def is_skep(self) -> bool:
        """Whether the server is Skep, for behavior that intentionally differs from Swarm."""
        return self.name != "swarm"

    def require_containers(self) -> None:
        """Skip the test if services run as processes."""
        if self.name == "relay":
            pytest.skip("requires containers")

    @property
    def socket(self) -> str:
        """The path of the server's Unix socket."""
        return self.host.removeprefix("unix://")


@contextlib.contextmanager
def swarm() -> Iterator[Server]:
    """Run Docker Swarm in a dedicated network namespace."""
    with netns.lab(1) as lab:
        engine = Dockerd(has_live_restore=False, namespace=lab.path("n1"))
        try:
            engine.start()
            engine.make_image(BUSYBOX, busybox_files(), 'CMD ["sh"]', "ENV PATH=/bin")
            # The namespace has no default route from which Docker could detect the address.
            address = lab.address("n1")
            engine.call("POST", "/swarm/init", {"ListenAddr": address, "AdvertiseAddr": address})
            yield Server("swarm", engine.url)
        finally:
            engine.remove()


@contextlib.contextmanager
def skep(directory: Path, plane: str) -> Iterator[Server]:
    """Run a local Skep cluster. Tasks are containers if `plane` is "containers", else processes."""
    with contextlib.ExitStack() as stack:
        flags = PLANES[plane]
        if plane == "containers":
            flags = (*flags, "--docker-host", stack.enter_context(dockerd()).url)
        cluster = stack.enter_context(local_cluster(directory, *flags, stack=None))
        host = cluster.skep("context", "show", "--format", "docker-host").strip()
        yield Server(plane, host, skep=cluster.skep, viewer=_add_viewer(cluster, plane))


def _add_viewer(cluster: LocalCluster, plane: str) -> Server:
    directory = cluster.home.with_name(f"{cluster.home.name}-viewer")
    directory.mkdir()
    file = str(directory / "viewer.skep")
    cluster.skep("user", "create", "viewer", "--role", "viewer", "--file", file)
    viewer = Commands({**cluster.environ, "SKEP_CONFIG": str(directory / "config.json")})
    viewer.skep("context", "import", file)
    environ = {"DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": str(directory / "identities/viewer")}
    return Server(plane, viewer.skep("context", "show", "--format", "docker-host").strip(), environ)


@contextlib.contextmanager
def one_node(directory: Path) -> Iterator[Server]:
    """Run Skep on a single machine, with the same kind of engine that `swarm` uses."""
    with netns.lab(1) as lab:
        engine = Dockerd(namespace=lab.path("n1"))
        host = SingleNodeCluster(directory, lab.path("n1"), lab.address("n1"), engine)
        try:
            engine.start()
            engine.make_image(BUSYBOX, busybox_files(), 'CMD ["sh"]', "ENV PATH=/bin")
            host.bootstrap()
            yield Server("skep", host.skep("context", "show", "--format", "docker-host").strip())
        finally:
            host.clean()
            engine.remove()


SERVERS: dict[str, Callable[[Path], contextlib.AbstractContextManager[Server]]] = {
    "skep": functools.partial(skep, plane="containers"),
    "processes": functools.partial(skep, plane="relay"),
    "swarm": lambda _: swarm(),
}
