"""A single-node cluster on a machine with a Docker engine, as created by `skep init`."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

from skep.worker.engine.docker.adapters.files import RUN_DIR, unmount_tmpfs
from tests.support.dockerd import Dockerd
from tests.support.local_cluster import eventually
from tests.support.machines import MODULES, Machine

# Swarm also names its node after the hostname.
NAME = socket.gethostname().partition(".")[0]
READY_S = 60.0


class Host(Machine):
    """A machine in a network namespace, which it may share with a swarm."""

    def __init__(self, directory: Path, namespace: Path, address: str, docker: Dockerd) -> None:
        super().__init__(directory, 0, 1)
        self.name, self.address, self.docker = NAME, address, docker
        self.environ["DOCKER_HOST"] = docker.url
        self._prefix = ("nsenter", f"--net={namespace}", "--")

    def bootstrap(self) -> None:
        """Create a cluster as `skep init` does on a machine with Docker."""
        self.skep("init", "--name", self.name, "--advertise-addr", self.address)
        for program, settings in (
            ("manager", {"default_engine": "docker"}),
            ("agent", {"plane": "kernel", "docker": self.docker.url}),
            ("netproxy", {"plane": "kernel"}),
        ):
            config = json.loads(self.config(program).read_text())
            self.config(program).write_text(json.dumps({**config, **settings}))
        self.start()
        self.skep("context", "create", "--managers-address", f"{self.address}:7410", "x")
        ready = {"name": self.name, "status": "ready"}
        eventually(lambda: self._nodes() == [ready], READY_S, "the node is ready")

    def _nodes(self) -> list[dict[str, Any]]:
        result = self.run("node", "ls", "--format", "json")
        return [
            {key: row[key] for key in ("name", "status")}
            for row in json.loads(result.stdout or "[]")
        ]

    def clean(self) -> None:
        """Stop all processes and remove everything that netproxy created."""
        self.stop()
        if (config := self.config("netproxy")).exists():
            self.docker.clear()
            words = ("-m", MODULES["netproxy"], "--config", str(config), "--clean", "--force")
            subprocess.run((*self._prefix, sys.executable, "-P", *words), env=self.environ)
            unmount_tmpfs(RUN_DIR / json.loads(config.read_text())["node-id"] / "secrets")
