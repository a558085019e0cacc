"""Measure a local cluster: startup, idle resource usage, starting 50 tasks, and failover.

Times are reported as the median and p90 of the trials. The cluster is the one that `skep local up`
creates: three managers, three workers and the example stack. `bench.rollout` measures the
replacement of killed tasks.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from bench.machine import memory_mb
from bench.report import Effort, Row, against, at_most, percentile, run, seconds
from tests.support.local_cluster import (
    ROOT,
    LocalCluster,
    eventually,
    is_alive,
    kill_pid,
    local_cluster,
)
from tests.support.loopback import own_host

TRIALS = 20
FIFTY = 50
PORT = 8080
# Use the same interpreter on both sides: "python3" may be a wrapper in only one environment.
PYTHON = os.path.realpath(sys.executable)
WEB = ROOT / "examples" / "web.py"
KINDS = ("manager", "agent", "netproxy")
MEMORY_AIM_MB = {"manager": 90.0, "agent": 60.0, "netproxy": 50.0}


def main() -> None:
    """Run the benchmark and print its results."""
    run("cluster", "measure startup, idle resource usage, starting 50 tasks, and failover", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Run all measurements on one cluster, except for additional startup trials."""
    trials = effort.select(TRIALS, 3, 1)
    times = []
    for _ in range(effort.select(4, 0, 0)):
        with timed_cluster() as (_, took_s):
            times.append(took_s)
    with timed_cluster() as (cluster, took_s):
        yield from seconds("skep local up until converged", [*times, took_s], None)
        yield from measure_idle(cluster, effort.select(60.0, 10.0, 0.1))
        yield from measure_web_servers(cluster, *effort.select((FIFTY, 5), (FIFTY, 1), (1, 1)))
        yield from measure_leader_failover(cluster, trials)
        yield from measure_worker_failover(cluster, trials)


@contextlib.contextmanager
def timed_cluster() -> Iterator[tuple[LocalCluster, float]]:
    """Start a new cluster, and yield it with the seconds it took to converge."""
    with tempfile.TemporaryDirectory() as home:
        start_time = time.perf_counter()
        with local_cluster(Path(home)) as cluster:
            yield cluster, time.perf_counter() - start_time


def measure_idle(cluster: LocalCluster, span_s: float) -> Iterator[Row]:
    """Measure the memory and CPU usage of each type of process for `span_s` after convergence."""
    time.sleep(span_s)
    pids: dict[str, list[int]] = {kind: [] for kind in KINDS}
    for row in cluster.processes():
        kind = str(row["name"]).rpartition(".")[2] if "." in str(row["name"]) else "manager"
        pids[kind].append(int(row["pid"]))
    before = {pid: _cpu_s(pid) for sample in pids.values() for pid in sample}
    time.sleep(span_s)
    total = 0.0
    for kind in KINDS:
        used = [100 * (_cpu_s(pid) - before[pid]) / span_s for pid in pids[kind]]
        total += sum(used)
        memory = [memory_mb(pid) for pid in pids[kind]]
        worst = max(sample["Pss"] for sample in memory)
        yield at_most(f"idle {kind}, PSS", "MB", worst, MEMORY_AIM_MB[kind])
        yield Row(f"idle {kind}, USS", "MB", max(sample["Uss"] for sample in memory))
        yield Row(f"idle {kind}, RSS", "MB", max(sample["Rss"] for sample in memory))
        yield Row(f"idle {kind}, CPU (one core)", "%", max(used))
    yield at_most("idle cluster of 9 processes, CPU (one core)", "%", total, 10.0)


def measure_web_servers(cluster: LocalCluster, count: int, trials: int) -> Iterator[Row]:
    """Compare web server startup under Skep with starting the processes directly."""
    ours, direct = [], []
    for _ in range(trials):
        direct.append(_start_directly(count))
        ours.append(_start_with_skep(cluster, count))
    direct_median = percentile(direct, 0.5)
    name = f"{count} web servers until listening"
    yield against(name, "s", percentile(ours, 0.5), ("started directly", direct_median), 2.0)


def _start_directly(count: int) -> float:
    addresses = [f"{own_host()}:{PORT + number}" for number in range(count)]
    start_time = time.perf_counter()
    children = [
        subprocess.Popen(
            [PYTHON, str(WEB), address],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        for address in addresses
    ]
    try:
        _wait_until_listening(addresses)
        return time.perf_counter() - start_time
    finally:
        for child in children:
            child.kill()
            child.wait()


def _start_with_skep(cluster: LocalCluster, count: int) -> float:
    start_time = time.perf_counter()
    flags = ("--replicas", str(count), "--detach", "--name", "fifty")
    cluster.skep(
        "service", "create", *flags, "--", PYTHON, str(WEB), "{{.Task.Address}}:" + str(PORT)
    )
    tasks = eventually(
        lambda: _with_addresses(cluster, count), within_s=60.0, what="tasks with addresses"
    )
    _wait_until_listening([f"{host}:{PORT}" for host in tasks])
    took = time.perf_counter() - start_time
    cluster.skep("service", "rm", "fifty")
    eventually(lambda: not _service_exists(cluster, "fifty"), within_s=60.0, what="fifty removed")
    return took


def _with_addresses(cluster: LocalCluster, count: int) -> list[str]:
    addresses = [str(task["address"]) for task in cluster.tasks("fifty") if task["address"]]
    return addresses if len(addresses) == count else []


def _service_exists(cluster: LocalCluster, name: str) -> bool:
    return any(row["name"] == name for row in cluster.rows("service", "ls"))


def _wait_until_listening(addresses: list[str]) -> None:
    waiting = set(addresses)

    def all_listening() -> bool:
        for address in tuple(waiting):
            host, _, port = address.rpartition(":")
            with contextlib.suppress(OSError), socket.create_connection((host, int(port)), 1.0):
                waiting.discard(address)
        return not waiting

    eventually(all_listening, within_s=120.0, what="all servers listening")


def measure_leader_failover(cluster: LocalCluster, trials: int) -> Iterator[Row]:
    """Measure the time from killing the leader until another manager accepts `service scale`."""
    times = []
    for trial in range(trials):
        leader = cluster.leader()
        pid = cluster.pid_of(leader)
        start_time = time.perf_counter()
        kill_pid(pid)
        scale_arg = f"web={3 + trial % 2}"

        def accepted(args: str = scale_arg) -> bool:
            return cluster.run("service", "scale", args, "--detach").returncode == 0

        eventually(accepted, within_s=30.0)
        times.append(time.perf_counter() - start_time)
        cluster.start(leader)
        _settle(cluster, lambda: all(n["status"] == "ready" for n in cluster.nodes()))
    cluster.skep("service", "scale", "web=3")
    yield from seconds("leader killed until a scale request is accepted", times, 3.0)


def measure_worker_failover(cluster: LocalCluster, trials: int) -> Iterator[Row]:
    """Measure the time from killing a worker and its tasks until all replicas run elsewhere."""
    times = []
    for _ in range(trials):
        node = str(cluster.running()[0]["node"])
        pids = [
            int(task["pid"])
            for service in ("web", "timecheck")
            for task in cluster.running(service)
            if task["node"] == node
        ]
        start_time = time.perf_counter()
        cluster.kill(node)
        for pid in pids:
            kill_pid(pid)

        def elsewhere(lost: str = node) -> bool:
            now = cluster.running()
            return len(now) == 3 and all(task["node"] != lost for task in now)

        eventually(elsewhere, within_s=60.0)
        times.append(time.perf_counter() - start_time)
        assert not any(is_alive(pid) for pid in pids)
        cluster.start(node)
        _settle(cluster, lambda: all(n["status"] == "ready" for n in cluster.nodes()))
        # Rebalance across all three nodes, so that each trial loses the same number of tasks.
        cluster.skep("service", "scale", "web=0")
        cluster.skep("service", "scale", "web=3")
    yield from seconds("worker killed until its tasks are rescheduled", times, 10.0)


def _settle(cluster: LocalCluster, condition: Callable[[], bool]) -> None:
    def settled() -> bool:
        try:
            return condition()
        except AssertionError:
            return False

    eventually(settled, within_s=60.0)


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


if __name__ == "__main__":
    main()
