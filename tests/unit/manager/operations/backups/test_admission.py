"""Backup settings that cannot work are rejected, and weak settings produce warnings."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import ClusterId, pairs, replace
from skep.domain.identity import Caller, Identity, Role
from skep.domain.messages.backups import RESTIC_ATTRIBUTE, RESTIC_INSTALLED
from skep.domain.messages.peers import PEER_PORT_ATTRIBUTE
from skep.domain.options.option import with_value
from skep.domain.rows.backups import BackupDestination
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.spec.backups import BackupPolicy, BackupSpec, Retention
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError
from skep.manager.api.control.core.services import check_backups
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.admission import (
    NODES_WARNING,
    confirm_key,
    remove_policy,
    set_policy,
)
from skep.manager.operations.backups.core.settings import get_settings
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node

DATA = Mount(kind=MountKind.VOLUME, source="shop_data", target="/data")
LOGS = Mount(kind=MountKind.VOLUME, source="shop_logs", target="/logs")
BIND = Mount(kind=MountKind.BIND, source="/srv/files", target="/files")
DAILY = BackupPolicy(schedule="@daily")


def make_store(count: int = 2, restic: str = RESTIC_INSTALLED) -> MemoryStore:
    attributes = pairs({RESTIC_ATTRIBUTE: restic, PEER_PORT_ATTRIBUTE: "7000"})
    description = replace(node().description, address="10.0.0.1", attributes=attributes)
    nodes = (node(f"n{number}", description=description) for number in range(count))
    return MemoryStore(*nodes, BackupDestination(id="vault", stacks=("bank",)))


def database(*mounts: Mount, policy: BackupPolicy = DAILY, **settings: Any) -> ServiceSpec:
    return replace(spec("shop_db", mounts=mounts), backup=BackupSpec(policy=policy, **settings))


@pytest.mark.parametrize(
    ("service", "message"),
    [
        (database(), "no writable volume"),
        (database(BIND), "bind mounts are not backed up"),
        (database(DATA, BIND, volumes=("/files",)), "/files, which is not a volume"),
        (database(DATA, LOGS, dump="a", restore="b"), "select one"),
        (database(BIND, LOGS, dump="a", restore="b"), "if that is a bind mount, move the data"),
        (database(BIND, LOGS, dump="a", restore="b", volumes=("/files",)), "would not restore"),
        (database(DATA, policy=BackupPolicy(destination="typo")), "'typo' not found"),
        (database(DATA, policy=BackupPolicy(destination="vault")), "restricted"),
    ],
)
def test_every_write_rejects_unusable_settings(service: ServiceSpec, message: str) -> None:
    store = make_store()
    for write in (store.deploy, store.create):
        with pytest.raises(CallError, match=message):
            write(service)
    store.create(replace(service, backup=None))
    with pytest.raises(CallError, match=message):
        store.update(service)


@pytest.mark.parametrize(
    ("count", "restic", "message"),
    [(1, RESTIC_INSTALLED, "no other node"), (2, "missing", "restic is not installed")],
)
def test_schedule_requires_suitable_nodes(count: int, restic: str, message: str) -> None:
    store = make_store(count, restic)
    with pytest.raises(CallError, match=message):
        store.deploy(database(DATA))
    with pytest.raises(CallError, match=message):
        store.transact(lambda tx: set_policy(tx, DAILY, bytes(32)))


def test_schedule_requires_restic_on_a_manager() -> None:
    store = make_store()
    store.transact(lambda tx: tx.create(node("m1", role=NodeRole.MANAGER)))
    with pytest.raises(CallError, match="no manager can verify"):
        store.deploy(database(DATA))


def test_existing_settings_never_block_a_release() -> None:
    store = make_store()
    store.deploy(database(DATA))
    store.transact(lambda tx: tx.remove(Node, "n1"))
    (note,) = store.deploy(with_value(database(DATA), "task.run.image", "app:2")).backup_notes
    assert "backups will fail: no other node" in note


def test_warnings() -> None:
    bind, inconsistent, nodes = make_store().deploy(database(DATA, BIND)).backup_notes
    assert "/srv/files is not backed up" in bind
    assert "possibly inconsistent" in inconsistent
    assert nodes == NODES_WARNING
    assert make_store().deploy(database(DATA, stop=True)).backup_notes == (NODES_WARNING,)
    (note,) = make_store().deploy(database(DATA, policy=BackupPolicy(), stop=True)).backup_notes
    assert "no backups are scheduled" in note


def test_preview_may_name_a_destination_that_only_production_can_use() -> None:
    specs = {"spec": database(DATA, policy=replace(DAILY, destination="vault"))}
    (note,) = check_backups(Transaction(make_store().tables, 1), "bank-1", specs, is_preview=True)
    assert "previews are not backed up" in note


@pytest.mark.parametrize(
    "policy",
    [BackupPolicy(schedule="0-4 3 * * 1"), BackupPolicy(keep=Retention(last=60, daily=41))],
)
def test_only_deployers_are_limited(policy: BackupPolicy) -> None:
    tx = Transaction(make_store().tables, 1)
    check_backups(tx, "shop", {"spec": database(DATA, policy=policy)})
    identity = Identity(cluster_id=ClusterId("c"), role=Role.DEPLOYER, name="anna")
    tx.caller = Caller(identity=identity, serial="1", expires_at_ns=9)
    quarterly = BackupPolicy(schedule="*/15 * * * *")
    check_backups(tx, "shop", {"spec": database(DATA, policy=quarterly)})
    with pytest.raises(CallError, match="only admins"):
        check_backups(tx, "shop", {"spec": database(DATA, policy=policy)})


def test_policy_changes_keep_the_key_and_unspecified_fields() -> None:
    store, keep = make_store(), Retention(yearly=9)
    store.transact(lambda tx: set_policy(tx, BackupPolicy(keep=keep), bytes(32)))
    key = get_settings(store.tables).recovery_key
    view = store.transact(lambda tx: set_policy(tx, DAILY, b"x" * 32))
    assert view.policy == replace(DAILY, timezone="UTC", keep=keep, destination="nodes")
    store.deploy(database(DATA))
    with pytest.raises(CallError, match="shop_db has a backup schedule that inherits"):
        store.transact(remove_policy)
    store.deploy(database(DATA, policy=replace(DAILY, keep=keep)))
    store.transact(remove_policy)
    settings = get_settings(store.tables)
    assert (settings.policy, settings.recovery_key) == (None, key)


def test_the_key_counts_as_saved_only_once_it_is_confirmed() -> None:
    store = make_store()
    with pytest.raises(CallError, match="no recovery key yet"):
        store.transact(confirm_key)
    view = store.transact(lambda tx: set_policy(tx, DAILY, bytes(32)))
    assert (view.has_key, view.is_key_saved) == (True, False)
    assert store.transact(confirm_key) == replace(view, is_key_saved=True)
    assert store.transact(remove_policy).is_key_saved


def test_dump_must_stand_for_one_mount() -> None:
    subpath = replace(DATA, target="/pg", subpath="pg")
    for other in (subpath, BIND):
        with pytest.raises(CallError, match="select one"):
            make_store().deploy(database(DATA, other, dump="a", restore="b"))
        make_store().deploy(database(DATA, other, dump="a", restore="b", volumes=("/data",)))
    services = database(DATA, dump="a", restore="b"), spec("shop_web", mounts=(DATA,))
    assert "shop_web writes to the same directory" in make_store().deploy(*services).backup_notes[0]
