"""Kill a container while its dockerd is running, stopped or suspended. Requires root and Docker.

Each of two workers has a dockerd and one replica of a web server, which restarts without a delay.
A client sends requests to the published port from the moment of the kill.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import signal
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from bench.containers.side import until
from bench.report import Effort, Row, at_most, paired, run, skipped, with_max_ratio
from skep.client import sync
from skep.domain.rows.states import TaskState
from tests.support.dockerd import BUSYBOX, Dockerd, dockerd
from tests.support.imageshop import cluster_on
from tests.support.local_cluster import LocalCluster
from tests.support.netcluster import unavailable_reason

RUNNING, STOPPED, SUSPENDED = "running", "stopped", "suspended"
MAX_TRAFFIC_S = 1.0
MAX_RATIO = 2.0
PORT = 18081
REQUESTS_S = 3.0
REQUEST_GAP_S = 0.02
# A request to a task that has lost its network gets no response at all.
REQUEST_TIMEOUT_S = 1.0
SERVE = "mkdir /www; hostname >/www/index.html; exec httpd -f -p 80 -h /www"
SERVICE = {
    "image": BUSYBOX,
    "command": ["sh", "-c", SERVE],
    "ports": [f"{PORT}:80"],
    "stop_grace_period": "0s",
    "deploy": {
        "replicas": 2,
        "restart_policy": {"delay": "0s"},
        "update_config": {"monitor": "100ms"},
    },
}


@dataclass(frozen=True)
class Site:
    """A cluster, and the engine of the worker whose container is killed."""

    cluster: LocalCluster
    sdk: sync.Cluster
    engine: Dockerd
    stack_file: Path

    def run_trial(self, state: str) -> tuple[float, float]:
        """Return the seconds until the last failed request was sent, and until the replacement."""
        # A new service has no earlier failures that would delay its restart.
        self.cluster.skep("stack", "deploy", "-c", str(self.stack_file), "bench", within_s=120.0)
        address = next(row["address"] for row in self.cluster.nodes() if row["name"] == "w1")
        until(lambda: len({_fetch(address) for _ in range(8)} - {b""}) == 2, "both tasks serve")
        (container,) = (row for row in self.engine.containers() if row["State"] == "running")
        pid = self.engine.inspect(container["Id"])["State"]["Pid"]
        before = self._list_running()
        with self._set_engine(state), ThreadPoolExecutor(1) as pool:
            killed_at = time.perf_counter()
            os.kill(pid, signal.SIGKILL)
            failed_at = pool.submit(_find_last_failure, address, killed_at)
            replaced_at = until(lambda: bool(self._list_running() - before), "the replacement")
        self.cluster.skep("stack", "rm", "bench", within_s=120.0)
        until(self._is_idle, "the engine is available and has no containers")
        return failed_at.result() - killed_at, replaced_at - killed_at

    def _list_running(self) -> set[str]:
        tasks = self.sdk.tasks.list(service="bench_web")
        return {task.id for task in tasks if task.status.state is TaskState.RUNNING}

    def _is_idle(self) -> bool:
        has_outage = any(node.outages for node in self.sdk.nodes.list())
        return not (has_outage or self.engine.containers())

    @contextlib.contextmanager
    def _set_engine(self, state: str) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            if state == STOPPED:
                self.engine.kill(signal.SIGTERM)
                stack.callback(self.engine.start)
            elif state == SUSPENDED:
                self.engine.pause()
                stack.callback(self.engine.resume)
            yield


def main() -> None:
    """Run the benchmark and print its results."""
    run("containers.outage", "kill a container while its dockerd is unavailable", measure)


def measure(effort: Effort) -> Iterator[Row]:
    """Alternate between the states of the engine."""
    if reason := unavailable_reason("containers"):
        yield skipped("a container dies while dockerd is down", reason)
        return
    trials: dict[str, list[tuple[float, float]]] = {RUNNING: [], STOPPED: [], SUSPENDED: []}
    with _start_site() as site:
        for _ in range(effort.select(7, 3, 1)):
            for state, results in trials.items():
                results.append(site.run_trial(state))
    for state, results in trials.items():
        metric = f"dockerd {state}: last failed request after the kill, worst trial"
        yield at_most(metric, "s", max(failed_s for failed_s, _ in results), MAX_TRAFFIC_S)
    replaced = {state: [seconds for _, seconds in results] for state, results in trials.items()}
    for state, max_ratio in ((STOPPED, MAX_RATIO), (SUSPENDED, None)):
        row = Row(f"dockerd {state}: replacement is running", "s", None, f"dockerd {RUNNING}")
        yield with_max_ratio(paired(row, replaced[state], replaced[RUNNING]), max_ratio)


@contextlib.contextmanager
def _start_site() -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="skep-bench-")))
        engines = {node: stack.enter_context(dockerd()) for node in ("w1", "w2")}
        flags = ("--managers", "1", "--workers", "2")
        cluster = stack.enter_context(cluster_on(engines, directory / "skep", *flags))
        (stack_file := directory / "bench.yml").write_text(
            json.dumps({"services": {"web": SERVICE}})
        )
        yield Site(cluster, cluster.sdk, engines["w2"], stack_file)


def _fetch(address: str) -> bytes:
    """Return the host name of the task that responds, or b"" if the request fails."""
    connection = http.client.HTTPConnection(address, PORT, timeout=REQUEST_TIMEOUT_S)
    with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
        connection.request("GET", "/")
        return connection.getresponse().read()
    return b""


def _find_last_failure(address: str, since: float) -> float:
    """Send requests at a fixed rate, and return when the last one that failed was sent."""

    def send() -> float:
        sent_at = time.perf_counter()
        return since if _fetch(address) else sent_at

    with ThreadPoolExecutor(int(REQUEST_TIMEOUT_S / REQUEST_GAP_S)) as pool:
        requests = []
        while time.perf_counter() < since + REQUESTS_S:
            requests.append(pool.submit(send))
            time.sleep(REQUEST_GAP_S)
    return max(request.result() for request in requests)


if __name__ == "__main__":
    main()
