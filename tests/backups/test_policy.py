"""`skep backup policy`, the recovery key, and deploying `x-backup` on a real cluster."""

from __future__ import annotations

import json
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.support.local_cluster import LocalCluster, eventually, get

STACK = """
name: shop
services:
  db:
    command: [sleep, "3600"]
    volumes: ["data:/data"]
    x-backup: BACKUP
volumes: {data: }
"""


def test_settings_are_validated_and_replace_no_task(cluster: LocalCluster, tmp_path: Path) -> None:
    path = tmp_path / "compose.yaml"

    def deploy(backup: str) -> tuple[int, str]:
        path.write_text(STACK.replace("BACKUP", backup))
        result = cluster.run("stack", "deploy", "-c", str(path), within_s=180)
        print(result.stdout + result.stderr)
        return result.returncode, result.stdout + result.stderr

    code, text = deploy("{destination: typo}")
    assert code != 0
    assert "'typo' not found" in text
    assert not cluster.sdk.stacks.list()

    code, text = deploy("{schedule: '@yearly'}")
    assert code == 0
    assert "possibly inconsistent" in text
    assert "do not survive the loss of the cluster" in text
    assert "@yearly" in cluster.skep("service", "inspect", "--pretty", "shop_db")
    tasks = [task.id for task in cluster.sdk.tasks.list(all=True)]

    changed = "{schedule: '@monthly', dump: echo, restore: cat}"
    path.write_text(STACK.replace("BACKUP", changed))
    assert "adjust   x-backup" in cluster.run("plan", "-c", str(path)).stdout
    assert deploy(changed)[0] == deploy("false")[0] == 0
    assert [task.id for task in cluster.sdk.tasks.list(all=True)] == tasks
    assert "sets 'x-backup: false'" in cluster.skep("backup", "policy")


def test_key_is_printed_audited_and_not_leaked(cluster: LocalCluster) -> None:
    for flag in ("--keep=0", "--keep=often=1", "--schedule=x", "--destination=x", "--schedule="):
        assert cluster.run("backup", "policy", flag).returncode != 0
    assert cluster.sdk.backup_policy.get().policy is None

    printed = cluster.skep("backup", "policy", "--keep=daily=9")
    key = cluster.skep("backup", "key").strip()
    assert f"Recovery key: {key}\n" in printed
    eventually(lambda: "GetRecoveryKey" in str(cluster.sdk.users.audit()), 60)

    shown = cluster.skep("backup", "policy", "--format=json")
    assert json.loads(shown)["policy"]["keep"] == {"daily": 9}
    texts = (
        shown,
        cluster.skep("backup", "policy", "--keep=daily=9", "--quiet"),
        str((cluster.sdk.users.audit(), cluster.sdk.info(), cluster.sdk.backups.list())),
        *(log.read_text() for log in cluster.home.glob("*/logs/*.log")),
    )
    assert not any(key in text for text in texts)

    cluster.skep("backup", "policy", "--schedule", "off")
    assert cluster.sdk.backup_policy.get().policy is None
    assert cluster.sdk.backup_policy.recovery_key() == key


def test_manager_exports_backup_age_and_certificate_expiry(cluster: LocalCluster) -> None:
    cluster.skep("backup", "policy", "--schedule=0 3 * * *")
    cluster.skep("backup", "run", "cluster", within_s=180)
    address = next(row["metrics"] for row in cluster.processes() if row["name"] == "m1")
    host, port = address.split(":")
    text = get(host, int(port), 60, "/metrics")[1]
    metrics = {family.name: family.samples for family in text_string_to_metric_families(text)}
    (last,) = metrics["skep_backup_last_success_timestamp_seconds"]
    assert last.value in [row.taken_at_ns / 1e9 for row in cluster.sdk.backups.list().backups]
    certificates = metrics["skep_cluster_certificate_expiry_timestamp_seconds"]
    assert {sample.labels["kind"] for sample in certificates} >= {"ca", "node"}
    assert all(sample.value > last.value for sample in certificates)
