"""Scheduled backups on real clusters, with restic and an S3 server."""

from __future__ import annotations

import hmac
import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from skep.client import FailedPrecondition
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.operations import Operation
from tests.backups.conftest import MakeCluster
from tests.pages import text
from tests.support.docs import PAGE_PATHS
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.s3 import S3Server, s3_server

WITHIN_S = 240.0
MIB = 1 << 20
# A hole of this size keeps restic busy until the test truncates it.
ENDLESS_BYTES = 1 << 40
HOOKS = {name: f"echo {name} >> /srv/data/hooks" for name in ("before", "after")}


class Shop:
    """A stack with one service and one volume, and a dedicated destination."""

    def __init__(self, cluster: LocalCluster, s3: S3Server) -> None:
        self.cluster, self.s3, self.name = cluster, s3, f"shop{os.urandom(3).hex()}"
        self.volume, self.service = f"{self.name}_data", f"{self.name}_db"
        cluster.environ.update(s3.manager.environ)
        self.skep(
            "backup", "destination", "set", self.name, s3.url(self.name), "--shared-credentials"
        )

    def skep(self, *words: str) -> str:
        return self.cluster.skep(*words, within_s=WITHIN_S)

    def deploy(self, driver: str = "local", volumes: str = "data", **options: Any) -> None:
        service = {
            "command": ["sleep", "infinity"],
            "volumes": [f"{name}:/srv/{name}" for name in volumes.split()],
            "x-backup": {"destination": self.name, "keep": {"last": 1}, **options},
        }
        file = self.cluster.home / f"{self.name}.yml"
        file.write_text(
            json.dumps(
                {
                    "services": {"db": service},
                    "volumes": {name: {"driver": driver} for name in volumes.split()},
                }
            )
        )
        self.skep("stack", "deploy", "-c", str(file), self.name)
        self.shell("test -e orders || echo order > orders")

    def shell(self, line: str) -> str:
        return self.skep("exec", self.task()["id"], "--", "sh", "-ec", f"cd /srv/data; {line}")

    def task(self) -> dict[str, Any]:
        return eventually(lambda: self.cluster.running(self.service), WITHIN_S)[0]

    def back_up(self) -> Backup:
        self.skep("backup", "run", self.volume)
        return self.backups[0]

    def fail(self, *flags: str) -> str:
        result = self.cluster.run("backup", "run", self.volume, *flags, within_s=WITHIN_S)
        assert result.returncode == 5, result
        return result.stderr

    @property
    def backups(self) -> tuple[Backup, ...]:
        return self.cluster.sdk.backups.list(self.volume).backups

    @property
    def series(self) -> BackupSeries:
        (series,) = self.cluster.sdk.backups.list(self.volume).series
        return series

    def list_files(self, kind: str) -> list[Path]:
        paths = self.s3.directory.glob(f"**/{self.volume}-*/{kind}/**/*")
        return sorted((path for path in paths if path.is_file()), key=os.path.getsize)

    def assert_only(self, *backups: Backup) -> None:
        """Assert that both the catalog and the server have exactly these backups."""
        eventually(lambda: not self.series.garbage or self.series.cleanup_error, WITHIN_S)
        assert (self.backups, self.series.cleanup_error) == (backups, "")
        stored = {path.name for path in self.list_files("snapshots")}
        assert stored == {backup.snapshot_id for backup in backups}

    def wait(self, operation: Operation) -> Backup:
        run = self.cluster.sdk.operations.wait(operation.id, timeout_s=WITHIN_S).backup
        assert run is not None
        backups = self.cluster.sdk.backups.list().backups
        return next(backup for backup in backups if backup.id == run.backup_id)

    def start_endless_backup(self) -> tuple[Operation, Path]:
        """Return the operation once restic is running, and the file that keeps it busy."""
        self.shell(f"truncate -s {ENDLESS_BYTES} endless")
        (started,) = self.cluster.sdk.backups.start(self.volume)
        eventually(lambda: self.list_files("locks"), WITHIN_S, "restic's lock")
        return started, next(self.cluster.home.rglob(f"{self.volume}/endless"))


@pytest.fixture
def shop(cluster: LocalCluster, s3: S3Server) -> Shop:
    return Shop(cluster, s3)


def test_failed_backups_never_count_or_displace_a_good_one(shop: Shop) -> None:
    shop.deploy(dump="sh /srv/data/dump", restore="cat", **HOOKS)
    shop.shell("echo 'echo complete' > dump")
    good = shop.back_up()
    assert not good.is_possibly_inconsistent
    shop.shell("echo 'echo half; echo hunter2 >&2; exit 3' > dump")
    assert "hunter2" in shop.fail()
    (health,) = shop.cluster.sdk.backups.list(shop.volume).health
    assert health.is_failed
    assert "hunter2" not in health.reason
    shop.shell("echo true > dump")
    assert "empty" in shop.fail()
    assert shop.shell("cat hooks").split() == ["before", "after"] * 3
    shop.deploy()
    shop.shell("rm *")
    assert "empty" in shop.fail()
    shop.assert_only(good)
    shop.shell("echo order > orders")
    shop.s3.stop()
    assert "unreachable" in shop.fail()
    shop.s3.start()
    shop.assert_only(good)
    # Retention keeps the latest dump until there is another dump.
    shop.assert_only(shop.back_up(), good)
    assert shop.cluster.rows("backup", "ls", shop.name)[0]["status"] == "possibly inconsistent"


@pytest.mark.parametrize("driver", ["local", "shared"])
def test_keep_holds_across_nodes_and_backups_outlive_the_stack(shop: Shop, driver: str) -> None:
    shop.deploy(driver)
    first = shop.back_up()
    other = next(
        row["name"] for row in shop.cluster.workers() if row["name"] != shop.task()["node"]
    )
    if driver == "local":
        shop.skep("volume", "move", shop.volume, other)
    else:
        shop.skep("service", "update", "--constraint-add", f"node.hostname=={other}", shop.service)
    assert shop.task()["node"] == other
    second = shop.back_up()
    assert second.repository == first.repository
    shop.skep("stack", "rm", "--volumes", "--force", shop.name)
    shop.assert_only(second)
    shop.skep("backup", "rm", "--force", second.id[:12])
    eventually(lambda: not shop.cluster.sdk.backups.list(shop.volume).series, WITHIN_S)
    assert shop.list_files("data") == []


@pytest.mark.parametrize("is_reused", [True, False])
def test_damaged_pack_is_reported(shop: Shop, is_reused: bool) -> None:
    shop.deploy(keep={"last": 5})
    shop.shell(f"head -c {MIB} /dev/urandom > orders")
    first = shop.back_up()
    pack = shop.list_files("data")[-1]
    content = bytearray(pack.read_bytes())
    content[1000] ^= 1
    shop.s3.stop()
    pack.write_bytes(content)
    shop.s3.start()
    if not is_reused:
        shop.shell(f"head -c {MIB} /dev/urandom > orders")
    assert "1 of the earlier backups" in (shop.fail() if is_reused else shop.fail("--check"))
    assert [row.is_corrupt for row in shop.backups] == ([True] if is_reused else [False, True])
    assert shop.cluster.rows("backup", "status", shop.volume)[0]["status"] == "damaged"
    assert shop.back_up().repository != first.repository
    assert (
        shop.cluster.rows("backup", "status", shop.volume)[0]["status"] == "possibly inconsistent"
    )


@pytest.fixture
def small_s3(tmp_path: Path) -> Iterator[S3Server]:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs", tmp_path], check=True)
    try:
        with s3_server(tmp_path) as server:
            yield server
    finally:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)


@pytest.mark.parametrize("kind", ["s3", "nodes"])
def test_retention_frees_a_full_destination(
    make_cluster: MakeCluster, small_s3: S3Server, kind: str
) -> None:
    shop = Shop(make_cluster(), small_s3)
    shop.skep("backup", "destination", "set", "nodes", "--limit=12M", "--stack-limit=12M")
    destination = shop.name if kind == "s3" else kind
    shop.deploy(keep={"last": 5}, destination=destination)
    rewrite = f"head -c {4 * MIB} /dev/urandom > orders"
    for _ in range(2):
        shop.shell(rewrite)
        shop.back_up()
    good = shop.backups
    shop.shell(rewrite)
    assert ("PutObject" if kind == "s3" else "limit of 12.0 MiB") in shop.fail()
    assert shop.backups == good
    shop.deploy(keep={"last": 1}, destination=destination)
    assert shop.back_up() not in good


def test_volumes_of_a_service_are_saved_during_one_stop(shop: Shop) -> None:
    shop.deploy(volumes="data wal index", stop=True, **HOOKS)
    backups = [shop.wait(operation) for operation in shop.cluster.sdk.backups.start(shop.name)]
    assert [backup.is_possibly_inconsistent for backup in backups] == [False] * 3
    assert shop.shell("cat hooks").split() == ["before", "after"]
    assert len(shop.cluster.tasks(shop.service)) == 2


def test_killed_agent_fails_the_backup_and_the_service_restarts(shop: Shop) -> None:
    shop.deploy(stop=True)
    good, node = shop.back_up(), shop.task()["node"]
    started, endless = shop.start_endless_backup()
    shop.cluster.kill(node)
    with pytest.raises(FailedPrecondition, match=node):
        shop.wait(started)
    endless.unlink()
    shop.cluster.start(node)
    assert shop.shell("cat orders") == "order\n"
    shop.assert_only(good)
    shop.assert_only(shop.back_up())


def test_backup_finishes_after_a_leader_change(make_cluster: MakeCluster, s3: S3Server) -> None:
    shop = Shop(make_cluster(managers=3, workers=1), s3)
    shop.deploy(stop=True, **HOOKS)
    started, endless = shop.start_endless_backup()
    assert not shop.cluster.running(shop.service)
    shop.cluster.kill(shop.cluster.leader())
    endless.unlink()
    eventually(shop.cluster.has_leader, WITHIN_S)
    backup = shop.wait(started)
    assert not backup.is_possibly_inconsistent
    assert shop.shell("cat hooks").split() == ["before", "after"] * 2
    shop.assert_only(backup)


def test_scheduled_backup_is_readable_without_the_cluster(
    make_cluster: MakeCluster, s3: S3Server, tmp_path: Path
) -> None:
    shop = Shop(make_cluster(workers=1), s3)
    shop.deploy(keep={"last": 5})
    output = shop.skep("backup", "policy", "--schedule=* * * * *", "--destination", shop.name)
    (key,) = re.findall(r"SKEP-RECOVERY-\S+", output)
    backup = eventually(lambda: shop.backups, WITHIN_S)[0]

    def is_catalog_saved() -> bool:
        saved = shop.cluster.sdk.backups.list("cluster").backups
        return any(row.taken_at_ns > backup.created_at_ns for row in saved)

    eventually(is_catalog_saved, WITHIN_S)
    shop.cluster.down()
    path = backup.repository.path
    password = hmac.digest(key.encode(), path.encode(), "sha256").hex()
    environ = {**os.environ, **s3.manager.environ, "RESTIC_PASSWORD": password}
    restic = ("restic", "--no-cache", "--no-lock", "-r", f"{s3.url(shop.name)}/{path}")
    subprocess.run(
        [*restic, "restore", backup.snapshot_id, "-t", tmp_path], env=environ, check=True
    )
    assert next(tmp_path.rglob("orders")).read_text() == "order\n"


def test_documented_commands(make_cluster: MakeCluster, s3: S3Server) -> None:
    shop = Shop(make_cluster(), s3)
    shop.deploy(destination="nodes")
    for step in text.read(PAGE_PATHS["backups.md"]):
        if step.text.startswith("skep backup "):
            shop.skep(*shlex.split(step.text)[1:])
    statuses = {row["volume"]: row["status"] for row in shop.cluster.rows("backup", "status")}
    assert statuses == {"": "ok", shop.volume: "possibly inconsistent"}
    assert shop.backups[0].repository.node_id not in (None, shop.series.node_id)
