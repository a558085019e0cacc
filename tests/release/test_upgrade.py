"""Upgrades of a five-node cluster from the previous release to the current commit."""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections.abc import Iterator

import pytest

from tests.support.baseline import Upgrade
from tests.support.load import Load, Report
from tests.support.local_cluster import eventually
from tests.support.testmachines import ADDRESSES, PROGRAM, booted_machines, inside

PER_S = 20.0
UPGRADED_S = 1800.0
SETTLED_S = 300.0
NODES = tuple(ADDRESSES)
PORT = 8080
PACKAGE = "/root/next.deb"
SERVER = f"python3 -m http.server --protocol HTTP/1.1 {PORT}"
# Responds to every request with a directory listing.
COMMAND = ("sh", "-c", f"cd /usr/share/doc && exec {SERVER} 2>/dev/null")

# The first run also builds the releases and the machines.
pytestmark = pytest.mark.timeout(2 * UPGRADED_S)


def skep(*words: str) -> str:
    return inside("m1", "skep", *words, within_s=UPGRADED_S if "upgrade" in words else SETTLED_S)


def find_server(node: str) -> str:
    """Return the PID of the web service's task on a node, or "" if it has none."""
    return inside(node, "pgrep", "--full", "--exact", SERVER, check=False).strip()


def replace_servers(*nodes: str) -> None:
    """Kill the web service's tasks on these nodes, and wait for their replacements."""
    pids = {node: find_server(node) for node in nodes}
    for node, pid in pids.items():
        inside(node, "kill", "-KILL", pid)
    eventually(lambda: all(find_server(node) not in ("", pids[node]) for node in nodes), SETTLED_S)


@pytest.fixture(autouse=True)
def cluster(upgrade: Upgrade) -> Iterator[None]:
    """Three managers and two workers that run the old release, and a global web service."""
    with booted_machines(upgrade.old_package):
        assert skep("version") == f"skep {upgrade.old_version}\n"
        skep("init")
        for name in NODES[1:]:
            role = "manager" if name.startswith("m") else "worker"
            token = skep("join-token", role, "--quiet").strip()
            inside(name, "skep", "join", token, ADDRESSES["m1"])
        with upgrade.new_package.open("rb") as file:
            command = (PROGRAM, "in", "m1", "tee", PACKAGE)
            subprocess.run(command, stdin=file, stdout=subprocess.DEVNULL, check=True)
        options = ("--mode", "global", "--engine", "process", "-p", f"{PORT}:{PORT}")
        skep("service", "create", "--name", "web", *options, "--", *COMMAND)
        yield


def test_upgrade_loses_no_request_and_no_data(upgrade: Upgrade) -> None:
    version = upgrade.new_version
    options = ("--image", "busybox", "--no-resolve-image", "--mount", "source=data,target=/data")
    skep("service", "create", "--name", "db", *options, "--", "sleep", "86400")
    skep("exec", "db", "sh", "-c", "echo saved >/data/file")
    skep("backup", "policy", "--schedule", "@yearly")
    skep("backup", "run", "data")
    skep("exec", "db", "sh", "-c", "echo latest >/data/file")

    def list_tasks() -> list[tuple[str, str]]:
        return [(find_server(node), inside(node, "docker", "ps", "--quiet")) for node in NODES]

    async def run_upgrade() -> tuple[Report, str]:
        addresses = [f"{address}:{PORT}" for address in ADDRESSES.values()]
        async with Load(addresses, per_s=PER_S, limit_s=UPGRADED_S) as load:
            output = await asyncio.to_thread(skep, "upgrade", PACKAGE, "--all")
        return load.report, output

    # The machines share their CPUs, so follow the changelog's advice for a 0.4.0 leader.
    skep("cluster", "update", "--node-timeout=1m")
    tasks = list_tasks()
    assert all(pid for pid, _ in tasks)
    report, output = asyncio.run(run_upgrade())
    print(report)
    assert not report.failures, str(report)
    assert list_tasks() == tasks
    upgraded = re.findall(rf"^(\w+): {re.escape(version)}", output, re.MULTILINE)
    # Workers are upgraded first, then managers, and the leader (m1) last.
    assert upgraded == ["w1", "w2", "m2", "m3", "m1"], output
    for name in NODES:
        assert inside(name, "skep", "version") == f"skep {version}\n"
    eventually(lambda: "web" in skep("service", "stats"), SETTLED_S)
    skep("service", "update", "--force", "db")
    assert skep("exec", "db", "cat", "/data/file") == "latest\n"
    skep("backup", "restore", "data", "--yes")
    assert skep("exec", "db", "cat", "/data/file") == "saved\n"
    skep("backup", "run")


def test_consecutive_releases_work_together(upgrade: Upgrade) -> None:
    skep("upgrade", PACKAGE, "--node", "w2", "--node", "m3")
    for leader in ("m3", "m2"):
        skep("cluster", "transfer-leader", leader)
        replace_servers(*NODES)

    # An absent worker delays neither the managers' upgrade nor other nodes' work.
    subprocess.run((PROGRAM, "off", "w1"), check=True)
    eventually(lambda: re.search(r"w1 .*Down", skep("node", "ls")), SETTLED_S)
    skep("upgrade", PACKAGE, "--node", "m1", "--node", "m2")
    skep("service", "create", "--name", "new", "--engine", "process", "--", "sleep", "86400")

    subprocess.run((PROGRAM, "on", "w1"), check=True)
    assert inside("w1", "skep", "version") == f"skep {upgrade.old_version}\n"
    eventually(lambda: find_server("w1"), SETTLED_S)
    skep("upgrade", PACKAGE, "--all")
    assert inside("w1", "skep", "version") == f"skep {upgrade.new_version}\n"
