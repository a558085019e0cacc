"""Output of real tasks reaches their users, but no webhook, log, support bundle or other user."""

from __future__ import annotations

import shutil
import sys
import tarfile
from pathlib import Path

import pytest

from skep.cli.context import userfile
from skep.client import sync
from skep.domain.rows.users import UserRole
from skep.identity import certificates, credentials_file
from tests.backups.conftest import MakeCluster
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.receivers import http_receiver

WITHIN_S = 180.0
# The tasks assemble the word, so that it appears in no spec.
SAY = "printf 'can%s-%s\\\\n' ary"
SERVER = (
    "import socket; s = socket.create_server(('', 18431))\\n"
    "while c := s.accept()[0]: c.recv(9999); "
    "c.sendall(b'HTTP/1.0 500 can' b'ary\\\\r\\\\n\\\\r\\\\ncan' b'ary-probe'); c.close()"
)
STACK = f"""
name: shop
services:
  health:
    command: sleep 900
    healthcheck: {{test: "{SAY} health; false", interval: 1s, retries: 1}}
  probe:
    command: [{shutil.which("python3", path="/usr/bin") or sys.executable}, -c, "{SERVER}"]
    x-ready: {{http: "localhost:18431/", interval: 1s}}
  hook:
    command: sleep 900
    post_start: [{{command: [sh, -c, "{SAY} hook; false"]}}]
  exit:
    command: [sh, -c, "{SAY} exit >&2; exit 127"]
  queue:
    command: sleep 900
    x-autoscale: {{min: 1, max: 2, queue: {{command: "{SAY} queue >&2; false", target: 1}}}}
  db:
    command: sleep 900
    volumes: ["data:/data"]
    x-backup: {{schedule: "0 3 1 1 *", dump: "{SAY} dump >&2; false", restore: cat}}
  files:
    command: [sh, -c, "ln -s \\"$$(printf '\\\\377')\\" /data/$$({SAY} file); sleep 900"]
    volumes: ["files:/data"]
    x-backup: {{schedule: "0 3 1 1 *"}}
volumes: {{data: , files: }}
"""
SOURCES = ("health", "probe", "hook", "exit", "queue", "dump", "file")


def read_state(sdk: sync.Cluster) -> str:
    """Return all statuses that a user can read."""
    return str(
        (
            sdk.services.list(),
            sdk.stacks.list(),
            sdk.tasks.list(all=True),
            sdk.backups.list(),
            sdk.operations.list(include_finished=True),
        )
    )


def read_bundle(cluster: LocalCluster, path: Path) -> str:
    cluster.skep("support-bundle", "-o", str(path), within_s=WITHIN_S)
    with tarfile.open(path) as archive:
        return "".join(file.read().decode() for file in map(archive.extractfile, archive) if file)


@pytest.mark.timeout(600)
def test_output_reaches_only_the_users_of_its_stack(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster()
    (tmp_path / "stack.yaml").write_text(STACK)
    with http_receiver() as webhook:
        cluster.skep("notify", "add", f"http://{webhook.address}/")
        cluster.skep("stack", "deploy", "-c", str(tmp_path / "stack.yaml"), "--detach", "--keep")
        eventually(lambda: cluster.running("shop_db") and cluster.running("shop_files"), WITHIN_S)
        assert "canary-dump" in cluster.run("backup", "run", "shop", within_s=WITHIN_S).stderr
        missing = set(SOURCES)

        def has_seen_all() -> bool:
            state = read_state(cluster.sdk)
            missing.difference_update(name for name in SOURCES if f"canary-{name}" in state)
            return not missing

        eventually(has_seen_all, WITHIN_S, "every source's output")
        # A message about a service includes its autoscaling status.
        cluster.skep("service", "update", "--detach", "shop_queue", "--", "false")
        expected = [f"shop_{name}" for name in ("health", "hook", "exit", "queue", "data", "files")]
        eventually(lambda: all(name in str(webhook.messages) for name in expected), WITHIN_S)

    exits = {
        "webhook": "\n".join(message["message"] for message in webhook.messages),
        "titles": "\n".join(webhook.titles),
        "logs": "".join(log.read_text() for log in cluster.home.glob("*/logs/*.log")),
        "bundle": read_bundle(cluster, tmp_path / "bundle.tar.gz"),
        "viewer": read_state(connect_viewer(cluster, tmp_path / "viewer")),
    }
    print(exits["webhook"])
    for name, text in exits.items():
        assert "shop" in text or name == "titles", name
        assert [line[:300] for line in text.splitlines() if "canary-" in line] == [], name


def connect_viewer(cluster: LocalCluster, identity: Path) -> sync.Cluster:
    """Return a client for a viewer of another stack."""
    key, addresses = certificates.new_key(), cluster._plan()[1].control_addresses()
    user = cluster.sdk.users.create(
        "anna", UserRole.VIEWER, certificates.public_key(key), stacks=("blog",)
    )
    issued = credentials_file.from_issued(addresses, user.to_issued_identity(), key)
    userfile.install_identity(identity, issued)
    return sync.connect(addresses, identity=str(identity))
