"""Recovery from lost quorum: two of three managers are destroyed, and the third continues alone."""

from __future__ import annotations

import json
from pathlib import Path

from skep.cli.errors import Exit
from tests.support.local_cluster import CLOCK, WEB, eventually, local_cluster

ELECTED_S = 60.0


def test_recovery_from_one_manager_does_not_interrupt_services(tmp_path: Path) -> None:
    with local_cluster(tmp_path, "--workers", "1") as cluster:
        cluster.skep("node", "update", "--label-add", "kept=yes", "w1")
        pids = {task["pid"] for name in (WEB, CLOCK) for task in cluster.running(name)}
        assert len(pids) == 5

        rejected = cluster.run("cluster", "force-new", "m1", "--yes")
        assert rejected.returncode == Exit.REFUSED
        assert "m2 and m3 are still running" in rejected.stderr

        cluster.kill("m2")
        cluster.kill("m3")
        unconfirmed = cluster.run("cluster", "force-new", "m1")
        assert unconfirmed.returncode == Exit.REFUSED
        assert "nothing was changed" in unconfirmed.stderr
        assert cluster.run("node", "ls").returncode != 0
        output = cluster.skep("cluster", "force-new", "m1", "--yes")
        assert "2 services" in output
        assert "writes that reached only m2, m3 will be lost" in output

        for name in ("m2", "m3"):
            assert cluster.skep("node", "add", "--role", "manager").split() == [name]
        managers = json.loads(cluster.skep("cluster", "status", "--format", "json"))["managers"]
        assert {row["role"] for row in managers} == {"leader", "voter"}
        assert '"kept": "yes"' in cluster.skep("node", "inspect", "w1")
        assert {task["pid"] for name in (WEB, CLOCK) for task in cluster.running(name)} == pids
        # The new managers can continue without m1.
        cluster.kill("m1")
        eventually(cluster.has_leader, ELECTED_S)
