"""One pass through a backup policy, a restore and a move. CI runs only this test of the suite."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.file_trees import ACL, NET_RAW, describe_tree
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.moves import StatefulService

WITHIN_S = 300.0


@pytest.mark.timeout(900)
@pytest.mark.host("root", "restic", "rsync")
@pytest.mark.parametrize("trigger", [pytest.param("request", marks=pytest.mark.smoke), "schedule"])
def test_data_is_backed_up_restored_and_moved(
    make_cluster: Callable[[], LocalCluster], trigger: str
) -> None:
    cluster = make_cluster()
    db = StatefulService(cluster, "db")
    file = db.directory(db.source) / "orders"
    file.write_text("saved")
    # Each of these needs a capability that the tools must have retained.
    os.mkdir(files := file.with_name("files"), 0o700)
    os.mknod(files / "device", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    (program := files / "program").touch()
    os.link(program, files / "link")
    for path in (files, program):
        os.chown(path, 70, 71)
    program.chmod(0o6750)
    os.setxattr(program, "security.capability", NET_RAW)
    os.setxattr(program, "trusted.note", b"y")
    os.setxattr(files, "system.posix_acl_default", ACL)
    saved = describe_tree(files)

    # The schedule must not be due again during the restore or the move, which need the volume.
    is_waiting = trigger == "schedule"
    due = datetime.now(UTC) + timedelta(seconds=80 if is_waiting else 43_200)
    cluster.skep("backup", "policy", f"--schedule={due.minute} {due.hour} * * *")
    if not is_waiting:
        # CI cannot spare a minute. The same actor serves a request and a due schedule.
        cluster.sdk.backups.start(db.volume)

    def is_backed_up() -> bool:
        status = cluster.sdk.backups.list(db.volume)
        return bool(status.backups) and cluster.sdk.volumes.get(db.volume).volume.lock is None

    eventually(is_backed_up, WITHIN_S, "the volume's backup")
    file.write_text("corrupt")
    cluster.skep("backup", "restore", db.volume, "-y", within_s=WITHIN_S)
    assert (file.read_text(), describe_tree(files)) == ("saved", saved)

    cluster.skep("volume", "move", db.volume, db.target, within_s=WITHIN_S)
    assert db.node() == db.target
    assert (db.directory(db.target) / "orders").read_text() == "saved"
    assert describe_tree(db.directory(db.target) / "files") == saved
    eventually(
        lambda: cluster.sdk.backups.list("cluster").backups, WITHIN_S, "the cluster's backup"
    )
