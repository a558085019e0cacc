"""Measures a local cluster: its start, its idle use, fifty new tasks, and the cost of each loss.

Seconds are the p90 of the trials, with the median beside them. The cluster is the one that `skep
up` creates: three managers, three workers, the example stack. `bench.rollout` measures killed
tasks.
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
# The same interpreter on both sides: "python3" may be a wrapper in one environment only.
PYTHON = os.path.realpath(sys.executable)
WEB = ROOT / "examples" / "web.py"
KINDS = ("manager", "agent", "netproxy")
MEMORY_AIM_MB = {"manager": 90.0, "agent": 60.0, "netproxy": 50.0}


def main() -> None:
    """Measure and print."""
    run("cluster", "the main job: up, idle, fifty tasks, losses", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Measures everything in one cluster, except for more trials of the first figure."""
    trials = effort.of(TRIALS, 3, 1)
    times = []
    for _ in range(effort.of(4, 0, 0)):
        with coming_up() as (_, took_s):
            times.append(took_s)
    with coming_up() as (cluster, took_s):
        yield from seconds("skep up to converged", [*times, took_s], None)
        yield from idling(cluster, effort.of(60.0, 10.0, 0.1))
        yield from web_servers(cluster, *effort.of((FIFTY, 5), (FIFTY, 1), (1, 1)))
        yield from lost_leader(cluster, trials)
        yield from lost_worker(cluster, trials)


@contextlib.contextmanager
def coming_up() -> Iterator[tuple[LocalCluster, float]]:
    """A cluster, and the seconds that `skep up` took in an empty home until it had converged."""
    with tempfile.TemporaryDirectory() as home:
        began = time.perf_counter()
        with local_cluster(Path(home)) as cluster:
            yield cluster, time.perf_counter() - began


def idling(cluster: LocalCluster, span_s: float) -> Iterator[Row]:
    """Memory and processor time of each kind of process, during `span_s` after convergence."""
    time.sleep(span_s)
    pids: dict[str, list[int]] = {kind: [] for kind in KINDS}
    for row in cluster.processes():
        kind = str(row["name"]).rpartition(".")[2] if "." in str(row["name"]) else "manager"
        pids[kind].append(int(row["pid"]))
    before = {pid: _cpu_s(pid) for each in pids.values() for pid in each}
    time.sleep(span_s)
    total = 0.0
    for kind in KINDS:
        used = [100 * (_cpu_s(pid) - before[pid]) / span_s for pid in pids[kind]]
        total += sum(used)
        memory = [memory_mb(pid) for pid in pids[kind]]
        worst = max(each["Pss"] for each in memory)
        yield at_most(f"idle {kind}, PSS", "MB", worst, MEMORY_AIM_MB[kind])
        yield Row(f"idle {kind}, USS", "MB", max(each["Uss"] for each in memory))
        yield Row(f"idle {kind}, RSS", "MB", max(each["Rss"] for each in memory))
        yield Row(f"idle {kind}, of one core", "%", max(used))
    yield at_most("idle cluster of 9 processes, of one core", "%", total, 10.0)


def web_servers(cluster: LocalCluster, count: int, trials: int) -> Iterator[Row]:
    """Times web servers until all accept connections: started by Skep, and by hand."""
    ours, by_hand = [], []
    for _ in range(trials):
        by_hand.append(_by_hand(count))
        ours.append(_by_skep(cluster, count))
    hand = percentile(by_hand, 0.5)
    name = f"{count} web servers until they answer"
    yield against(name, "s", percentile(ours, 0.5), ("by hand", hand), 2.0)


def _by_hand(count: int) -> float:
    places = [f"{own_host()}:{PORT + number}" for number in range(count)]
    began = time.perf_counter()
    children = [
        subprocess.Popen(
            [PYTHON, str(WEB), place],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        for place in places
    ]
    try:
        _until_all_answer(places)
        return time.perf_counter() - began
    finally:
        for child in children:
            child.kill()
            child.wait()


def _by_skep(cluster: LocalCluster, count: int) -> float:
    began = time.perf_counter()
    flags = ("--replicas", str(count), "--detach", "--name", "fifty")
    cluster.skep(
        "service", "create", *flags, "--", PYTHON, str(WEB), "{{.Task.Address}}:" + str(PORT)
    )
    tasks = eventually(
        lambda: _with_addresses(cluster, count), within_s=60.0, what="tasks with addresses"
    )
    _until_all_answer([f"{host}:{PORT}" for host in tasks])
    took = time.perf_counter() - began
    cluster.skep("service", "rm", "fifty")
    eventually(lambda: not _named(cluster, "fifty"), within_s=60.0, what="fifty removed")
    return took


def _with_addresses(cluster: LocalCluster, count: int) -> list[str]:
    addresses = [str(task["address"]) for task in cluster.tasks("fifty") if task["address"]]
    return addresses if len(addresses) == count else []


def _named(cluster: LocalCluster, name: str) -> bool:
    return any(row["name"] == name for row in cluster.rows("service", "ls"))


def _until_all_answer(places: list[str]) -> None:
    waiting = set(places)

    def all_answer() -> bool:
        for place in tuple(waiting):
            host, _, port = place.rpartition(":")
            with contextlib.suppress(OSError), socket.create_connection((host, int(port)), 1.0):
                waiting.discard(place)
        return not waiting

    eventually(all_answer, within_s=120.0, what="all answer")


def lost_leader(cluster: LocalCluster, trials: int) -> Iterator[Row]:
    """Times kill -9 of the leading manager until another one has accepted `service scale`."""
    times = []
    for trial in range(trials):
        leader = cluster.leader()
        pid = cluster.pid_of(leader)
        began = time.perf_counter()
        kill_pid(pid)
        wanted = f"web={3 + trial % 2}"

        def accepted(words: str = wanted) -> bool:
            return cluster.run("service", "scale", words, "--detach").returncode == 0

        eventually(accepted, within_s=30.0)
        times.append(time.perf_counter() - began)
        cluster.start(leader)
        _settle(cluster, lambda: all(n["status"] == "ready" for n in cluster.nodes()))
    cluster.skep("service", "scale", "web=3")
    yield from seconds("killed leader until a scale is accepted", times, 3.0)


def lost_worker(cluster: LocalCluster, trials: int) -> Iterator[Row]:
    """Times kill -9 of a worker's processes, tasks included, until all replicas run elsewhere."""
    times = []
    for _ in range(trials):
        node = str(cluster.running()[0]["node"])
        pids = [
            int(task["pid"])
            for service in ("web", "timecheck")
            for task in cluster.running(service)
            if task["node"] == node
        ]
        began = time.perf_counter()
        cluster.kill(node)
        for pid in pids:
            kill_pid(pid)

        def elsewhere(lost: str = node) -> bool:
            now = cluster.running()
            return len(now) == 3 and all(task["node"] != lost for task in now)

        eventually(elsewhere, within_s=60.0)
        times.append(time.perf_counter() - began)
        assert not any(is_alive(pid) for pid in pids)
        cluster.start(node)
        _settle(cluster, lambda: all(n["status"] == "ready" for n in cluster.nodes()))
        # Spread over all three nodes again, so that each trial loses the same number.
        cluster.skep("service", "scale", "web=0")
        cluster.skep("service", "scale", "web=3")
    yield from seconds("lost worker until replaced elsewhere", times, 10.0)


def _settle(cluster: LocalCluster, look: Callable[[], bool]) -> None:
    def settled() -> bool:
        try:
            return look()
        except AssertionError:
            return False

    eventually(settled, within_s=60.0)


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


if __name__ == "__main__":
    main()
