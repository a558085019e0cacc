"""Stacks with one volume to back up or export, on a local cluster."""

from __future__ import annotations

import json
import os
import tarfile
from pathlib import Path
from typing import Any

from tests.support.local_cluster import ROOT, LocalCluster, eventually

MIB = 1 << 20
WAIT_S = 300.0
PAGE = ROOT / "docs/guides/backup-destinations.md"
STACK = """
services:
  db:
    command: [sleep, infinity]
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname == w1]}}
    x-backup: {schedule: "0 0 29 2 *", keep: {last: 2}, destination: %s}
volumes:
  data:
"""
WITHIN_S = 120.0
ORDERS = "/srv/data/orders"
# The database writes this file only when it shuts down.
DATABASE = (
    "rm -f /srv/data/clean; trap 'touch /srv/data/clean; exit' TERM; while :; do sleep 0.1; done"
)


def deploy(cluster: LocalCluster, stack: str, destination: str = "nodes") -> Path:
    """Deploy a stack on w1, and return a file in its volume."""
    path = cluster.home / f"{stack}.yaml"
    path.write_text(STACK % destination)
    cluster.skep("stack", "deploy", "-c", str(path), stack, within_s=WAIT_S)
    [volume] = cluster.home.glob(f"**/volumes/{stack}_data")
    (volume / "file").write_bytes(os.urandom(MIB))
    return volume / "file"


def back_up(cluster: LocalCluster, stack: str) -> None:
    cluster.skep("backup", "run", stack, within_s=WAIT_S)


class Shop:
    """A stack with one service and one volume."""

    def __init__(self, cluster: LocalCluster, directory: Path, **backup: Any) -> None:
        self.cluster, self.name = cluster, f"shop{len(cluster.sdk.stacks.list())}"
        self.volume, self.service = f"{self.name}_data", f"{self.name}_db"
        self.file = directory / "export"
        command, volumes = ["sh", "-c", DATABASE], ["data:/srv/data"]
        services = {"db": {"command": command, "volumes": volumes, "x-backup": backup}}
        stack = directory / "stack.yml"
        stack.write_text(json.dumps({"services": services, "volumes": {"data": {}}}))
        cluster.skep("stack", "deploy", "-c", str(stack), self.name, within_s=WITHIN_S)

    def transfer(self, command: str, *flags: str, code: int = 0) -> str:
        words = "volume", command, self.volume, str(self.file), *flags
        result = self.cluster.run(*words, within_s=WITHIN_S)
        assert result.returncode == code, result.stderr
        return result.stderr

    def task(self) -> dict[str, Any]:
        return eventually(lambda: self.cluster.running(self.service), WITHIN_S)[0]

    def shell(self, line: str) -> str:
        return self.cluster.skep("exec", self.task()["id"], "--", "sh", "-ec", line).strip()

    def list_files(self) -> list[str]:
        with tarfile.open(self.file) as archive:
            return archive.getnames()
