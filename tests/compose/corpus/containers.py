"""Inspects containers through the nodes' engines, without using Skep."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

from tests.compose.cluster import Cluster
from tests.support.dockerd import UnixConnection
from tests.support.servers import DockerMachine

# Runs a command, and prints its first argument if the command fails. A task that has just started
# may be unknown to other nodes for a moment, so `reaches` tries more than once.
_FUNCTIONS = """PATH=/.standin
check() { problem=$1; shift; "$@" 2>/dev/null || echo "$problem"; }
fetch() { timeout $1 wget -Y off -q -O - "http://$2/id"; }
reaches() { for try in 1 2 3; do [ "$(fetch 3 $1)" = $2 ] && return; sleep 1; done; return 1; }
misses() { [ "$(fetch 1 $1)" != $2 ]; }
append() { echo "$2" >>"$1"; }
not() { ! "$@"; }
"""


@dataclass(frozen=True)
class Container:
    """A container, and the response to `docker inspect`."""

    node: DockerMachine
    details: Mapping[str, Any]

    @property
    def is_running(self) -> bool:
        """Whether it was running when it was listed."""
        return bool(self.details["State"]["Running"])

    @property
    def identity(self) -> str:
        """The random ID that its stand-in serves."""
        return self.path("/dev/shm/id").read_text().strip()

    def proc(self, name: str) -> Path:
        """Return the path of an entry in the /proc directory of its main process."""
        return self.node.path(f"/proc/{self.details['State']['Pid']}/{name}")

    def path(self, path: str) -> Path:
        """Return the path at which the test can access one of its files."""
        return self.proc(f"root{path}")

    def run(self, lines: Sequence[str]) -> list[str]:
        """Run a script as the container's user, and return its output."""
        command = ["/.standin/sh", "-c", _FUNCTIONS + "\n".join([*lines, "echo done"])]
        request = {"Cmd": command, "AttachStdout": True, "AttachStderr": True, "Tty": True}
        created = json.loads(_call(self.node, f"/containers/{self.details['Id']}/exec", request))
        output = _call(self.node, f"/exec/{created['Id']}/start", {"Tty": True}).splitlines()
        return output[:-1] if output[-1:] == ["done"] else [*output, "the checks did not finish"]


def list_containers(cluster: Cluster, stack: str) -> list[Container]:
    """Return the containers of a stack on all nodes, including those that have exited."""
    filters = quote(json.dumps({"label": [f"com.docker.stack.namespace={stack}"]}))
    containers = []
    for node in cluster.nodes:
        for row in json.loads(_call(node, f"/containers/json?all=1&filters={filters}")):
            details = json.loads(_call(node, f"/containers/{row['Id']}/json"))
            if "State" in details:
                containers.append(Container(node, details))
    return containers


def _call(node: DockerMachine, path: str, body: object = None) -> str:
    with contextlib.closing(UnixConnection(str(node.path("/run/docker.sock")))) as connection:
        if body is None:
            connection.request("GET", path)
        else:
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
        return connection.getresponse().read().decode(errors="replace")
