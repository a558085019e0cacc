"""A node stays in the cluster when its tasks use up its memory."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.footprint.clusters import DEADLINE_S, HOST_NAME, SkepCluster, build_images
from tests.support.local_cluster import ROOT, eventually
from tests.support.testmachines import (
    ADDRESSES,
    RUN_DIR,
    inside,
    isolated_machines,
    list_oom_kills,
    list_pids,
    machine_cgroup,
)

MEMORY_MB = 900
# Several times the node timeout, but less than the minute after which a stalled router is replaced.
PRESSURE_S = 25.0
# Each process is smaller than the router and the agent, which the kernel would kill by default.
ALLOCATE = """
for i in $$(/bin/busybox seq 60); do
    /bin/busybox dd if=/dev/zero bs=20M count=1 | /bin/busybox sleep 3600 &
    /bin/busybox sleep 0.5
done
wait
"""


def list_instances(name: str) -> str:
    """Return the IDs of a machine's daemons, router and web server."""
    units = "docker containerd skep-agent skep-netproxy skep-manager"
    script = f"systemctl show -p MainPID {units}; docker ps -qf name=app_web -f name=ingress"
    return inside(name, "sh", "-ec", script)


def start_leak(cluster: SkepCluster, name: str) -> None:
    """Start a task that allocates more memory than a machine has."""
    leak = {
        "image": "web:1",
        "command": ["/bin/busybox", "sh", "-c", ALLOCATE],
        "deploy": {
            "placement": {"constraints": [f"node.hostname=={name}"]},
            "restart_policy": {"condition": "none"},
        },
    }
    (RUN_DIR / "m1/root/root/leak.yml").write_text(json.dumps({"services": {"leak": leak}}))
    cluster.skep("stack", "deploy", "--detach", "-c", "/root/leak.yml", f"leak-{name}")


def stop_leak(name: str) -> None:
    """Kill the task from the host, because Docker does not respond under memory pressure."""
    for pid in list_pids(machine_cgroup(name)):
        with contextlib.suppress(OSError):  # The process has exited.
            if b"if=/dev/zero" in Path(f"/proc/{pid}/cmdline").read_bytes():
                os.kill(pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def cluster() -> Iterator[SkepCluster]:
    """A manager and a worker with routers, and a web server on the worker."""
    [package] = (ROOT / "dist").glob("skep_*_amd64.deb")
    cluster = SkepCluster("m1", "w1")
    with isolated_machines(package, ["m1", "w1"], build_images(), MEMORY_MB):
        cluster.create()
        cluster.enable_router()
        cluster.deploy(1)
        yield cluster


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", ["w1", "m1"])
def test_only_tasks_are_killed(cluster: SkepCluster, name: str) -> None:
    earlier_kills, instances = list_oom_kills(name), list_instances(name)
    journal = ("journalctl", "--unit=skep-manager", f"--since=@{time.time():.0f}")

    start_leak(cluster, name)
    kills = eventually(lambda: list_oom_kills(name) - earlier_kills, DEADLINE_S, "an OOM kill")
    deadline = time.monotonic() + PRESSURE_S

    def collect_kills() -> bool:
        # The kernel log holds only a few OOM reports.
        kills.update(list_oom_kills(name) - earlier_kills)
        return time.monotonic() > deadline

    eventually(collect_kills, DEADLINE_S)
    stop_leak(name)

    assert [kill for kill in kills if ",task=busybox," not in kill] == []
    curl = ("curl", "-sm5", "-H", f"Host: {HOST_NAME}", ADDRESSES[name])
    eventually(lambda: inside(name, *curl, check=False) == "ok", DEADLINE_S, "the node's router")
    assert "to=down" not in inside("m1", *journal)
    assert list_instances(name) == instances
