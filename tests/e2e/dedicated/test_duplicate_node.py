"""A copy of a worker's state runs at another address, first alongside the original, then alone."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest

from skep.client.adapters.join import call
from skep.domain.messages.joining import LeaveRequest, LeaveResponse
from skep.domain.rows.nodes import NodeState
from skep.errors import CallError
from skep.identity.adapters.credentials import Credentials
from skep.worker.adapters.fingerprint import read_claim
from tests.support.local_cluster import LocalCluster, eventually, is_alive, kill_pid, local_cluster

WITHIN_S = 60.0
REJECTED = "this machine is a duplicate of node w1"


@contextmanager
def agent_of(directory: Path) -> Generator[Path]:
    """Run an agent from a copied state directory, and yield the path of its log."""
    log = directory / "log"
    command = (sys.executable, "-m", "skep.worker.main", "--config", str(directory / "agent.json"))
    with log.open("w") as output, subprocess.Popen(command, stderr=output) as agent:
        try:
            yield log
        finally:
            agent.terminate()


def copy_node(source: Path, target: Path) -> str:
    """Copy a worker's directory, and return the copy's address. It gets no netproxy."""
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.sock", "netproxy"))
    config = json.loads((source / "agent.json").read_text().replace(str(source), str(target)))
    address = str(config["address"]).rpartition(".")[0] + ".15"
    config |= {"address": address, "metrics": "", "netproxy": ""}
    (target / "agent.json").write_text(json.dumps(config))
    return address


def running_pids(cluster: LocalCluster) -> list[int]:
    tasks = cluster.sdk.tasks.list(service="db")
    return [task.status.pid for task in tasks if task.status.pid and task.lost_at_ns is None]


def test_duplicate_is_rejected_until_admin_accepts_it(tmp_path: Path) -> None:
    flags = ("--managers", "1", "--workers", "1", "--engine", "process")
    with local_cluster(tmp_path / "home", *flags, stack=None) as cluster:
        cluster.skep("service", "create", "--name", "db", "--", "sleep", "3600")
        (pid,) = running_pids(cluster)
        (config,) = cluster.home.glob("**/w1/agent.json")
        copy = tmp_path / "copy"
        address = copy_node(config.parent, copy)

        def is_w1(state: NodeState) -> bool:
            return cluster.has_leader() and cluster.sdk.nodes.get("w1").state is state

        with agent_of(copy) as log:
            eventually(lambda: REJECTED in log.read_text(), WITHIN_S, "the copy is rejected")
        listed = cluster.run("node", "ls")
        assert "DUPLICATES" in listed.stdout
        assert address in listed.stdout
        assert "skep node resolve-duplicate --keep duplicate w1" in listed.stderr
        assert address in cluster.run("node", "inspect", "--pretty", "w1").stdout
        assert (
            "shut that machine down"
            in cluster.run("node", "resolve-duplicate", "--keep", "duplicate", "w1").stderr
        )

        # `skep leave` on the copy must not remove the original.
        leaving = LeaveRequest(force=True, machine=read_claim(copy / "agent", address))
        managers = json.loads(config.read_text())["managers"]
        credentials = Credentials(copy / "identity")
        with pytest.raises(CallError, match=REJECTED):
            asyncio.run(call(managers, credentials, "Leave", leaving, LeaveResponse))

        # The manager loses its in-memory state, and the original is down.
        cluster.kill("w1.agent", "m1")
        cluster.start("m1")
        eventually(lambda: is_w1(NodeState.DOWN), WITHIN_S, "w1 is down")
        with agent_of(copy) as log:
            eventually(lambda: REJECTED in log.read_text(), WITHIN_S, "the copy is rejected again")
            assert is_w1(NodeState.DOWN)
            assert is_alive(pid)
            cluster.start("w1.agent")
            eventually(lambda: running_pids(cluster) == [pid], WITHIN_S, "the original is back")

            cluster.kill("w1.agent")
            eventually(lambda: is_w1(NodeState.DOWN), WITHIN_S, "w1 is down again")
            kill_pid(pid)
            cluster.skep("node", "resolve-duplicate", "--keep", "duplicate", "w1", address)
            eventually(lambda: is_w1(NodeState.READY), WITHIN_S, "the copy is w1")
            assert cluster.sdk.nodes.get("w1").description.address == address
            eventually(lambda: set(running_pids(cluster)) - {pid}, WITHIN_S, "db runs on the copy")
            cluster.skep("service", "scale", "db=0")
            eventually(lambda: not running_pids(cluster), WITHIN_S, "db has stopped")
        assert "AcceptDuplicate" in cluster.run("audit").stdout
        cluster.skep("node", "resolve-duplicate", "--keep", "original", "w1")
        assert "DUPLICATES" not in cluster.run("node", "ls").stdout
