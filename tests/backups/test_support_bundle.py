"""`skep support-bundle` leaks no planted secret, and works while the cluster is failing."""

from __future__ import annotations

import base64
import json
import tarfile
from pathlib import Path

import pytest

from skep.domain.rows.backups import BackupCredentials, BackupEndpoint
from skep.domain.spec.backups import BackupPolicy
from tests.backups.conftest import MakeCluster
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.s3 import S3Server

STACK = """
name: shop
services:
  db:
    command: [sh, -c, "sleep 3600 # canary-argument"]
    environment: {PASSWORD: canary-environment}
    volumes: ["data:/data"]
    x-backup: {before: echo canary-hook, dump: "echo canary-dump >&2; false", restore: canary}
    deploy: {labels: {auth: canary-label}}
  leaky:
    command: [sh, -c, "echo canary-output; sleep 3600"]
    healthcheck: {test: "echo canary-2; echo node=canary-check; false", interval: 1s, retries: 1}
volumes: {data: }
"""


def collect(cluster: LocalCluster, path: Path, secrets: list[str]) -> dict[str, str]:
    cluster.skep("support-bundle", "-o", str(path), within_s=180)
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as archive:
        files = {
            entry.name.removeprefix("skep-support/"): file.read().decode()
            for entry in archive
            if (file := archive.extractfile(entry))
        }
    for secret in (*secrets, "canary", base64.b64encode(b"canary").decode(), "PRIVATE KEY"):
        assert [
            line for text in files.values() for line in text.split("\n") if secret in line
        ] == []
    return files


def plant_secrets(cluster: LocalCluster, s3: S3Server, directory: Path) -> list[str]:
    """Store a canary wherever users put secrets, and return the secrets that Skep generated."""
    (directory / "value").write_text("canary-file")
    for kind in ("secret", "config"):
        cluster.skep(kind, "create", "token", str(directory / "value"))
    (directory / "stack.yaml").write_text(STACK)
    cluster.skep("stack", "deploy", "-c", str(directory / "stack.yaml"), "--detach", "--keep")
    cluster.skep("service", "create", "--name=missing", "--detach", "--", "canary-executable")

    def has_leaks() -> bool:
        statuses = str([task.status for task in cluster.sdk.tasks.list(all=True)])
        return "canary-check" in statuses and "canary-executable" in statuses

    eventually(has_leaks, 60)
    cluster.sdk.registries.login("registry.example.com", "canary-user", "canary-password")
    cluster.skep("notify", "add", "http://canary:canary@127.0.0.1:9/canary-token")
    assert cluster.run("notify", "test", within_s=120).returncode != 0
    keys = BackupCredentials(user=s3.manager.access_key, secret=s3.manager.secret_key)
    endpoint = BackupEndpoint(url=s3.url("canary-path"))
    cluster.sdk.backup_destinations.add("offsite", endpoint, keys, shared_credentials=True)
    cluster.sdk.backup_policy.set(BackupPolicy(destination="offsite"))
    assert "canary-dump" in cluster.run("backup", "run", "shop", within_s=240).stderr
    return [
        *s3.manager,
        cluster.sdk.backup_policy.recovery_key(),
        cluster.skep("join-token", "worker", "-q").strip(),
        cluster.sdk.autolock.enable(),
    ]


@pytest.mark.timeout(600)
def test_bundle_is_redacted_and_survives_outages(
    make_cluster: MakeCluster, s3: S3Server, tmp_path: Path
) -> None:
    cluster = make_cluster(managers=3)
    secrets = plant_secrets(cluster, s3, tmp_path)

    files = collect(cluster, tmp_path / "healthy.tar.gz", secrets)
    assert json.loads(files["summary.json"])["not_collected"] == []
    assert "PASSWORD" in files["state/services.json"]
    assert "not found on the node" in files["state/tasks.json"]
    assert "already exists" in cluster.run("support-bundle", "-o", str(tmp_path / "value")).stderr

    cluster.kill("m1", "m2")
    files = collect(cluster, tmp_path / "no-leader.tar.gz", secrets)
    assert "no leader" in files["summary.json"]
    assert "shop_db" in files["state/services.json"]

    cluster.kill("m3")
    files = collect(cluster, tmp_path / "down.tar.gz", secrets)
    assert "cluster state: " in files["summary.json"]
    assert "term=" in files["logs/m1.log"]
