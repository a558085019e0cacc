"""Tests for `skep cluster restore` and `recover` on a manager's disk, with no cluster running."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from skep.client.backupfile import BackupWriter
from skep.client.recovery import Recovery
from skep.domain.base import ClusterId, ConfigId, NodeId, VolumeId
from skep.domain.identity import Role
from skep.domain.messages.managers import BackupChunk, BackupHeader
from skep.domain.rows.objects import Cluster, Config, Volume
from skep.domain.spec.storage import ConfigSpec
from skep.manager.database.raft.context import Context, Tasks
from skep.manager.database.raft.core.model import Settings, Stats
from skep.manager.database.raft.storage.journal import Journal
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.snapshot import snapshot_chunks
from skep.manager.main import ConfigFile, initial_members
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import real_env
from tests.support.identities import Identities
from tests.support.inprocess.shell import Shell
from tests.support.ledger import build_ledger, copy_on
from tests.support.tlslistener import tls_listener
from tests.unit.manager.build import node

OLD_ID = "old-cluster"


def write_backup(shell: Shell) -> Path:
    database = Database()
    database.version = 9
    database.tables.put(Cluster(id=ClusterId(OLD_ID), name="old", block=32))
    database.tables.put(Config(id=ConfigId("c"), name="motd", spec=ConfigSpec(name="motd")))
    location = copy_on("n1", "db", 1)
    database.tables.put(Volume(id=VolumeId("v"), name="data", ledger=build_ledger(location)))
    database.tables.put(node(id=NodeId("n1"), name="w1"))
    head = BackupHeader(cluster_id=ClusterId(OLD_ID), version=9, wall_ns=1, release="0")
    writer = BackupWriter()
    parts = [
        BackupChunk(head=head),
        *(BackupChunk(chunk=chunk) for chunk in snapshot_chunks(database)),
        BackupChunk(is_last=True),
    ]
    path = shell.directory / "old.skep"
    path.write_bytes(b"".join(map(writer.add, parts)))
    return path


def write_config(shell: Shell, cluster_id: str = "new-cluster", peers: object = None) -> Path:
    path = shell.directory / "manager.json"
    fields = {
        "name": "m1",
        "node_id": "m1-id",
        "cluster_id": cluster_id,
        "raft_id": 1,
        "control": "127.0.0.1:1",
        "raft": "127.0.0.1:2",
        "metrics": "",
        "peers": peers or {},
        "data_dir": str(shell.directory / "data"),
        "identity": str(shell.directory / "identity"),
        "block": 32,
    }
    path.write_text(json.dumps(fields))
    return path


def test_restore_writes_the_database_and_prints_next_steps(shell: Shell) -> None:
    file = write_backup(shell)
    assert shell.skep(f"cluster restore {file} --config {write_config(shell)}") == 0, shell.err
    assert "skep join-token manager" in shell.out
    assert "skep volume recover data --empty" in shell.out
    assert shell.skep(f"cluster restore {file} --config {write_config(shell)}") == 5
    assert "already contains a database" in shell.err


def test_restore_rejects_the_old_cluster_id(shell: Shell) -> None:
    assert (
        shell.skep(f"cluster restore {write_backup(shell)} --config {write_config(shell, OLD_ID)}")
        == 5
    )
    assert "'cluster_id' matches the old cluster" in shell.err
    assert not (shell.directory / "data").exists()


def test_recover_requires_a_database(shell: Shell) -> None:
    line = f"cluster force-new --yes --config {write_config(shell)}"
    assert shell.skep(line) == 5
    assert "no database found" in shell.err
    # The failed command creates no database, so a restore still works.
    assert shell.skep(f"cluster restore {write_backup(shell)} --config {write_config(shell)}") == 0


def start_once(path: Path) -> None:
    """Write what a manager's first start adds to its restored database."""
    config_file = msgspec.json.decode(path.read_bytes(), type=ConfigFile)

    async def start() -> None:
        with closing(RealDisk(Path(config_file.data_dir))) as disk:
            env = real_env(config_file.name, GrpcTransport(), disk)
            tasks = Tasks(env, lambda error: None)
            context = Context(
                env,
                config_file.cluster_id,
                config_file.raft_id,
                initial_members(config_file),
                Settings(),
                Stats(),
                tasks,
            )
            with closing(Journal(context, KeyStore(disk, env.rng))) as journal:
                await journal.open()

    asyncio.run(start())


@pytest.mark.parametrize(
    ("cluster_id", "code", "message"),
    [
        ("new-cluster", 5, "nothing was changed: m2 is still running"),
        # The lost manager's address now belongs to a manager of another cluster.
        ("other-cluster", 0, "m1 is now the only manager"),
    ],
)
def test_recover_requires_the_other_managers_to_be_gone(
    shell: Shell, cluster_id: str, code: int, message: str
) -> None:
    assert shell.skep(f"cluster restore {write_backup(shell)} --config {write_config(shell)}") == 0
    identity = Identities(shell.directory / "m2", cluster_id).make(Role.MANAGER, "m2")
    with tls_listener(identity, "h2") as address:
        peer = {"raft": "127.0.0.1:3", "control": address, "node_id": "m2-id", "name": "m2"}
        file = write_config(shell, peers={"2": peer})
        start_once(file)
        assert shell.skep(f"cluster force-new --yes --config {file}") == code
    assert message in shell.out + shell.err


@pytest.mark.host("root")
@pytest.mark.parametrize("line", ["force-new --yes", "restore {file}"])
def test_only_root_or_the_owner_can_modify_a_manager_disk(
    shell: Shell, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, data_dir = write_backup(shell), shell.directory / "data"
    data_dir.mkdir()
    os.chown(data_dir, 1, 1)
    monkeypatch.setattr(os, "geteuid", lambda: 2)
    assert shell.skep(f"cluster {line.format(file=file)} --config {write_config(shell)}") == 5
    assert "run this command as that user: sudo -u daemon" in shell.err
    assert not list(data_dir.iterdir())


def test_restore_without_a_backup_does_not_report_an_old_restore(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def retry(_: object, *, nodes: int) -> SimpleNamespace:
        return SimpleNamespace(is_finished=True)

    monkeypatch.setattr(Recovery, "retry", retry)
    assert shell.skep("cluster restore") == 2
    assert "no restore is in progress" in shell.err
