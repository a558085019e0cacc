"""Sample what an attack costs the daemons of a local cluster."""

from __future__ import annotations

import contextlib
import http.client
import os
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench.neighbours.attacker import DEADLINE_S
from skep.domain.ingress import PING_PORT
from tests.support.local_cluster import LocalCluster

MB = 1024**2
PERIOD_S = 1.0


class Costs:
    """The peak values that were sampled during a period, and the agents' average CPU usage."""

    def __init__(self, cluster: LocalCluster, routers: Sequence[str]) -> None:
        self.peaks: dict[str, float] = {}
        """Megabytes, by what was measured."""
        self.agent_cpu_percent = 0.0
        self._routers = routers
        self._pids: dict[str, list[int]] = {}
        for process in cluster.processes():
            self._pids.setdefault(process["kind"], []).append(process["pid"])

    @contextlib.contextmanager
    def sample(self) -> Iterator[None]:
        """Take samples in a thread for the duration of a block."""
        is_done = threading.Event()

        def run() -> None:
            while not is_done.wait(PERIOD_S):
                self._take_sample()

        thread = threading.Thread(target=run)
        started_at, cpu_s = time.monotonic(), self._read_agent_cpu_s()
        thread.start()
        try:
            yield
        finally:
            is_done.set()
            thread.join()
        used_s = self._read_agent_cpu_s() - cpu_s
        self.agent_cpu_percent = 100 * used_s / (time.monotonic() - started_at)
        self._take_sample()

    def _take_sample(self) -> None:
        rss = {
            kind: [_read_mb(f"/proc/{pid}/status", "VmRSS") for pid in pids]
            for kind, pids in self._pids.items()
        }
        # The files of tasks are on tmpfs file systems, which belong to no process.
        files_mb = _read_mb("/proc/meminfo", "Shmem")
        values = {
            "manager": max(rss["manager"]),
            "nodes": sum(rss["agent"]) + sum(rss["netproxy"]) + files_mb,
            "router": max(map(_measure_metrics_mb, self._routers), default=0.0),
        }
        self.peaks = {name: max(mb, self.peaks.get(name, 0.0)) for name, mb in values.items()}

    def _read_agent_cpu_s(self) -> float:
        """Return the CPU time of all agents, including the commands that they have waited for."""
        stats = (Path(f"/proc/{pid}/stat").read_text() for pid in self._pids["agent"])
        ticks = sum(sum(map(int, stat.rpartition(")")[2].split()[11:15])) for stat in stats)
        return ticks / os.sysconf("SC_CLK_TCK")


def _read_mb(path: str, field: str) -> float:
    lines = Path(path).read_text().splitlines()
    return next(int(line.split()[1]) / 1024 for line in lines if line.startswith(f"{field}:"))


def _measure_metrics_mb(router: str) -> float:
    connection = http.client.HTTPConnection(router, PING_PORT, timeout=DEADLINE_S)
    with contextlib.closing(connection):
        connection.request("GET", "/metrics")
        response = connection.getresponse()
        return sum(map(len, iter(lambda: response.read(MB), b""))) / MB
