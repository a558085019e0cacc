"""Container engine variants, for testing clusters and build machines that mix them."""

from __future__ import annotations

from typing import NamedTuple

from tests.support import podman
from tests.support.suite import suite_root, with_suite


class EngineKind(NamedTuple):
    """A container engine and its CLI, from packages of a Debian suite.

    Without `packages`, the host's installation is used. With Docker 28 or later, setting `store` to
    "containerd" selects the containerd image store, which is the default for new installations of
    Docker 29.
    """

    name: str
    suite: str = ""
    packages: tuple[str, ...] = ()
    store: str = ""
    is_podman: bool = False

    def command(self, *words: str) -> tuple[str, ...]:
        """Wrap a command so that it runs with the packages' binaries. Raises Unavailable."""
        if not self.packages:
            return words
        return with_suite(suite_root(self.suite, self.packages), *words)


OWN = EngineKind("own", is_podman=podman.IS_ENABLED)
_OLD = ("docker.io", "containerd", "runc")
_NEW = (*_OLD, "docker-cli", "docker-buildx", "docker-compose")
_PODMAN = ("podman", "conmon", "netavark", "catatonit", "runc")
DOCKER_28 = EngineKind("docker28", "sid", _NEW)
KINDS = (
    EngineKind("docker20", "bookworm", _OLD),
    DOCKER_28,
    EngineKind("containerd28", "sid", _NEW, store="containerd"),
    EngineKind("podman", "sid", _PODMAN, is_podman=True),
)
