"""Two consecutive releases in one cluster, where the newer one adds fields to messages and rows.

The cluster is upgraded one process at a time, and then one manager is downgraded. This
compatibility starts with the current wire format. Earlier builds send protobuf, which newer nodes
treat as a third-party client; docs/guides/install-and-upgrade.md describes how to migrate from
them.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.client import sync
from tests.support.local_cluster import ROOT, LocalCluster, eventually, local_cluster

SOON_S = 60.0
# The value of the node field that the next release adds.
RACK = "north-by-north-west"
CHANGES = {
    "skep/domain/rows/nodes.py": (
        "    is_engine_disk_full: bool = False\n",
        '    is_engine_disk_full: bool = False\n    rack: str = ""\n',
    ),
    "worker/main.py": (
        "        hostname=config.name,\n",
        f'        hostname=config.name,\n        rack="{RACK}",\n',
    ),
}


@pytest.fixture(scope="module")
def next_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the source tree with an additional field."""
    directory = tmp_path_factory.mktemp("next")
    for name in ("skep", "manager", "worker", "netproxy"):
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / name, directory / name, symlinks=True, ignore=ignored)
    for name, (old, new) in CHANGES.items():
        text = (directory / name).read_text()
        assert text.count(old) == 1, name
        (directory / name).write_text(text.replace(old, new))
    return directory


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with local_cluster(tmp_path, "--managers", "3", "--workers", "1") as started:
        yield started


def restart(cluster: LocalCluster, name: str, release: Path) -> None:
    """Restart a process with another release, and write through the current leader."""
    cluster.environ["PYTHONPATH"] = str(release)
    cluster.skep("local", "stop", name)
    cluster.start(name)
    eventually(cluster.has_leader, SOON_S, "a leader")
    cluster.sdk.nodes.update("w1", labels_set={"last": name})

    def are_managers_in_sync() -> bool:
        managers = cluster.sdk.managers.list()
        return all(manager.is_reachable and manager.lag == 0 for manager in managers)

    eventually(
        are_managers_in_sync,
        SOON_S,
        f"all managers have replicated the write after restarting {name}",
    )


def test_added_field_is_compatible_in_both_directions(
    cluster: LocalCluster, next_release: Path
) -> None:
    before = {task["id"] for task in cluster.running()}
    leader = cluster.leader()
    followers = sorted({"m1", "m2", "m3"} - {leader})
    for name in ("w1.netproxy", "w1.agent", *followers, leader):
        restart(cluster, name, next_release)

    # Check that the next release writes the new field. Use a backup, because the managers' files
    # are encrypted.
    backup = cluster.home / "backup"
    cluster.skep("cluster", "export", "--unencrypted", str(backup))
    assert RACK.encode() in backup.read_bytes()

    # After a downgrade, a manager can read and serve what the newer managers wrote.
    follower = next(name for name in followers if name != cluster.leader())
    restart(cluster, follower, ROOT)
    address = cluster.sdk.managers.get(follower).control_address
    with sync.connect([address], identity=cluster.identity, deadline_s=SOON_S) as connection:
        node = next(node for node in connection.nodes.list(allow_stale=True) if node.name == "w1")
    assert dict(node.labels) == {"last": follower}
    assert {task["id"] for task in cluster.running()} == before
