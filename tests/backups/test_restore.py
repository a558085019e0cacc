"""Restores, verifications and recoveries on real clusters, with restic and an S3 server."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from skep.domain.rows.operations import (
    OperationPhase,
)
from tests.backups.conftest import MakeCluster
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.s3 import S3Server

WITHIN_S = 180.0
ORDERS = "/srv/data/orders"
# The database rejects "bad" data, and is not healthy with "slow" data.
DATABASE = f"if grep -qs bad {ORDERS}; then exit 3; fi; exec sleep infinity"
HEALTH = f"! grep -qs slow {ORDERS}"
DUMP = {"dump": f"cat {ORDERS}", "restore": f"cat > {ORDERS}", "volumes": ["/srv/data"]}


class Shop:
    """A stack with a database that has two volumes, and a web server that depends on it."""

    def __init__(self, cluster: LocalCluster, s3: S3Server, directory: Path, name: str) -> None:
        self.cluster, self.name, self.volume = cluster, name, f"{name}_data"
        self._file = directory / "stack.yml"
        cluster.environ.update(s3.manager.environ)
        self.skep("backup", "destination", "set", name, s3.url(name), "--shared-credentials")

    def skep(self, *words: str) -> str:
        return self.cluster.skep(*words, within_s=WITHIN_S)

    def fail(self, *words: str) -> str:
        result = self.cluster.run(*words, within_s=WITHIN_S)
        assert result.returncode, result.stdout
        return result.stdout + result.stderr

    def deploy(self, *flags: str, offers: str = "", driver: str = "local", **backup: Any) -> None:
        database = {
            "command": ["sh", "-c", DATABASE],
            "volumes": ["data:/srv/data", "logs:/srv/logs"],
            "healthcheck": {"test": HEALTH, "interval": "1s", "retries": 1000},
            "x-backup": {"destination": self.name, **backup},
        }
        web = {"command": ["sleep", "infinity"], "depends_on": ["db"]}
        stack = {
            "services": {"db": database, "web": web},
            "volumes": {"data": {"driver": driver}, "logs": {}},
            "x-previews": {"allow": offers.split()},
        }
        self._file.write_text(json.dumps(stack))
        self.skep("stack", "deploy", "-c", str(self._file), self.name, *flags)

    def shell(self, line: str, stack: str = "") -> str:
        return self.skep("exec", f"{stack or self.name}_db.1", "--", "sh", "-ec", line).strip()

    def save(self, text: str) -> None:
        """Back up `text`, and then replace it with "current"."""
        self.shell(f"echo {text} > {ORDERS}; echo log > /srv/logs/log")
        self.skep("backup", "run", self.name)
        self.shell(f"echo current > {ORDERS}")

    def read(self) -> str:
        self.task("db")
        self.task("web")
        return self.shell(f"cat {ORDERS}")

    def task(self, service: str) -> dict[str, Any]:
        return eventually(lambda: self.cluster.running(f"{self.name}_{service}"), WITHIN_S)[0]

    def start_restore(self, phase: OperationPhase) -> str:
        restore_id = self.skep("backup", "restore", self.volume, "-yd").strip()
        eventually(lambda: self.cluster.sdk.operations.get(restore_id).phase is phase, WITHIN_S)
        return restore_id

    def kill_node(self) -> str:
        node = str(self.task("db")["node"])
        self.cluster.kill(node)
        why = ("why", f"{self.name}_db")
        eventually(lambda: "skep volume recover" in self.cluster.run(*why).stdout, WITHIN_S)
        return node

    def list_files(self, name: str) -> list[str]:
        paths = self.cluster.home.glob(f"**/*{self.name}_*/**/{name}")
        return sorted(path.read_text().strip() for path in paths)


@pytest.fixture
def shop(cluster: LocalCluster, s3: S3Server, tmp_path: Path) -> Shop:
    return Shop(cluster, s3, tmp_path, f"shop{len(cluster.sdk.stacks.list())}")


@pytest.mark.parametrize(
    "options", [{}, DUMP, {"driver": "shared"}], ids=["files", "dump", "shared"]
)
def test_restore_in_place_by_time(shop: Shop, options: dict[str, Any]) -> None:
    shop.deploy(**options)
    shop.save("first")
    plan = shop.cluster.sdk.restores.start(shop.volume, dry_run=True).restore
    assert plan is not None
    first = plan.parts[0]
    shop.save("second")
    shop.shell("touch /srv/data/later")
    web = shop.task("web")["id"]
    assert f"restart {shop.name}_db, {shop.name}_web" in shop.fail("backup", "restore", shop.volume)
    assert shop.read() == "current"

    shop.skep("backup", "restore", shop.volume, "-y", "--at", str(first.taken_at_ns / 1e9 + 0.01))

    assert shop.shell(f"cat {ORDERS}; ls -A /srv/data").split() == ["first", "orders"]
    assert shop.task("web")["id"] != web
    assert shop.list_files("orders") == ["current", "first"]


def test_data_that_crashes_the_service_is_reverted(shop: Shop) -> None:
    shop.deploy()
    shop.save("bad")
    assert "failed with the restored data" in shop.fail("backup", "restore", shop.volume, "-y")
    assert shop.read() == "current"
    assert shop.list_files("orders") == ["bad", "current"], "the reverted files are retained"


@pytest.mark.parametrize("options", [{}, DUMP], ids=["files", "dump"])
def test_verify_new_volume_and_preview(shop: Shop, options: dict[str, Any]) -> None:
    shop.deploy(verify=f"grep saved {ORDERS}; test ! -e /srv/logs/log", **options)
    shop.save("saved")
    database = shop.task("db")["id"]
    assert "passed the check" in shop.skep("backup", "verify", shop.volume)
    output = shop.fail("backup", "verify", shop.volume, "--check", "echo no rows; exit 4")
    assert "no rows" in output
    assert "exited with code 4" in output
    eventually(lambda: not list(shop.cluster.home.glob("**/volumes/*_verify-*")), WITHIN_S)
    assert not shop.cluster.sdk.runs.list()

    shop.skep("backup", "restore", shop.volume, "--to", f"{shop.volume}-old")
    assert shop.list_files("orders") == ["current", "saved"]

    shop.deploy("--preview", "pr", **options)
    to_preview = ("backup", "restore", shop.volume, "--preview", "pr", "-y")
    assert "does not offer" in shop.fail(*to_preview)
    shop.deploy(offers=f"volume:{shop.volume}:ro", **options)
    shop.skep(*to_preview)
    assert shop.shell(f"cat {ORDERS}", f"{shop.name}-pr") == "saved"
    assert (shop.read(), shop.task("db")["id"]) == ("current", database)


def test_faults_and_cancellation(make_cluster: MakeCluster, s3: S3Server, tmp_path: Path) -> None:
    cluster = make_cluster(managers=3, workers=1)
    shop = Shop(cluster, s3, tmp_path, "shop")
    shop.deploy()
    shop.save("slow")
    victims = cluster.leader(), shop.task("db")["node"]
    restore_id = shop.start_restore(OperationPhase.STARTING)
    cluster.kill(*victims)
    cluster.start(*victims)
    eventually(cluster.has_leader, WITHIN_S)
    shop.skep("operation", "cancel", restore_id)
    assert shop.read() == "current"

    shop.save("saved")
    victims = cluster.leader(), victims[1]
    restore_id = cluster.sdk.restores.start(shop.volume).id
    cluster.kill(*victims)
    cluster.start(*victims)
    cluster.sdk.operations.wait(restore_id, timeout_s=WITHIN_S)
    assert shop.read() == "saved"


def test_recover_and_old_node_returns(
    make_cluster: MakeCluster, s3: S3Server, tmp_path: Path
) -> None:
    shop = Shop(make_cluster(), s3, tmp_path, "shop")
    shop.deploy()
    shop.save("saved")
    old_task, old_node = shop.task("db")["id"], shop.kill_node()
    choices = shop.fail("volume", "recover", "shop_db")
    assert f"repair node {old_node}" in choices
    assert "loses all changes since then" in choices

    shop.skep("volume", "recover", "shop_db", "--latest", "-y")

    assert shop.shell(f"cat {ORDERS} /srv/logs/log").split() == ["saved", "log"]
    shop.cluster.start(old_node)
    eventually(lambda: shop.cluster.sdk.tasks.get(old_task).is_terminal, WITHIN_S)
    shop.skep("restart", "shop_db")
    assert shop.read() == "saved"
    assert shop.list_files("orders") == ["current", "saved"]


def test_failed_recovery_leaves_the_other_choices(
    make_cluster: MakeCluster, s3: S3Server, tmp_path: Path
) -> None:
    shop = Shop(make_cluster(), s3, tmp_path, "shop")
    failing: dict[str, Any] = {**DUMP, "restore": f"cat > {ORDERS}; exit 5"}
    shop.deploy(**failing)
    shop.save("saved")
    old_node, recover = shop.kill_node(), ("volume", "recover", "shop_db", "-y")
    assert "exited with code 5" in shop.fail(*recover, "--latest", "--allow-empty")
    assert shop.cluster.sdk.volumes.get(shop.volume).volume.ledger.losses
    assert not shop.cluster.running("shop_db")

    shop.cluster.start(old_node)
    restores = shop.cluster.sdk.restores
    eventually(lambda: not restores.plan_recovery("shop_db").choices[0].loss, WITHIN_S)
    shop.skep(*recover, "--existing")
    assert shop.read() == "current"

    shop.cluster.sdk.nodes.remove(shop.kill_node(), force=True)
    shop.skep(*recover, "--empty")
    assert shop.shell("ls -A /srv/data") == ""
