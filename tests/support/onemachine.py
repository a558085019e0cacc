"""A single-node cluster on a machine with a Docker engine, as created by `skep init`."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from pathlib import Path

from skep.worker.engine.docker.adapters.files import RUN_DIR, unmount_tmpfs
from tests.support.dockerd import Dockerd
from tests.support.local_cluster import eventually
from tests.support.machines import MODULES, DirectoryMachine, nodes

# Swarm also names its node after the hostname.
NAME = socket.gethostname().partition(".")[0]
READY_S = 60.0


class SingleNodeCluster(DirectoryMachine):
    """A machine in a network namespace, which it may share with a swarm."""

    def __init__(self, directory: Path, namespace: Path, address: str, docker: Dockerd) -> None:
        super().__init__(NAME, address, directory / "n1")
        self.docker = docker
        self.environ["DOCKER_HOST"] = docker.url
        self._prefix = ("nsenter", f"--net={namespace}", "--")

    def bootstrap(self) -> None:
        """Create a cluster as `skep init` does on a machine with Docker."""
        self.init()
        self.configure("manager", default_engine="docker")
        self.configure("agent", plane="kernel", docker=self.docker.url)
        self.configure("netproxy", plane="kernel")
        self.start()
        self.skep("context", "create", "--managers-address", f"{self.address}:7410", "x")
        eventually(lambda: nodes(self) == {self.name: "ready"}, READY_S, "the node is ready")

    def clean(self) -> None:
        """Stop all processes and remove everything that netproxy created."""
        self.stop()
        if (config := self.config("netproxy")).exists():
            self.docker.clear()
            words = ("-m", MODULES["netproxy"], "--config", str(config), "--clean", "--force")
            subprocess.run((*self._prefix, sys.executable, "-P", *words), env=self.environ)
            unmount_tmpfs(RUN_DIR / json.loads(config.read_text())["node-id"] / "secrets")
