"""The database of a restored cluster, and the steps of its recovery."""

from __future__ import annotations

import pytest

from skep.domain.base import ClusterId, NodeId, VolumeId, replace
from skep.domain.messages.backups import Repository
from skep.domain.principal import ADMIN_ONLY, CLUSTER_PRINCIPAL
from skep.domain.rows.backups import (
    SETTINGS_ID,
    Backup,
    BackupCredentials,
    BackupDestination,
    BackupSeries,
    BackupSettings,
)
from skep.domain.rows.holds import VolumeLock
from skep.domain.rows.images import Image, ImageCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Revision, Service, Volume, revision_id
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase, WaitReason
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.jobs import JobStatus, Run, RunState
from skep.domain.spec.service import ServiceMode
from skep.errors import CallError
from skep.explain.volume_recovery import Case, advise_pending
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations import transitions
from skep.manager.operations.core.claims import list_active
from skep.manager.operations.core.step import list_states
from skep.manager.operations.recovery.core import progress
from skep.manager.operations.recovery.core.database import (
    OPERATION_ID,
    ClusterBackup,
    build_database,
    resolve_destination,
)
from skep.manager.operations.recovery.core.progress import continue_recovery, resume_cluster
from skep.manager.orchestration.pause import is_cluster_paused
from skep.manager.workloads.resources.core.find import find
from tests.support.restores import NODE_ATTRIBUTES
from tests.unit.manager.build import node, service, service_spec
from tests.unit.manager.operations.recovery.lost_cluster import (
    BACKUP,
    IDS,
    LOCATION,
    RESUME,
    RETRY,
    S3,
    SERIES,
    VOLUME,
    WEB,
    advance,
    describe,
    get_step,
    save,
)

SETTINGS = BackupSettings(id=SETTINGS_ID, recovery_key="key")


def restore(*rows: Object, destination: BackupDestination | None = S3) -> Transaction:
    backup = ClusterBackup(save(*rows), destination, "cluster", 2)
    return Transaction(build_database(backup, ClusterId("new"), 0, 9).tables, 9)


@pytest.mark.parametrize("destination", [S3, None])
def test_key_counts_as_saved_only_if_it_was_used(destination: BackupDestination | None) -> None:
    [settings] = restore(SETTINGS, destination=destination).all(BackupSettings)
    assert settings.is_key_saved is (destination is not None)


def test_volumes_wait_for_nodes_and_are_restored_once() -> None:
    tx = restore(SETTINGS, node(), WEB, VOLUME, SERIES, BACKUP)
    advance(tx, "n1")
    assert not list(list_states(tx, Restore))
    assert "1 of 2 are ready" in describe(tx)
    advance(tx, "n2")
    continue_recovery(tx, RETRY, IDS.__next__)
    advance(tx)
    ((child, state),) = list_states(tx, Restore)
    assert (child.parent_id, state.parts[0].backup_id) == (OPERATION_ID, "b1")
    assert f"to skip it, run 'skep operation cancel {child.id}'" in describe(tx)
    with pytest.raises(CallError, match="still being restored"):
        resume_cluster(tx, RESUME, IDS.__next__)


def test_lost_volumes_count_as_pending_from_the_start_of_a_recovery() -> None:
    tx = restore(SETTINGS, node(), WEB, VOLUME, SERIES, BACKUP)
    volume = find(tx, Volume, "data")
    case = Case(volume, volume.ledger.losses[0], "n1")
    assert "follow it with 'skep cluster restore'" in advise_pending(list_active(tx), case)
    advance(tx, "n1", "n2")
    ((child, _),) = list_states(tx, Restore)
    assert f"'skep operation wait {child.id}'" in advise_pending(list_active(tx), case)
    assert not advise_pending(list_active(tx), case._replace(volume=replace(volume, name="other")))
    assert not advise_pending(
        list_active(tx), case._replace(copy=replace(case.copy, node_name="n2"))
    )


def test_a_backup_keeps_its_restriction_and_passes_it_to_the_recovered_volume() -> None:
    tx = restore(SETTINGS, node(), WEB, VOLUME, SERIES, replace(BACKUP, restriction=ADMIN_ONLY))
    assert find(tx, Backup, BACKUP.id).restriction == ADMIN_ONLY
    tx.create(
        Revision(
            id=revision_id(WEB.id, 1),
            service_id=WEB.id,
            number=1,
            task_revision=1,
            spec=WEB.spec,
            principal=CLUSTER_PRINCIPAL,
        )
    )
    for name in ("n1", "n2"):
        row = node(name)
        tx.create(replace(row, description=replace(row.description, attributes=NODE_ATTRIBUTES)))
    advance(tx)
    assert find(tx, Volume, "data").restriction == ADMIN_ONLY


def test_a_backup_on_the_old_nodes_is_reported_as_missing() -> None:
    location = replace(LOCATION, destination="nodes", node_id=NodeId("n2"))
    tx = restore(node(), WEB, VOLUME, SERIES, replace(BACKUP, repository=location))
    advance(tx, "n1", "n2")
    assert "volume data of n1 was not restored" in get_step(tx).state.problems[0]
    operation = get_step(tx).operation
    assert operation.waiting_for is not None
    assert (operation.waiting_for.reason, operation.claims) == (WaitReason.USER, ())
    assert find(tx, Volume, "data").lock is None


def test_it_can_be_canceled_only_once_it_holds_no_service() -> None:
    tx = restore(SETTINGS, node(), WEB, VOLUME, SERIES, BACKUP)
    with pytest.raises(CallError, match="web could then start without"):
        transitions.cancel(get_step(Transaction(tx, 9)), "admin olga", force=True)
    advance(tx, "n1", "n2")
    transitions.cancel(get_step(tx), "admin olga", force=False)
    assert [row.phase for row in tx.all(Operation)] == [OperationPhase.CANCELED] * 2
    assert find(tx, Volume, "data").ledger.losses
    retry = continue_recovery(tx, RETRY, IDS.__next__)
    advance(tx)
    assert [row.parent_id for row, _ in list_states(tx, Restore)] == [retry.id]


def test_a_failed_image_is_reported_and_retried() -> None:
    copy = ImageCopy(node_id=NodeId("old"), is_complete=True)
    tx = restore(Image(id="web@1", name="web", digest="1", copies=(copy,)), service())
    advance(tx, "n1", "n2")
    assert not find(tx, Service, "web").holds[0].is_released
    progress.fail(get_step(tx), "no space")
    advance(tx)
    assert "no space" in get_step(tx).state.problems[0]
    continue_recovery(tx, RETRY, IDS.__next__)
    advance(tx)
    assert transitions.find_job(get_step(tx)) == "web@1"
    progress.record_image(get_step(tx), "web@1", NodeId("n1"))
    advance(tx)
    assert get_step(tx).phase is OperationPhase.COMPLETED


def test_names_grant_labels_only_until_the_cluster_is_resumed() -> None:
    labels = (("disk", "ssd"), ("filter", "a=b"))
    tx = restore(SETTINGS, node("n1", labels=labels), node("n3", labels=labels))
    advance(tx, "n1", "n2")
    resume_cluster(tx, RESUME, IDS.__next__)
    assert not is_cluster_paused(tx)
    advance(tx, "n3")
    assert {row.name: row.labels for row in tx.all(Node)} == {"n1": labels, "n2": (), "n3": ()}


def build_restore(id_: str, target: RestoreTarget, part: RestorePart) -> Operation:
    state = Restore(target=target, parts=(part,))
    return Operation(id=id_, kind=OperationKind.RESTORE, restore=state)


def test_operations_in_progress_do_not_continue() -> None:
    job = JobStatus(runs=(Run(number=1, revision=1, desired=1, started_at_ns=1),))
    tx = restore(
        service(spec=service_spec(mode=ServiceMode.REPLICATED_JOB), job=job),
        replace(VOLUME, lock=VolumeLock(operation_id="r1", activity="restored")),
        Volume(id=VolumeId("v2"), name="copy"),
        build_restore(
            "r2", RestoreTarget.NEW, RestorePart(volume="copy", volume_id=VolumeId("v2"))
        ),
        build_restore(
            "r1", RestoreTarget.EXISTING, RestorePart(volume="data", volume_id=VOLUME.id)
        ),
    )
    run = find(tx, Service, "web").latest_run
    assert run is not None
    assert run.state is RunState.FAILED
    assert find(tx, Volume, "data").lock is None
    assert tx.named(Volume, "copy") is None
    assert not list(list_states(tx, Restore))


def test_a_file_restores_users_and_pauses_only_if_backups_were_configured() -> None:
    anna = User(id="anna", role=UserRole.DEPLOYER, stacks=("shop",))
    tx = restore(replace(anna, serials=("1",), expires_at_ns=5), destination=None)
    assert tx.get(User, "anna") == anna
    assert not is_cluster_paused(tx)
    assert is_cluster_paused(restore(SETTINGS, destination=None))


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
