"""Nodes whose agent is silent for a while: which tasks are kept, and which never run together."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.local_cluster import LocalCluster, eventually
from tests.support.suspended import suspend


@contextmanager
def database(cluster: LocalCluster, folder: Path, *flags: str) -> Iterator[Path]:
    """A service that records its start and end, and takes a second to stop."""
    story = folder / "story"
    line = (
        f"echo begin >>{story}; trap 'kill $!; sleep 1; echo end >>{story}; exit' TERM; "
        "sleep 3600 & wait"
    )
    cluster.skep("service", "create", "--name", "db", *flags, "--", "sh", "-c", line)
    try:
        yield story
    finally:
        cluster.skep("service", "rm", "db")


@contextmanager
def silent(cluster: LocalCluster, node: str) -> Iterator[None]:
    """Suspend a node's agent, until the managers have noticed."""
    agent = cluster.pid_of(f"{node}.agent")
    suspend(agent)
    try:
        eventually(lambda: status_of(cluster, node) == "down", 60.0, f"{node} is down")
        yield
    finally:
        os.kill(agent, signal.SIGCONT)


def status_of(cluster: LocalCluster, node: str) -> str:
    return str(next(row["status"] for row in cluster.nodes() if row["name"] == node))


@pytest.mark.process
def test_a_task_that_runs_on_is_kept_when_its_node_returns(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    flags = ("--constraint", "node.hostname==w1", "--stop-grace-period", "30s")
    with database(cluster, tmp_path, *flags) as story:
        [before] = cluster.running("db")
        with silent(cluster, "w1"):
            why = cluster.run("service", "why", "db").stdout
            assert "is kept if its node reconnects" in why
        eventually(lambda: status_of(cluster, "w1") == "ready", 60.0, "w1 is back")
        eventually(lambda: len(cluster.tasks("db")) == 1, 60.0, "the successor is given up")
        assert cluster.running("db")[0]["id"] == before["id"]
        assert story.read_text().split() == ["begin"]


@pytest.mark.process
def test_a_service_that_must_never_run_twice_moves_once_its_task_has_ended(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    """Its agent is suspended, and so can't stop it."""
    with database(cluster, tmp_path, "--on-disconnect", "stop-after=5s") as story:
        node = str(cluster.running("db")[0]["node"])
        with silent(cluster, node):
            why = cluster.run("service", "why", "db").stdout
            assert "to be fenced, because it must never run twice" in why
            eventually(
                lambda: any(task["node"] != node for task in cluster.running("db")),
                120.0,
                "it runs elsewhere",
            )
            whole = ["begin", "end", "begin"]
            eventually(lambda: story.read_text().split() == whole, 60.0, "it writes there")
