"""A cluster is recovered repeatedly from an SFTP server, while retention deletes backups."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.backups.node import sftp_repository
from tests.support.local_cluster import LocalCluster, eventually, local_cluster

WITHIN_S = 300.0
SIZE = ("--managers=1", "--workers=1")
STACK = {
    "services": {"db": {"command": "sleep infinity", "volumes": ["data:/srv/data"]}},
    "volumes": {"data": {}},
}


def back_up(cluster: LocalCluster, text: str) -> None:
    cluster.skep("exec", "shop_db.1", "--", "sh", "-c", f"echo {text} > /srv/data/file")
    cluster.skep("backup", "run", within_s=WITHIN_S)
    eventually(lambda: not any(row.garbage for row in cluster.sdk.backups.list().series), WITHIN_S)


@contextlib.contextmanager
def recover(home: Path, text: str, *flags: str) -> Iterator[LocalCluster]:
    cluster = LocalCluster(home)
    try:
        cluster.skep("cluster", "restore", *flags, *SIZE, within_s=WITHIN_S)
        assert cluster.skep("exec", "shop_db.1", "--", "cat", "/srv/data/file").strip() == text
        cluster.skep("cluster", "resume")
        yield cluster
    finally:
        cluster.down()


def test_older_backup_then_damaged_repository(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    (tmp_path / "stack.yml").write_text(json.dumps(STACK))
    with sftp_repository(tmp_path) as repository:
        assert repository.endpoint is not None
        url = repository.endpoint.url.replace("://", "://root@")
        access = [url, f"--credentials={tmp_path}/user", f"--host-key={tmp_path}/host.pub"]
        with local_cluster(tmp_path_factory.mktemp("old"), *SIZE, stack=None) as old:
            old.skep("stack", "deploy", "-c", f"{tmp_path}/stack.yml", "shop")
            add = ("backup", "destination", "set", "box", *access, "--shared-credentials")
            old.skep(*add, within_s=WITHIN_S)
            policy = ("--schedule=0 0 1 1 *", "--destination=box", "--keep=last=2")
            old.skep("backup", "policy", *policy)
            (tmp_path / "key").write_text(old.skep("backup", "key"))
            eventually(lambda: old.sdk.backups.list().backups, WITHIN_S)
            back_up(old, "first")
            at = datetime.now(UTC).isoformat()
            back_up(old, "second")
        access.append(f"--key-file={tmp_path}/key")

        with recover(tmp_path_factory.mktemp("new"), "first", *access, f"--at={at}") as new:
            # The catalog lists a backup that the old cluster has since deleted.
            back_up(new, "third")
            assert not (tmp_path / "storage/cluster-2").exists()
            for pack in tmp_path.glob("storage/cluster/data/*/*"):
                pack.unlink()
            assert new.run("backup", "run", "--check", "cluster", within_s=WITHIN_S).returncode
            back_up(new, "fourth")
            assert (tmp_path / "storage/cluster-2").exists()

        with recover(tmp_path_factory.mktemp("last"), "fourth", *access) as last:
            last.skep("backup", "run", within_s=WITHIN_S)
