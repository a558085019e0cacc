"""Tests for measuring the resource usage of containers with known workloads."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from skep.domain.base import TaskId
from skep.worker.adapters.memory import KillCounter
from skep.worker.engine.docker.adapters.cgroups import UsageReader
from tests.support.dockerd import BUSYBOX, Dockerd
from tests.support.local_cluster import eventually

DEADLINE_S = 60.0
MEGABYTE = 1024 * 1024
# Uses CPU, memory in a tmpfs, and the disk.
SCRIPT = (
    "head -c 20971520 /dev/zero >/dev/shm/held; head -c 1048576 /dev/zero >/file; sync;"
    "n=0; while [ $n -lt 200000 ]; do n=$((n+1)); done; sleep 600 & sleep 600 & echo done; wait"
)


@pytest.fixture(autouse=True)
def clean_up_containers(engine: Dockerd) -> Iterator[None]:
    yield
    engine.clear()


def run(engine: Dockerd, *command: str, network: str = "none", memory: int = 0) -> str:
    body = {
        "Image": BUSYBOX,
        "Cmd": list(command),
        "HostConfig": {"NetworkMode": network, "Memory": memory, "ShmSize": 64 * MEGABYTE},
    }
    container = str(engine.call("POST", "/containers/create", body)["Id"])
    engine.call("POST", f"/containers/{container}/start")
    return container


def pid_of(engine: Dockerd, container: str) -> int:
    return int(engine.inspect(container)["State"]["Pid"])


def test_oom_kill_in_running_container_is_counted(engine: Dockerd) -> None:
    script = "tail /dev/zero; echo went on; sleep 600"
    container = run(engine, "sh", "-c", script, memory=16 * MEGABYTE)
    logs = f"/containers/{container}/logs?stdout=1"
    eventually(lambda: "went on" in engine.get(logs), DEADLINE_S)
    pids = {TaskId("t1"): pid_of(engine, container)}
    assert KillCounter().count(pids) == {"t1": 1}


def test_usage_matches_known_workload(engine: Dockerd) -> None:
    container = run(engine, "sh", "-c", SCRIPT, memory=100 * MEGABYTE)
    eventually(lambda: "done" in engine.get(f"/containers/{container}/logs?stdout=1"), DEADLINE_S)
    reader = UsageReader()
    usage = reader.read(pid_of(engine, container))
    assert usage is not None
    assert usage.memory_limit_bytes == 100 * MEGABYTE
    assert usage.pids == 3
    assert 0.02e9 < (usage.cpu_ns or 0) < 60e9
    assert 20 * MEGABYTE <= (usage.working_set_bytes or 0) <= (usage.memory_bytes or 0)
    assert (usage.received_bytes, usage.sent_bytes) == (0, 0)
    # Compare with the engine's stats.
    reported = engine.get(f"/containers/{container}/stats?stream=false&one-shot=true")
    assert abs(reported["cpu_stats"]["cpu_usage"]["total_usage"] - (usage.cpu_ns or 0)) < 0.1e9
    assert abs(reported["memory_stats"]["usage"] - (usage.memory_bytes or 0)) < 2 * MEGABYTE
    assert reported["pids_stats"]["current"] == usage.pids


def test_host_network_traffic_is_not_attributed_to_task(engine: Dockerd) -> None:
    usage = UsageReader().read(pid_of(engine, run(engine, "sleep", "600", network="host")))
    assert usage is not None
    assert usage.received_bytes is None
    assert usage.memory_bytes


def test_usage_is_none_for_process_outside_containers(engine: Dockerd) -> None:
    container = run(engine, "sleep", "600")
    pid = pid_of(engine, container)
    reader = UsageReader()
    assert reader.read(pid) is not None
    engine.call("POST", f"/containers/{container}/kill?signal=KILL")
    engine.call("POST", f"/containers/{container}/wait")
    assert UsageReader().read(pid) is None
    # A reader that has cached the cgroups can use them until the engine removes them.
    eventually(lambda: reader.read(pid) is None, DEADLINE_S)
    assert reader.read(os.getpid()) is None


def test_network_traffic_is_counted_without_loopback(engine: Dockerd) -> None:
    pid = pid_of(engine, run(engine, "sleep", "600"))
    inside = ["nsenter", "-t", str(pid), "-n"]
    for command in (
        "ip link set lo up",
        "ip link add net0 type veth peer name net1",
        "ip link set net1 up arp off",
        "ip addr add 10.99.0.1/24 dev net0",
        "ip link set net0 up arp off",
    ):
        subprocess.run([*inside, *command.split()], check=True)
    before = UsageReader().read(pid)
    assert before is not None
    script = (
        "import socket; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM);"
        "[s.sendto(bytes(1000), (to, 9)) for to in ('10.99.0.2', '127.0.0.1') for _ in range(50)]"
    )
    subprocess.run([*inside, sys.executable, "-c", script], check=True)
    after = UsageReader().read(pid)
    assert after is not None
    assert 50_000 <= (after.sent_bytes or 0) - (before.sent_bytes or 0) < 60_000
