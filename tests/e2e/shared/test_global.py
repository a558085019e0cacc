"""A global service on real nodes runs exactly one task on each eligible node."""

from __future__ import annotations

import os
from pathlib import Path

from tests.support.local_cluster import LocalCluster, eventually, node_status, suspended_agent

WORKERS = {"w1", "w2", "w3"}


def nodes_with_task(cluster: LocalCluster, revision: int = 0) -> set[str]:
    """Return the nodes that run a task, optionally only of the given revision."""
    rows = cluster.running("each")
    assert len({row["node"] for row in rows}) == len(rows), rows
    return {row["node"] for row in rows if row["revision"] == revision or not revision}


def test_global_service_tracks_eligible_nodes(cluster: LocalCluster, tmp_path: Path) -> None:
    journal = f"{tmp_path}/$SKEP_NODE_NAME"
    end = f"echo end >>{journal}; kill $!; exit"
    line = f"echo begin >>{journal}; trap '{end}' TERM; sleep 3600 & wait"
    create = ("service", "create", "--name", "each", "--mode", "global")
    cluster.skep(*create, "--update-monitor", "0s", "--", "sh", "-c", line)
    try:
        assert nodes_with_task(cluster) == WORKERS
        cluster.skep("node", "update", "w1", "--availability", "drain")
        eventually(lambda: nodes_with_task(cluster) == {"w2", "w3"}, 30.0, "w1 has no task")
        cluster.skep("node", "update", "w1", "--availability", "active", "--label-add", "disk=ssd")
        eventually(lambda: nodes_with_task(cluster) == WORKERS, 30.0, "w1 has a task again")

        cluster.skep("service", "update", "each", "--constraint-add", "node.labels.disk==ssd")
        assert nodes_with_task(cluster) == {"w1"}
        cluster.skep("node", "update", "w2", "--label-add", "disk=ssd")
        cluster.skep("node", "update", "w1", "--label-rm", "disk")
        eventually(lambda: nodes_with_task(cluster) == {"w2"}, 30.0, "the task follows the label")
        cluster.skep("service", "update", "each", "--constraint-rm", "node.labels.disk==ssd")
        assert nodes_with_task(cluster) == WORKERS

        half = str((os.cpu_count() or 1) / 2)
        full = ("--constraint", "node.hostname==w2", "--reserve-cpu", half)
        cluster.skep("service", "create", "--name", "db", *full, "--", "sleep", "3600")
        result = cluster.run("service", "update", "each", "--reserve-cpu", f"{half}1")
        assert result.returncode == 0, result.stderr
        assert "each is not yet applied on w2: no suitable node" in result.stderr
        cluster.skep("service", "rm", "db")
        cluster.skep("service", "update", "each", "--reserve-cpu", "0")

        with suspended_agent(cluster, "w3"):
            # The update does not wait for unreachable nodes.
            cluster.skep("service", "update", "each", "--force")
            revision = max(row["revision"] for row in cluster.running("each"))
            assert nodes_with_task(cluster, revision) == {"w1", "w2"}
        eventually(
            lambda: nodes_with_task(cluster, revision) == WORKERS, 60.0, "w3 has the new release"
        )

        cluster.kill("w3")
        eventually(lambda: node_status(cluster, "w3") == "down", 60.0, "w3 is down")
        cluster.skep("node", "rm", "w3")
        eventually(lambda: nodes_with_task(cluster) == {"w1", "w2"}, 30.0, "w3 is removed")
        cluster.start("w3")
        eventually(lambda: nodes_with_task(cluster) == WORKERS, 60.0, "w3 has joined")
    finally:
        cluster.skep("service", "rm", "each")
    for node in WORKERS:
        # No task started before its predecessor exited.
        words = (tmp_path / node).read_text().split()
        assert words == ["begin", "end"] * (len(words) // 2), node
