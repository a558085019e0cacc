"""A local cluster is destroyed, and restored from an S3 server."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from skep.client.adapters.join import join
from skep.domain.messages.backups import Repository
from skep.domain.messages.joining import JoinRequest, JoinToken, parse_token
from skep.domain.rows.backups import CLUSTER_FILE, BackupCredentials, BackupEndpoint
from skep.errors import Rejected
from skep.identity import certificates
from skep.restic.runner import Restic
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.s3 import S3Server, s3_server

WITHIN_S = 400.0
DATA = "/srv/data/file"
# Each task records what it found when it started.
SERVE = ["sh", "-c", f'FOUND=$$(cat {DATA}); echo "found [$$FOUND]"; exec sleep infinity']
WRITERS = ("db.1", "files.1", "files.2", "shards.1", "shards.2", "media.1", "scratch.1")


def writer(volume: str, **keys: Any) -> dict[str, Any]:
    return {"command": SERVE, "volumes": [f"{volume}:/srv/data"], **keys}


STACK = {
    "services": {
        "db": writer("db") | {"x-backup": {"dump": f"cat {DATA}", "restore": f"cat > {DATA}"}},
        "files": writer("files", deploy={"replicas": 2, "placement": {"max_replicas_per_node": 1}}),
        "shards": writer("shard", deploy={"replicas": 2}),
        "media": writer("media", deploy={"placement": {"constraints": ["node.labels.disk==ssd"]}}),
        "agent": writer("agent", deploy={"mode": "global"}),
        "scratch": writer("scratch") | {"x-backup": False},
        "web": {"command": "sleep infinity", "depends_on": ["db"]},
        "reports": {"command": "sleep infinity", "depends_on": ["scratch"]},
        "seed": {"command": "true", "restart": "no"},
        "migrate": {"command": "true", "deploy": {"mode": "replicated-job"}},
    },
    "jobs": {"nightly": {"command": "true", "triggers": {"schedule": ["0 0 1 1 *"]}}},
    "volumes": {
        **{name: {} for name in ("db", "files", "agent", "scratch")},
        "shard": {"name": "shop_shard{{.Task.Slot}}"},
        "media": {"driver": "shared"},
    },
}


@dataclass
class LostCluster:
    """What remains of a destroyed cluster."""

    s3: S3Server
    directory: Path
    task_ids: set[str]

    def restore(self, new: LocalCluster, *flags: str) -> subprocess.CompletedProcess[str]:
        key = f"--key-file={self.directory / 'key'}"
        words = ("cluster", "restore", self.s3.url(), key, "--workers=2", "--timeout=5m", *flags)
        return new.run(*words, within_s=WITHIN_S)


@pytest.fixture(scope="module")
def lost(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LostCluster]:
    directory = tmp_path_factory.mktemp("lost")
    (directory / "stack.yml").write_text(json.dumps(STACK))
    (directory / "password").write_text("opensesame")
    with s3_server(tmp_path_factory.mktemp("s3")) as s3:
        home = tmp_path_factory.mktemp("old")
        with local_cluster(home, "--managers=1", "--workers=2", stack=None) as old:
            old.environ.update(s3.manager.environ)
            for line in (
                "node update w2 --label-add disk=ssd",
                f"secret create password {directory}/password",
                f"user create anna --role deployer --file {directory}/anna.skep",
                "user limit anna --objects 7",
                f"stack deploy -c {directory}/stack.yml shop",
                f"backup destination set offsite {s3.url()} --shared-credentials",
            ):
                old.skep(*line.split(), within_s=WITHIN_S)
            contents = {f"shop_{name}": name for name in WRITERS}
            contents |= {task["id"]: task["node"] for task in old.running("shop_agent")}
            for task, text in contents.items():
                old.skep("exec", task, "--", "sh", "-c", f"echo {text} > {DATA}")
            old.skep("backup", "policy", "--schedule=0 0 1 1 *", "--destination=offsite")
            (directory / "key").write_text(old.skep("backup", "key"))
            old.skep("backup", "run", within_s=WITHIN_S)
            task_ids = {str(task.id) for task in old.sdk.tasks.list()}
            for role in ("worker", "manager"):
                (directory / role).write_text(old.skep("join-token", role, "-q").strip())
            shutil.copytree(old.identity, directory / "identity")
        yield LostCluster(s3, directory, task_ids)


@pytest.fixture
def new(lost: LostCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    cluster = LocalCluster(tmp_path_factory.mktemp("new"))
    cluster.environ.update(lost.s3.manager.environ)
    try:
        yield cluster
    finally:
        if (cluster.home / "default").exists():
            print(cluster.diagnostics())
        cluster.down()


def test_invalid_input_writes_nothing(lost: LostCluster, new: LocalCluster) -> None:
    wrong_key = f"--key-file={lost.directory}/password"
    assert "check the recovery key" in lost.restore(new, wrong_key).stderr
    assert "no complete cluster backup" in lost.restore(new, "--at=24h").stderr
    new.environ["AWS_SECRET_ACCESS_KEY"] = "incorrect"
    assert "check the storage credentials" in lost.restore(new).stderr
    assert not (new.home / "default").exists()


async def save_truncated_backup(lost: LostCluster) -> None:
    """Save what a leader leaves behind if it dies while restic is reading its output."""
    user, secret = lost.s3.manager
    repository = Repository(
        path="cluster",
        password=(lost.directory / "key").read_text().strip(),
        endpoint=BackupEndpoint(url=lost.s3.url()),
        credentials=BackupCredentials(user=user, secret=secret),
    )
    restic = Restic(repository)

    async def truncate() -> AsyncIterator[bytes]:
        async with restic.dump((await restic.snapshots())[-1].id, CLUSTER_FILE) as chunks:
            yield b"".join([chunk async for chunk in chunks])[:-21]

    await restic.save_stream(truncate(), CLUSTER_FILE)


def test_recovery_survives_the_client_and_the_leader(lost: LostCluster, new: LocalCluster) -> None:
    asyncio.run(save_truncated_backup(lost))
    started = lost.restore(new, "--managers=1", "--detach")
    assert started.returncode == 0, started.stderr
    assert "skipping the backup of" in started.stderr
    assert "skep cluster resume" in started.stdout
    eventually(
        lambda: any(row.restore for row in new.sdk.operations.list(include_finished=True)), WITHIN_S
    )
    new.kill("m1")
    new.start("m1")
    eventually(new.has_leader, WITHIN_S)

    incomplete = new.run("cluster", "restore", within_s=WITHIN_S)
    assert incomplete.returncode == 1, incomplete.stderr
    assert incomplete.stderr.count("was not restored") == 1, incomplete.stderr
    assert "skep volume recover shop_scratch --empty" in incomplete.stderr
    eventually(lambda: new.running("shop_web"), WITHIN_S)
    assert not new.running("shop_scratch") + new.running("shop_reports")
    new.skep("volume", "recover", "shop_scratch", "--empty", "-y")
    assert "has been restored" in new.skep("cluster", "restore", within_s=WITHIN_S)

    check_data(lost, new)
    check_users(lost, new)
    check_pause(new)
    check_tokens(lost, new)


def check_data(lost: LostCluster, new: LocalCluster) -> None:
    for name in WRITERS[:-1]:
        assert new.skep("exec", f"shop_{name}", "--", "cat", DATA).strip() == name
        assert "found []" not in new.skep("service", "logs", f"shop_{name[:-2]}")
    agents = new.running("shop_agent")
    contents = {row["node"]: new.skep("exec", row["id"], "--", "cat", DATA) for row in agents}
    assert contents == {"w1": "w1\n", "w2": "w2\n"}
    assert "password" in new.skep("secret", "ls")
    tasks = {row.service_name: row for row in new.sdk.tasks.list() if row.id not in lost.task_ids}
    assert not tasks.keys() & {"shop_seed", "shop_migrate", "shop_nightly"}


def check_users(lost: LostCluster, new: LocalCluster) -> None:
    [anna] = [user for user in new.sdk.users.list().users if user.id == "anna"]
    assert (anna.role.value, anna.quota.objects) == ("deployer", 7)
    new.skep("user", "rotate", "anna", "--file", str(new.home / "anna.skep"))
    new.skep("context", "import", str(new.home / "anna.skep"))
    new.skep("context", "use", "default")
    assert "shop_db" in new.skep("service", "ls", "--context=anna")
    assert "admin" in new.run("cluster", "resume", "--context=anna").stderr
    client = LocalCluster(new.home)
    client.environ["SKEP_ADDRESS"] = new.sdk.manager_address
    # Otherwise, the client would reject the server before it presents the old certificate.
    shutil.copy(Path(new.identity, "ca.pem"), lost.directory / "identity")
    shutil.copy(Path(new.identity, "identity.json"), lost.directory / "identity")
    for identity, is_valid in ((new.identity, True), (lost.directory / "identity", False)):
        client.environ["SKEP_IDENTITY"] = str(identity)
        assert (client.run("service", "ls").returncode == 0) is is_valid


def check_tokens(lost: LostCluster, new: LocalCluster) -> None:
    host, _, port = new.sdk.manager_address.rpartition(":")
    key = certificates.public_key(certificates.new_key())
    request = JoinRequest(public_key=key, name="extra", address=host)
    current = parse_token(new.skep("join-token", "worker", "-q").strip())
    for role in ("worker", "manager"):
        old = parse_token((lost.directory / role).read_text())
        token = JoinToken(root=current.root, secret=old.secret)
        with pytest.raises(Rejected, match="no longer accepts this token"):
            asyncio.run(join(token, host, int(port), request))
    assert asyncio.run(join(current, host, int(port), request)).node_id


def check_pause(new: LocalCluster) -> None:
    def is_scheduled() -> bool:
        job = new.sdk.services.get("shop_nightly").service.job
        return job is not None and job.next_at_ns is not None

    assert "skep cluster resume" in new.run("cluster", "status").stderr
    assert not is_scheduled()
    new.skep("cluster", "resume")
    eventually(is_scheduled, WITHIN_S)
    assert "paused" not in new.run("cluster", "status").stderr
    new.skep("backup", "run", "shop_db", within_s=WITHIN_S)
