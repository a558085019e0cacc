"""The backup scheduler and its API, with a real store and in-memory repositories."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from skep.domain.base import SECOND_NS, NodeId, StackId, replace
from skep.domain.messages.catalog import ListBackupsRequest
from skep.domain.messages.control import RemoveRequest
from skep.domain.rows.backups import BackupGarbage, BackupSeries, RepositoryLocation
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase, WaitReason
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.backups import BackupSpec, Retention
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError
from skep.manager.operations.backups import api
from skep.manager.operations.backups.core import catalog, queue, runs
from skep.manager.operations.backups.core.retention import select_retained
from skep.manager.operations.core import claims
from skep.manager.operations.moves import driver as moves
from skep.manager.workloads.authorization.core.ownership import stack_deployer
from skep.manager.workloads.authorization.core.permissions import check_service
from tests.support.fake_backups import FakeSnapshot
from tests.support.ledger import build_ledger, lost_with
from tests.support.principals import DEPLOYER_PRINCIPAL
from tests.unit.manager.operations.backups.leader import (
    HOUR_S,
    MANUAL,
    MOUNT,
    SPEC,
    Leader,
    database,
    volume,
    with_leader,
)

HOURLY = replace(MANUAL, schedule="0 * * * *")


@with_leader
async def test_cluster_policy_saves_volumes_and_then_the_cluster(leader: Leader) -> None:
    await leader.pass_full_hour()
    await leader.put(*database(None))
    await leader.configure(policy=HOURLY)
    await leader.pass_full_hour()
    cluster = ["prepare", "save cluster", "read"]
    data = ["prepare", "before db", "save", "after db", "read"]
    assert leader.backend.steps == [*cluster, *data, *cluster]
    assert leader.backups[0].is_possibly_inconsistent
    assert leader.backend.principals == [DEPLOYER_PRINCIPAL]


@pytest.mark.slow
@with_leader
async def test_failed_backups_displace_nothing_and_are_deleted(leader: Leader) -> None:
    await leader.back_up(3)
    good = leader.backups
    assert len(good) == 2
    for step in ("prepare", "before db", "save", "read"):
        leader.backend.failing = {step}
        await leader.back_up()
        assert leader.backups == good
        assert set(leader.snapshots) == {row.snapshot_id for row in good}
        assert leader.health.is_failed
        assert "task output" not in leader.health.reason
        assert leader.backend.steps.count("before db") == leader.backend.steps.count("after db")
    leader.backend.failing, leader.backend.size_bytes = set(), 0
    await leader.back_up()
    assert leader.backups == good


@with_leader
async def test_failed_after_command_is_reported_but_keeps_the_backup(leader: Leader) -> None:
    leader.backend.failing = {"after db"}
    await leader.back_up()
    assert leader.backups
    assert "'after' command failed" in leader.health.reason


@pytest.mark.slow
@with_leader
async def test_scheduled_backup_is_retried_becomes_overdue_and_recovers(leader: Leader) -> None:
    leader.backend.failing = {"save"}
    await leader.put(*database(BackupSpec(policy=HOURLY)))
    await leader.pass_full_hour()
    await asyncio.sleep(3000)
    assert len(leader.backend.jobs) == 1 + len(runs.RETRY_DELAYS_S)
    assert leader.health.reason == "save failed"
    await leader.pass_full_hour()
    assert leader.health.is_overdue
    leader.backend.failing = set()
    await asyncio.sleep(60)
    assert not leader.health.reason


@with_leader
async def test_pause_stops_schedules_and_deletion(leader: Leader) -> None:
    await leader.back_up()
    await leader.configure(is_paused=True, policy=HOURLY)
    leader.backend.steps.clear()
    await asyncio.sleep(3 * HOUR_S)
    assert (leader.backend.steps, leader.health.reason) == ([], "")
    request = RemoveRequest(request_id="", ref=leader.backups[0].id)
    with pytest.raises(CallError, match="skep cluster resume"):
        await leader.store.update(lambda tx: api.remove_backup(tx, request))
    await leader.configure(is_paused=False)
    await asyncio.sleep(20)
    assert len(leader.backups) == 2


@pytest.mark.slow
@with_leader
async def test_series_follow_moves_and_renames_of_separate_copies(leader: Leader) -> None:
    await leader.put(volume(("db", 1, "n1"), ("db", 2, "n2")))
    await leader.back_up()
    series_ids = {row.slot: row.id for row in leader.view.all(BackupSeries)}
    await leader.put(volume(("db", 1, "n3"), ("db", 2, "n1")))
    await leader.back_up()
    renamed = volume(("new", 2, "n1"), ("new", 1, "n3"))
    await leader.put(*database(name="new"), renamed, remove=database())
    await leader.back_up(2)
    assert {row.slot: row.id for row in leader.view.all(BackupSeries)} == series_ids
    assert len(leader.backups) == 4


@pytest.mark.slow
@with_leader
async def test_backup_of_a_lost_or_removed_volume_is_pinned(leader: Leader) -> None:
    await leader.back_up()
    await leader.put(volume(ledger=build_ledger(lost_with("n1", "db", 1))))
    await leader.back_up()
    assert "skep volume recover db" in leader.health.reason
    await leader.put(volume(("db", 1, "n2")))
    await leader.back_up()
    precious = [row.id for row in leader.backups]
    await leader.put(remove=(*database(), volume()))
    await leader.put(*database(), volume(("db", 1, "n1"), id="recreated"))
    await leader.back_up(3)
    assert [row.id for row in leader.backups[:-2]] == precious


@with_leader
async def test_another_stack_cannot_affect_backups(leader: Leader) -> None:
    await leader.back_up(2)
    spec = BackupSpec(dump="echo", policy=replace(MANUAL, keep=Retention(last=1)))
    await leader.put(*database(spec, "a", "other"), volume(("a", 1, "n1"), ("db", 1, "n1")))
    await leader.back_up()
    good = leader.backups
    assert (len(good), leader.backend.jobs[-1].command) == (2, "")
    assert "before a" not in leader.backend.steps
    assert "db in another stack controls its backups" in leader.list_gaps()
    await leader.put(*database(replace(SPEC, stop=True)))
    await leader.back_up()
    assert "would stop a.1 in another stack" in leader.health.reason
    await leader.put(remove=database())
    await leader.back_up(2)
    assert leader.backups[:-1] == good


@with_leader
async def test_damage_is_reported_and_starts_a_new_repository(leader: Leader) -> None:
    await leader.back_up()
    (snapshot,) = leader.snapshots.values()
    snapshot.is_intact = False
    await leader.back_up(check=True)
    assert [row.is_corrupt for row in leader.backups] == [True, False]
    assert leader.health.is_corrupt
    await leader.back_up()
    assert leader.backups[0].repository != leader.backups[1].repository
    assert not leader.health.reason
    leader.snapshots.clear()
    await leader.back_up()
    assert [row.is_corrupt for row in leader.backups] == [False, True, False]


@with_leader
async def test_backup_that_expired_before_a_recovery_is_not_damage(leader: Leader) -> None:
    await leader.back_up(2)
    location = leader.backups[0].repository
    await leader.configure(restored_at_ns=leader.backups[-1].created_at_ns + 1)
    for is_damage in (False, True):
        del leader.snapshots[leader.backups[0].snapshot_id]
        await leader.back_up()
        assert leader.health.is_failed is is_damage
        assert (leader.backups[-1].repository != location) is is_damage


@pytest.mark.slow
@with_leader
async def test_retention_spares_what_a_disaster_recovery_needs(leader: Leader) -> None:
    await leader.configure(policy=MANUAL)
    await leader.back_up()
    first = leader.backups[0]
    leader.snapshots["unknown"] = FakeSnapshot("oldcluster-run")
    leader.backend.failing = {"save cluster"}
    await leader.back_up(3)
    assert first in leader.backups
    leader.backend.failing = set()
    await leader.back_up()
    assert set(leader.snapshots) == {"unknown", *(row.snapshot_id for row in leader.backups[-2:])}


@pytest.mark.slow
@with_leader
async def test_retention_spares_backups_that_a_revert_has_forgotten(leader: Leader) -> None:
    await leader.back_up(2)
    forgotten = leader.backups[-1]
    await leader.put(remove=(forgotten,))
    await leader.configure(restored_at_ns=forgotten.created_at_ns + 1)
    await leader.back_up(4)
    listed = {row.snapshot_id for row in leader.backups}
    assert set(leader.snapshots) - listed == {forgotten.snapshot_id}


@with_leader
async def test_shorter_retention_frees_space_although_backups_fail(leader: Leader) -> None:
    await leader.back_up(2)
    latest = leader.backups[-1]
    leader.backend.failing = {"prepare"}
    await leader.put(*database(BackupSpec(policy=replace(MANUAL, keep=Retention()))))
    [series] = leader.view.all(BackupSeries)
    await leader.put(replace(series, approved_keep=Retention()))
    assert len(leader.backups) == 2
    await leader.back_up()
    assert list(leader.snapshots) == [latest.snapshot_id]


@pytest.mark.slow
@with_leader
async def test_one_owner_cannot_occupy_all_slots(leader: Leader) -> None:
    leader.backend.save_s = HOUR_S
    for name, owner in (("a", ""), ("b", ""), ("c", "anna"), ("d", "anna")):
        row, *others = database(name=name, mount=replace(MOUNT, source=name))
        await leader.put(replace(row, owner=owner), *others, volume((name, 1, "n1"), name=name))
    await leader.back_up()
    volumes = {job.volume for job in leader.backend.jobs}
    assert len(volumes) == queue.RUNS_LIMIT
    assert volumes & {"c", "d"}
    await asyncio.sleep(2 * HOUR_S)
    assert len(leader.backups) == 5


@with_leader
async def test_uncovered_data_is_reported(leader: Leader) -> None:
    assert leader.list_gaps() == ["no backup schedule is set"]
    bind = Mount(kind=MountKind.BIND, source="/srv/files", target="/files")
    await leader.put(*database(BackupSpec(is_disabled=True)), *database(name="web", mount=bind))
    await leader.put(volume(name="unused"))
    await leader.configure(policy=HOURLY)
    await leader.pass_full_hour()
    assert not leader.backups
    assert leader.list_gaps() == [
        "db sets 'x-backup: false'",
        "no task uses it",
        "it is a bind mount; use a named volume",
    ]


@with_leader
async def test_retention_periods_follow_the_time_zone(leader: Leader) -> None:
    await leader.back_up()
    backups = [
        replace(leader.backups[0], id=str(hour), taken_at_ns=hour * HOUR_S * SECOND_NS)
        for hour in (1, 22, 23, 30, 500, 501)
    ]
    assert select_retained(backups, Retention(daily=3), "UTC") == {"501", "30", "23"}
    assert select_retained(backups, Retention(daily=3), "Europe/Berlin") == {"501", "30", "22"}
    assert select_retained(backups, Retention(last=2, weekly=9), "UTC") == {"501", "500", "30"}


@with_leader
async def test_deployer_cannot_add_a_dump_to_a_privileged_service(leader: Leader) -> None:
    before, _, _ = database(mount=Mount(kind=MountKind.BIND, source="/", target="/srv/host"))
    after = replace(before, spec=replace(before.spec, backup=BackupSpec(dump="id")))
    check_service(leader.view, stack_deployer("shop"), before, before)
    with pytest.raises(CallError, match="only admins"):
        check_service(leader.view, stack_deployer("shop"), before, after)


@with_leader
async def test_previews_are_not_backed_up(leader: Leader) -> None:
    stack = Stack(id=StackId("shop"), name="shop", spec=StackSpec(name="shop"), expires_at_ns=1)
    await leader.put(stack, *database(BackupSpec(policy=HOURLY)))
    await leader.pass_full_hour()
    assert (leader.backend.steps, leader.list_gaps()) == ([], [])


@pytest.mark.slow
@with_leader
async def test_nothing_is_deleted_during_a_restore(leader: Leader) -> None:
    await leader.back_up()
    first = leader.backups[0]
    with mock.patch.object(catalog, "list_in_use", return_value={first.id}):
        await leader.back_up(3)
        assert first in leader.backups
        assert "forget" not in leader.backend.steps
    await leader.back_up()
    assert len(leader.snapshots) == 2


@with_leader
async def test_only_deployers_of_the_stack_see_command_output(leader: Leader) -> None:
    leader.backend.failing = {"after db"}
    await leader.back_up()
    (operation,) = leader.view.all(Operation)
    assert "'after' command failed" in operation.error
    assert "task output" not in repr(operation)
    for role, stack, expected in (
        (UserRole.DEPLOYER, "shop", ["task output"]),
        (UserRole.VIEWER, "shop", [""]),
        (UserRole.DEPLOYER, "other", []),
    ):
        user = User(id="anna", role=role, stacks=(stack,))
        context = mock.Mock(env=leader.env, store=leader.store, user=user)
        response = await api.list_backups(context, ListBackupsRequest())
        assert [row.error_detail for row in response.series] == expected
        assert len(response.backups) == len(response.uncovered) == len(expected)


@with_leader
async def test_canceled_backup_runs_after_and_is_not_retried(leader: Leader) -> None:
    leader.backend.save_s = HOUR_S
    await leader.put(*database(BackupSpec(policy=HOURLY)))
    await leader.pass_full_hour()
    (operation,) = claims.list_active(leader.view)
    assert leader.health.is_running
    await leader.cancel(operation)
    await asyncio.sleep(3000)
    assert leader.get(operation).phase is OperationPhase.CANCELED
    assert leader.backend.steps == ["prepare", "before db", "save", "after db", "forget"]
    assert not any(leader.backend.repositories.values())
    assert [row.lock for row in leader.view.all(Volume)] == [None]
    leader.backend.save_s = 1
    await leader.pass_full_hour()
    assert len(leader.backups) == 1


@with_leader
async def test_forced_cancellation_reports_the_skipped_command(leader: Leader) -> None:
    leader.backend.save_s = HOUR_S
    operation = await leader.request()
    await asyncio.sleep(20)
    await leader.cancel(operation, force=True)
    assert "the 'after' command of db has not run" in leader.get(operation).warning


@with_leader
async def test_backup_that_waits_for_a_node_holds_nothing(leader: Leader) -> None:
    await leader.put(volume(("db", 1, "n1"), ("db", 2, "n2")))
    leader.disconnected = {"n1"}
    await leader.back_up()
    (waiting,) = claims.list_active(leader.view)
    assert waiting.waiting_for is not None
    assert (waiting.waiting_for.reason, waiting.claims) == (WaitReason.NODE, ())
    assert len(leader.backups) == 1
    await asyncio.sleep(120)
    assert leader.get(waiting).error == "node n1 is not connected"


@with_leader
async def test_requests_share_a_backup_only_until_it_starts(leader: Leader) -> None:
    running = await leader.request()
    await asyncio.sleep(1)
    queued = await leader.request()
    assert (await leader.request()).id == queued.id != running.id
    await asyncio.sleep(20)
    assert len(leader.backups) == 2


@with_leader
async def test_backups_and_cleanups_wait_for_a_node_that_is_taken(leader: Leader) -> None:
    await leader.back_up()
    (series,) = leader.view.all(BackupSeries)
    on_node = RepositoryLocation(destination="nodes", path="old", node_id=NodeId("n1"))
    leader.backend.repositories["old"]["expired"] = FakeSnapshot("this-run")
    held = replace(claims.on_node("n1", exclusive=True), is_granted=True)
    other = Operation(id="other", kind=OperationKind.MOVE, claims=(held,))
    with mock.patch.object(moves, "MOVE", mock.Mock(recheck_s=60, find_job=lambda step: None)):
        await leader.put(other, replace(series, garbage=(BackupGarbage(repository=on_node),)))
        await asyncio.sleep(20)
        leader.disconnected = {"n1"}
        operation = await leader.request()
        await asyncio.sleep(600)
        wait = leader.get(operation).waiting_for
        assert wait is not None
        assert wait.operation_id == other.id
        assert leader.backend.repositories["old"]
        leader.disconnected = set()
        await leader.put(remove=(other,))
    await asyncio.sleep(20)
    assert leader.get(operation).phase is OperationPhase.COMPLETED
    assert not leader.backend.repositories["old"]


@with_leader
async def test_backup_does_not_start_during_a_cleanup(leader: Leader) -> None:
    await leader.back_up(2)
    forgetting = asyncio.Event()

    async def forget(*_: object) -> None:
        forgetting.set()
        await asyncio.sleep(100)

    with mock.patch.object(leader.backend, "forget", forget):
        await leader.request()
        await forgetting.wait()
        operation = await leader.request()
        await asyncio.sleep(90)
        assert leader.get(operation).phase is OperationPhase.QUEUED
        await asyncio.sleep(20)
        assert leader.get(operation).phase is OperationPhase.COMPLETED
