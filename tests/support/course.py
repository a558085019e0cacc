"""Helpers for following a Docker Swarm course with `skep` instead of `docker`.

The cluster runs its tasks in containers. Rewritten versions of the course's stack files are in
`tests/e2e/course/`.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Sequence

import pytest

from tests.support.local_cluster import ROOT, get
from tests.support.netcluster import SHARED_PLANES, Net, has_containers

# Marks tests that need the cluster with containers. The other data planes are skipped rather than
# omitted, because pytest groups tests that share a cluster by parameter index.
in_containers = pytest.mark.parametrize(
    "net_of_plane",
    [
        plane
        if has_containers(plane)
        else pytest.param(plane, marks=pytest.mark.skip("requires tasks that run in containers"))
        for plane in SHARED_PLANES
    ],
    indirect=True,
)


class Course:
    """A student's session on the cluster."""

    def __init__(self, net: Net) -> None:
        assert net.docker is not None
        self.net = net
        self.docker = net.docker
        self.skep = net.cluster.skep
        self.run = net.cluster.run

    def deploy(
        self, stack: str, *files: str, flags: Sequence[str] = ()
    ) -> subprocess.CompletedProcess[str]:
        """Run `skep stack deploy` and return the result.

        Each file is either the name of a course file or an absolute path.
        """
        options = (word for file in files for word in ("-c", file_of(file)))
        return self.run("stack", "deploy", *options, *flags, stack, within_s=180.0)

    def deploy_and_wait(self, stack: str, *files: str, flags: Sequence[str] = ()) -> str:
        """Deploy a stack successfully, wait until every node has applied it, and return stderr."""
        result = self.deploy(stack, *files, flags=flags)
        assert result.returncode == 0, result.stderr
        self.net.settle()
        return result.stderr

    def rows(self, *words: str) -> list[list[str]]:
        """Run a `skep` command and return the cells of the table that it prints."""
        lines = self.skep(*words).splitlines()[1:]
        return [re.split(r" {3,}", line.strip()) for line in lines]

    def services(self, stack: str) -> dict[str, str]:
        """Return the REPLICAS column (running/desired) of each service in a stack."""
        return {row[1]: row[3] for row in self.rows("stack", "services", stack)}

    def page(self, port: int, path: str = "/", node: str = "w1", status: int = 200) -> str:
        """Return the response body from a node's published port, asserting its status."""
        actual_status, text = get(self.net.addresses[node], port, timeout_s=15.0, path=path)
        assert actual_status == status, text
        return text.strip()

    def containers(self, service: str) -> list[str]:
        """Return the IDs of a service's running containers."""
        label = "com.docker.swarm.service.name"
        containers = [
            container
            for container in self.docker.containers()
            if container["Labels"].get(label) == service
        ]
        return sorted(
            container["Id"] for container in containers if container["State"] == "running"
        )

    def volumes(self) -> list[str]:
        """Return the names of the Docker engine's volumes."""
        return [volume["Name"] for volume in self.docker.get("/volumes")["Volumes"] or ()]

    def clean_up(self) -> None:
        """Remove all stacks, then any remaining configs and secrets."""
        for kind in ("stack", "config", "secret"):
            if names := self.skep(kind, "ls", "-q").split():
                self.skep(kind, "rm", *names)


def file_of(name: str) -> str:
    """Return the path of a course file. An absolute path is returned unchanged."""
    return str(ROOT / "tests" / "e2e" / "course" / name)
