"""Restoring a backup as a new cluster."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from skep.domain.base import ClusterId, NodeId, ServiceId, TaskId, VolumeId, replace
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.rows.authority import Certificate
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.domains import IngressDomain
from skep.domain.rows.nodes import Node
from skep.domain.rows.notifications import NotificationChannel
from skep.domain.rows.objects import (
    LAST_TASK_USER,
    TASK_UIDS,
    Cluster,
    Service,
    Task,
    TaskUser,
    Volume,
)
from skep.domain.rows.users import User
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.errors import Rejected
from skep.manager.database.raft.core.model import RECOVERY_BUMP
from skep.manager.database.raft.offline import bootstrap
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.restore import build_restored_database
from skep.manager.database.store.core.snapshot import snapshot_chunks
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.orchestration.pause import is_cluster_paused
from skep.runtime.disk import RealDisk
from tests.unit.manager.build import node

SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("serve",))))


def backup_database() -> Database:
    database = Database()
    database.version, database.wall_ns = 40, 7
    for row in (
        Cluster(id=ClusterId("old"), block=32, task_history_limit=2),
        node(id=NodeId("n1"), name="w1"),
        Service(id=ServiceId("s1"), name="web", spec=SPEC),
        Task(id=TaskId("t1"), service_id=ServiceId("s1"), service_name="web", revision=1, slot=1),
        Volume(id=VolumeId("v1"), name="data"),
        # The new cluster also has an admin, with a different key.
        Certificate(id="admin/admin", key="old", expires_at_ns=9, authority_serial=1),
    ):
        database.tables.put(row)
    return database


def test_objects_tied_to_old_machines_are_dropped() -> None:
    new = build_restored_database(backup_database(), ClusterId("new"), 64, 9)
    assert (new.version, new.wall_ns) == (40 + RECOVERY_BUMP, 7)
    assert [*new.tables.all(Cluster)] == [
        Cluster(
            id=ClusterId("new"),
            block=64,
            task_history_limit=2,
            feature_level=FEATURE_LEVEL,
            # No admin of the old cluster has asked for them.
            public_listeners=False,
        )
    ]
    assert [(user.id, user.created_at_ns) for user in new.tables.all(User)] == [("admin", 9)]
    assert [service.name for service in new.tables.all(Service)] == ["web"]
    assert [*new.tables.all(Node), *new.tables.all(Task), *new.tables.all(Certificate)] == []
    assert [*new.tables.all(Volume)] == [Volume(id=VolumeId("v1"), name="data")]


def test_domains_are_restored_with_their_credentials() -> None:
    old = backup_database()
    old.tables.put(row := IngressDomain(id="a.org", provider="desec", credentials=(("A_B", "c"),)))
    new = build_restored_database(old, ClusterId("new"), 64, 9)
    assert [*new.tables.all(IngressDomain)] == [row]


def test_cluster_with_only_a_notification_channel_is_paused() -> None:
    old = backup_database()
    old.tables.put(NotificationChannel(id="ops", kind="webhook"))
    assert is_cluster_paused(build_restored_database(old, ClusterId("new"), 64, 9).tables)


def test_cluster_with_only_a_scheduled_job_is_paused() -> None:
    old = backup_database()
    spec = replace(SPEC, name="invoices", schedule=Schedule(cron="0 3 * * *"))
    old.tables.put(Service(id=ServiceId("s2"), name=spec.name, spec=spec))
    assert is_cluster_paused(build_restored_database(old, ClusterId("new"), 64, 9).tables)


def test_restore_time_is_recorded_for_the_backup_catalog() -> None:
    old = backup_database()
    old.tables.put(BackupSettings(id=SETTINGS_ID))
    assert (
        get_settings(build_restored_database(old, ClusterId("new"), 64, 9).tables).restored_at_ns
        == 9
    )


def test_new_stacks_do_not_reuse_uids_allocated_after_the_backup() -> None:
    """Files owned by those user IDs may still be on the machines."""
    bank = TaskUser(id="stack/bank", uid=TASK_UIDS[0])
    for last in (None, TaskUser(id=LAST_TASK_USER, uid=TASK_UIDS[1])):
        database = backup_database()
        for row in filter(None, (bank, last)):
            database.tables.put(row)
        new = build_restored_database(database, ClusterId("new"), 64, 9).tables
        last_user = new.get(TaskUser, LAST_TASK_USER)
        assert last_user is not None
        assert last_user.uid > TASK_UIDS[100_000]
        assert new.get(TaskUser, bank.id) == bank


def test_only_a_new_manager_can_be_bootstrapped(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    try:
        asyncio.run(bootstrap(disk, random.Random(), 40, snapshot_chunks(backup_database())))
        with pytest.raises(Rejected, match=f"{tmp_path} already contains a database"):
            asyncio.run(bootstrap(disk, random.Random(), 41, snapshot_chunks(backup_database())))
    finally:
        disk.close()
