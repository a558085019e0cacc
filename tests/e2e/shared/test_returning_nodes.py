"""Nodes whose agent is temporarily unresponsive: which tasks are retained, and which are fenced."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.local_cluster import LocalCluster, eventually, node_status, suspended_agent


@contextmanager
def database(cluster: LocalCluster, folder: Path, *flags: str) -> Iterator[Path]:
    """Run a service that records its start and exit, and takes a second to stop."""
    journal = folder / "story"
    line = (
        f"echo begin >>{journal}; trap 'kill $!; sleep 1; echo end >>{journal}; exit' TERM; "
        "sleep 3600 & wait"
    )
    cluster.skep("service", "create", "--name", "db", *flags, "--", "sh", "-c", line)
    try:
        yield journal
    finally:
        cluster.skep("service", "rm", "db")


def test_running_task_is_retained_when_its_node_returns(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    flags = ("--constraint", "node.hostname==w1", "--stop-grace-period", "30s")
    with database(cluster, tmp_path, *flags) as journal:
        [before] = cluster.running("db")
        with suspended_agent(cluster, "w1"):
            diagnosis = cluster.run("why", "db").stdout
            assert "is kept if its node reconnects" in diagnosis
        eventually(lambda: node_status(cluster, "w1") == "ready", 60.0, "w1 is back")
        eventually(lambda: len(cluster.tasks("db")) == 1, 60.0, "the replacement is removed")
        assert cluster.running("db")[0]["id"] == before["id"]
        assert journal.read_text().split() == ["begin"]


def test_fenced_service_moves_only_after_its_task_has_exited(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    """The agent is suspended, so it cannot stop the task itself."""
    with database(cluster, tmp_path, "--on-disconnect", "stop-after=5s") as journal:
        node = str(cluster.running("db")[0]["node"])
        with suspended_agent(cluster, node):
            diagnosis = cluster.run("why", "db").stdout
            assert "to be fenced, because it must never run twice" in diagnosis
            eventually(
                lambda: any(task["node"] != node for task in cluster.running("db")),
                120.0,
                "the task runs on another node",
            )
            expected = ["begin", "end", "begin"]
            eventually(
                lambda: journal.read_text().split() == expected, 60.0, "the new task has started"
            )
