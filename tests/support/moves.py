"""A service with a volume in a local cluster, for the tests and the benchmark of moves."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from tests.support.local_cluster import LocalCluster, eventually

WITHIN_S = 120.0
SCRIPT = """
cd /mnt
stop() { date '+stop %s.%N' >> log; while [ -e delay ]; do sleep 0.1; done; exit; }
trap stop TERM
date '+start %s.%N' >> log
sleep infinity & wait
"""


class StatefulService:
    """A running service that logs its starts and stops in its volume.

    `source` is the node on which it first runs, and `target` is another worker.
    """

    def __init__(self, cluster: LocalCluster, name: str) -> None:
        self.name, self.volume, self._cluster = name, f"{name}-data", cluster
        mount = f"type=volume,source={self.volume},target=/mnt"
        flags = ("--name", name, "--mount", mount, "--stop-grace-period", "2m")
        cluster.skep("service", "create", *flags, "--", "sh", "-c", SCRIPT, within_s=WITHIN_S)
        self.source = self.node()
        self.target: str = next(n["name"] for n in cluster.workers() if n["name"] != self.source)
        log = eventually(lambda: [*cluster.home.rglob(f"volumes/{self.volume}/log")], WITHIN_S)[0]
        self._directory = str(log.parent)

    def node(self) -> str:
        """Wait until the service is running, and return the name of its node."""
        tasks = eventually(lambda: self._cluster.running(self.name), WITHIN_S, "a running task")
        return str(tasks[0]["node"])

    def directory(self, node: str) -> Path:
        """Return the volume's directory on a node."""
        return Path(self._directory.replace(f"/{self.source}/", f"/{node}/"))

    def read_log(self) -> list[tuple[str, float]]:
        """Wait for the running task's entry, and return all events with their Unix times."""
        log = self.directory(self.node()) / "log"
        eventually(lambda: log.read_text().split()[-2:-1] == ["start"], WITHIN_S, "the start")
        return [(event, float(at)) for event, at in map(str.split, log.read_text().splitlines())]

    def events(self) -> list[str]:
        """Return the "start" and "stop" events in the running task's copy of the volume."""
        return [event for event, _ in self.read_log()]

    @contextlib.contextmanager
    def delay_exit(self) -> Iterator[None]:
        """Keep the task on `source` from exiting."""
        marker = self.directory(self.source) / "delay"
        marker.touch()
        try:
            yield
        finally:
            marker.unlink()
