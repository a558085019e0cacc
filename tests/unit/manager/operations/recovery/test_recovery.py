"""The database of a restored cluster, and the steps of its recovery."""

from __future__ import annotations

import itertools

import pytest

from skep.domain.base import ClusterId, NodeId, VolumeId, replace
from skep.domain.messages.backups import Repository
from skep.domain.rows.backups import (
    SETTINGS_ID,
    Backup,
    BackupCredentials,
    BackupDestination,
    BackupEndpoint,
    BackupKind,
    BackupSeries,
    BackupSettings,
    RepositoryLocation,
)
from skep.domain.rows.holds import VolumeLock
from skep.domain.rows.images import Image, ImageCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Service, Volume, VolumeLocation
from skep.domain.rows.recovery import ContinueRecoveryRequest, ResumeClusterRequest
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.jobs import JobStatus, Run, RunState
from skep.domain.spec.service import ServiceMode
from skep.errors import CallError
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.recovery.core import progress
from skep.manager.operations.recovery.core.api import (
    continue_recovery,
    describe_recovery,
    resume_cluster,
)
from skep.manager.operations.recovery.core.database import (
    ClusterBackup,
    build_database,
    resolve_destination,
)
from skep.manager.workloads.resources.core.find import find
from tests.unit.manager.build import node, service, service_spec

S3 = BackupDestination(id="s3", endpoint=BackupEndpoint(url="s3:https://old/bucket"))
SETTINGS = BackupSettings(id=SETTINGS_ID, recovery_key="key")
LOCATION = RepositoryLocation(destination="s3", path="volumes/none/data")
PLACE = VolumeLocation(service_name="web", slot=1, node_id=NodeId("n1"))
VOLUME = Volume(id=VolumeId("v1"), name="data", locations=(PLACE,))
SERIES = BackupSeries(id="e1", volume="data", volume_id="v1", service="web", slot=1)
BACKUP = Backup(
    id="b1",
    series_id="e1",
    kind=BackupKind.FILES,
    repository=LOCATION,
    snapshot_id="",
    taken_at_ns=1,
)
RETRY, RESUME = ContinueRecoveryRequest(request_id="r"), ResumeClusterRequest(request_id="r")
IDS = map(str, itertools.count())


def save(*rows: Object) -> Database:
    database = Database()
    for row in rows:
        database.tables.put(row)
    return database


def restore(*rows: Object, destination: BackupDestination | None = S3) -> Transaction:
    backup = ClusterBackup(save(*rows), destination, "cluster", 2)
    return Transaction(build_database(backup, ClusterId("new"), 0, 9).tables, 9)


def advance(tx: Transaction, *joining: str) -> None:
    for name in joining:
        tx.create(node(name))
    for _ in range(4):
        progress.advance(tx, IDS.__next__)


def test_volumes_wait_for_nodes_and_are_restored_once() -> None:
    tx = restore(SETTINGS, node(), service(), VOLUME, SERIES, BACKUP)
    advance(tx, "n1")
    assert not progress.list_active_restores(tx)
    assert "1 of 2 are ready" in describe_recovery(tx).pending[0]
    advance(tx, "n2")
    continue_recovery(tx, RETRY)
    advance(tx)
    assert [row.parts[0].backup_id for row in tx.all(Restore)] == ["b1"]
    with pytest.raises(CallError, match="still being restored"):
        resume_cluster(tx, RESUME)


def test_a_backup_on_the_old_nodes_is_reported_as_missing() -> None:
    location = replace(LOCATION, destination="nodes", node_id=NodeId("n2"))
    tx = restore(node(), service(), VOLUME, SERIES, replace(BACKUP, repository=location))
    advance(tx, "n1", "n2")
    status = describe_recovery(tx)
    assert not status.pending
    assert "volume data of n1 was not restored" in status.problems[0]


def test_a_failed_image_is_reported_and_retried() -> None:
    copy = ImageCopy(node_id=NodeId("old"), is_complete=True)
    tx = restore(Image(id="web@1", name="web", digest="1", copies=(copy,)), service())
    advance(tx, "n1", "n2")
    assert not find(tx, Service, "web").holds[0].is_released
    progress.record_image_error(tx, "web@1", "no space")
    advance(tx)
    assert "no space" in describe_recovery(tx).problems[0]
    continue_recovery(tx, RETRY)
    advance(tx)
    assert describe_recovery(tx).pending == ("restoring image web@1",)
    progress.record_image(tx, "web@1", NodeId("n1"))
    advance(tx)
    assert describe_recovery(tx).pending == describe_recovery(tx).problems == ()


def test_names_grant_labels_only_until_the_cluster_is_resumed() -> None:
    labels = (("disk", "ssd"), ("filter", "a=b"))
    tx = restore(SETTINGS, node("n1", labels=labels), node("n3", labels=labels))
    advance(tx, "n1", "n2")
    assert not resume_cluster(tx, RESUME).is_paused
    advance(tx, "n3")
    assert {row.name: row.labels for row in tx.all(Node)} == {"n1": labels, "n2": (), "n3": ()}


def test_operations_in_progress_do_not_continue() -> None:
    job = JobStatus(runs=(Run(number=1, revision=1, desired=1, started_at_ns=1),))
    tx = restore(
        service(spec=service_spec(mode=ServiceMode.REPLICATED_JOB), job=job),
        replace(VOLUME, lock=VolumeLock(operation_id="r1", activity="restored")),
        Volume(id=VolumeId("v2"), name="copy"),
        Restore(id="r2", target=RestoreTarget.NEW, parts=(RestorePart(volume="copy"),)),
        Restore(id="r1", target=RestoreTarget.EXISTING, parts=(RestorePart(volume="data"),)),
    )
    run = find(tx, Service, "web").latest_run
    assert run is not None
    assert run.state is RunState.FAILED
    assert find(tx, Volume, "data").lock is None
    assert tx.named(Volume, "copy") is None
    assert not progress.list_active_restores(tx)


def test_a_file_restores_users_and_pauses_only_if_backups_were_configured() -> None:
    anna = User(id="anna", role=UserRole.DEPLOYER, stacks=("shop",))
    tx = restore(replace(anna, serials=("1",), expires_at_ns=5), destination=None)
    assert tx.get(User, "anna") == anna
    assert not describe_recovery(tx).is_paused
    assert describe_recovery(restore(SETTINGS, destination=None)).is_paused


@pytest.mark.parametrize(("saved", "expected"), [("manager", "rotated"), ("worker", "worker")])
def test_workers_get_new_manager_credentials_only_if_shared(saved: str, expected: str) -> None:
    destination = replace(
        S3,
        manager_credentials=BackupCredentials(user="manager"),
        worker_credentials=BackupCredentials(user=saved),
    )
    old = save(destination, BackupSeries(id="cluster", repository=LOCATION)).tables
    repository = Repository(path="", password="", credentials=BackupCredentials(user="rotated"))
    assert resolve_destination(old, repository, None).worker_credentials.user == expected
