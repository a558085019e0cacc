"""Adding and removing managers while services are handling requests."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.load import Load
from tests.support.local_cluster import LocalCluster, eventually, local_cluster

PER_S = 50.0
SOON_S = 30.0
# A closed port.
GONE = "127.0.0.1:1"


def managers(cluster: LocalCluster) -> dict[str, str]:
    """Return the managers' roles by name."""
    return {view.name: view.role.value for view in cluster.sdk.managers.list()}


def leader(cluster: LocalCluster) -> str:
    """Return the name of the leader, as reported by the managers."""
    return next(name for name, role in managers(cluster).items() if role == "leader")


def pids(cluster: LocalCluster) -> dict[str, int]:
    """Return the PIDs of all running tasks, by task ID."""
    return {str(task["id"]): int(task["pid"]) for task in cluster.running()}


def grow_and_remove_leader(cluster: LocalCluster) -> None:
    """Grow to five managers, then remove the leader."""
    assert (
        "4 managers tolerate no more failures than 3"
        in cluster.run("node", "add", "--role", "manager").stderr
    )
    cluster.skep("node", "add", "--role", "manager", "--name", "m5")
    assert set(managers(cluster)) == {"m1", "m2", "m3", "m4", "m5"}
    assert "learner" not in managers(cluster).values()
    old = leader(cluster)
    cluster.skep("node", "demote", old)
    assert old not in managers(cluster)
    assert leader(cluster) != old
    assert old not in {row["name"] for row in cluster.processes()}
    assert old not in {node["name"] for node in cluster.nodes()}


def replace_manager_with_empty_disk(cluster: LocalCluster) -> None:
    """Check that a wiped manager is rejected until it is removed and added again."""
    lost = next(name for name, role in managers(cluster).items() if role == "voter")
    cluster.kill(lost)
    shutil.rmtree(cluster.home / "default" / "nodes" / lost / "raft")
    cluster.start(lost)

    def has_exited() -> bool:
        return any(row["name"] == lost and row["pid"] is None for row in cluster.processes())

    eventually(has_exited, SOON_S, f"{lost} is rejected")
    log = (cluster.home / "default" / "logs" / f"{lost}.log").read_text()
    assert "Remove this manager from the cluster and join it again" in log
    cluster.skep("node", "demote", lost)
    cluster.skep("node", "add", "--role", "manager", "--name", lost)
    assert managers(cluster)[lost] == "voter"


def restart_worker_with_stale_manager_list(cluster: LocalCluster) -> None:
    """Check that a worker uses the manager addresses it has learned if its configured ones are
    gone.
    """
    node = cluster.home / "default" / "nodes" / "w1"
    config = json.loads((node / "agent.json").read_text())
    log = Path(cluster.home / "default" / "logs" / "w1.agent.log")
    cluster.kill("w1.agent")
    (node / "agent.json").write_text(json.dumps(config | {"managers": [GONE]}))
    sessions = log.read_text().count(" session=")
    cluster.start("w1.agent")
    eventually(lambda: log.read_text().count(" session=") > sessions, SOON_S, "w1 is back")


def test_manager_membership_changes_do_not_interrupt_services(tmp_path: Path) -> None:
    async def under_load(cluster: LocalCluster) -> None:
        async with Load([f"{w['address']}:8080" for w in cluster.workers()], per_s=PER_S) as load:
            await asyncio.to_thread(grow_and_remove_leader, cluster)
            await asyncio.to_thread(replace_manager_with_empty_disk, cluster)
            await asyncio.to_thread(restart_worker_with_stale_manager_list, cluster)
        assert not load.report.failures, str(load.report)

    with local_cluster(tmp_path) as cluster:
        before = pids(cluster)
        asyncio.run(under_load(cluster))
        assert pids(cluster) == before


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Three managers without workers."""
    with local_cluster(tmp_path_factory.mktemp("alone"), "--workers", "0", stack=None) as cluster:
        yield cluster


def test_leadership_is_transferred_on_request_and_on_clean_stop(alone: LocalCluster) -> None:
    first = leader(alone)
    second = next(name for name in managers(alone) if name != first)
    assert alone.skep("cluster", "transfer-leader", second).strip() == second
    assert leader(alone) == second
    alone.skep("local", "stop", second)
    assert "because the previous leader transferred leadership" in alone.skep("cluster", "status")
    alone.start(second)


def test_removal_that_would_lose_quorum_is_rejected(alone: LocalCluster) -> None:
    first = leader(alone)
    dead, healthy = (name for name in managers(alone) if name != first)
    alone.kill(dead)
    rejected = alone.run("node", "demote", healthy)
    assert rejected.returncode == 5
    assert f"unreachable: {dead}" in rejected.stderr
    assert healthy in managers(alone)
    # Without a leader, the remaining managers still report their state.
    alone.kill(first)
    status = alone.skep("cluster", "status")
    assert "no leader: 1 of 3 voting managers are reachable, but quorum requires 2" in status
    # After a restart without a quorum, a manager cannot apply its log.
    alone.kill(healthy)
    alone.start(healthy)
    assert "no leader" in alone.skep("cluster", "status")
    alone.start(first)
    eventually(lambda: alone.run("node", "demote", dead).returncode == 0, SOON_S, "removed")
    assert set(managers(alone)) == {first, healthy}


def test_up_renews_expired_admin_certificate(alone: LocalCluster) -> None:
    identity = alone.home / "default" / "identity"
    metadata = json.loads((identity / "identity.json").read_text())
    (identity / "identity.json").write_text(json.dumps({**metadata, "expires_at_ns": 10**9}))
    stderr = alone.run("node", "ls").stderr
    assert (
        "the certificate of admin admin expired on 1970-01-01; to renew it, run: skep local up"
        in stderr
    )
    assert "renewed the expired certificate" in alone.run("local", "up").stderr
    assert (
        json.loads((identity / "identity.json").read_text())["expires_at_ns"]
        > metadata["starts_at_ns"]
    )
    alone.skep("node", "ls")
