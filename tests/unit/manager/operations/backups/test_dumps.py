"""A dump stands for exactly one mount, and all other files are saved as files."""

from __future__ import annotations

import asyncio

import pytest

from skep.domain.base import replace
from skep.domain.messages.backups import BackupAction
from skep.domain.rows.backups import BackupKind, BackupSeries
from skep.domain.rows.holds import ServiceHold
from skep.domain.rows.objects import AnonymousMount
from skep.domain.rows.states import TaskState
from skep.domain.spec.backups import BackupSpec
from skep.domain.spec.storage import ProjectMount
from skep.explain.backup_status import describe_series
from tests.support.documented_dumps import list_commands, read_commands
from tests.unit.manager.operations.backups.leader import (
    BOTH,
    DUMP,
    MOUNT,
    SPEC,
    Leader,
    database,
    list_saved,
    part,
    volume,
    web,
    with_leader,
)

pytestmark = pytest.mark.slow


@with_leader
async def test_files_next_to_a_dump_are_saved_and_expire_with_it(leader: Leader) -> None:
    await leader.put(*database(DUMP, mount=part("pg")), *web(), BOTH)
    await leader.back_up()
    assert list_saved(leader) == ["dump db", (("pg",), ())]
    await leader.back_up(2)
    assert [row.kind for row in leader.backups] == [BackupKind.MIXED] * 2
    assert set(leader.snapshots) == {id_ for row in leader.backups for id_ in row.snapshot_ids}
    assert len(leader.snapshots) == 4
    assert all(snapshot.is_verified for snapshot in leader.snapshots.values())
    assert leader.backups[-1].is_possibly_inconsistent
    del leader.snapshots[leader.backups[-1].dumps[0].snapshot_id]
    await leader.back_up()
    assert leader.backups[-2].is_corrupt


@with_leader
async def test_a_series_is_ok_only_if_its_latest_backup_is_consistent(leader: Leader) -> None:
    statuses = []
    for backup in (SPEC, DUMP):
        await leader.put(*database(backup))
        await leader.back_up()
        (series,) = leader.view.all(BackupSeries)
        statuses.append(describe_series(series, leader.health))
    assert statuses == ["possibly inconsistent", "ok"]


@with_leader
async def test_each_service_in_a_volume_has_its_own_dump(leader: Leader) -> None:
    other = replace(DUMP, dump="dump web")
    await leader.put(*database(DUMP, mount=part("pg")), *web(part("./my/"), other), BOTH)
    await leader.back_up()
    assert list_saved(leader) == ["dump web", "dump db", (("my", "pg"), ())]
    assert not leader.backups[0].is_possibly_inconsistent


@with_leader
async def test_mount_below_a_dump_is_saved_as_files(leader: Leader) -> None:
    await leader.put(*database(DUMP), *web(part("app/uploads")), BOTH)
    await leader.back_up()
    assert list_saved(leader) == ["dump db", (("", "app"), ("app", "app/uploads"))]


@with_leader
async def test_second_writer_disables_the_dump_until_a_remedy_is_applied(leader: Leader) -> None:
    await leader.put(*database(DUMP))
    await leader.back_up()
    await leader.put(*web(), BOTH)
    await leader.back_up(3)
    assert list_saved(leader) == ["dump db", *[((), ())] * 3]
    assert "web writes to the same directory" in leader.health.anomaly
    assert [row.kind for row in leader.backups if row.pinned_until_ns] == [BackupKind.DUMP]
    implied = ProjectMount(path="data", is_implied=True)
    for rows in (
        web(replace(MOUNT, is_read_only=True)),
        web(backup=BackupSpec(is_disabled=True)),
        web(replace(MOUNT, project=implied)),
    ):
        await leader.put(*rows)
        await leader.back_up()
        assert (list_saved(leader), leader.health.reason) == (["dump db"], "")


@with_leader
async def test_dump_does_not_stand_for_a_volume_of_the_image_too(leader: Leader) -> None:
    mount = AnonymousMount(target="/pg", services=("db",), slot=1)
    await leader.put(volume(("db", 1, "n1"), name="image", anonymous=mount))
    for spec, expected in (
        (DUMP, {"data": BackupAction.SAVE_FILES, "image": BackupAction.SAVE_FILES}),
        (
            replace(DUMP, volumes=("/pg",)),
            {"data": BackupAction.SAVE_FILES, "image": BackupAction.SAVE_DUMP},
        ),
    ):
        row, revision, task = database(spec)
        await leader.configure(policy=SPEC.policy)
        await leader.put(row, revision, replace(task, volumes=(("/pg", "image"),)))
        await leader.back_up()
        assert {job.volume: job.action for job in leader.backend.jobs} == expected
        assert ("x-backup.volumes" in leader.health.anomaly) is (spec is DUMP)


@with_leader
async def test_dump_does_not_stand_for_a_mount_above_a_volume_of_the_image(leader: Leader) -> None:
    mount = AnonymousMount(target="/data/pg", services=("db",), slot=1)
    await leader.put(volume(("db", 1, "n1"), name="image", anonymous=mount))
    await leader.configure(policy=SPEC.policy)
    for target, dumped in (("/data", []), ("/data/pg", ["image"])):
        row, revision, task = database(replace(DUMP, volumes=(target,)))
        await leader.put(row, revision, replace(task, volumes=(("/data/pg", "image"),)))
        await leader.back_up()
        assert [job.volume for job in leader.backend.jobs if job.command] == dumped
        assert ("x-backup.volumes to [/data/pg]" in leader.health.anomaly) is not bool(dumped)


@with_leader
async def test_mounts_of_the_running_revision_decide(leader: Leader) -> None:
    await leader.put(*database(DUMP, mount=part("pg")))
    for mount in (MOUNT, replace(MOUNT, source="other")):
        await leader.put(replace(database(DUMP, mount=mount)[0], task_revision=2))
        await leader.back_up()
        assert list_saved(leader) == ["dump db", (("pg",), ())]


@with_leader
async def test_stopped_database_does_not_exclude_other_files(leader: Leader) -> None:
    row, _, task = database(DUMP, mount=part("pg"))
    await leader.put(*web(), BOTH, remove=(task,))
    for idle in (
        replace(row, spec=replace(row.spec, replicas=0)),
        replace(row, is_stopped=True),
        replace(row, is_removing=True),
    ):
        await leader.put(idle)
        await leader.back_up()
        assert (list_saved(leader), leader.health.reason) == ([((), ())], "")


@with_leader
async def test_database_without_a_task_delays_other_files_only_briefly(leader: Leader) -> None:
    row, revision, task = database(DUMP, mount=part("pg"))
    held = replace(row, holds=(ServiceHold(operation_id="other", reason="it is held"),))
    for service, state in ((row, TaskState.FAILED), (held, TaskState.PENDING)):
        down = replace(task, status=replace(task.status, state=state))
        await leader.put(remove=(task,))
        await leader.put(service, revision, down, *web(), BOTH)
        await leader.back_up()
        assert not list_saved(leader)
        await asyncio.sleep(150)
        assert (list_saved(leader), leader.health.is_failed) == ([((), ())], False)
        assert "dump of db, because it has no running task" in leader.health.anomaly
    await leader.put(row, task)
    await leader.back_up()
    assert (list_saved(leader), leader.health.reason) == (["dump db", (("pg",), ())], "")


def test_all_pages_show_the_commands_that_are_tested_with_postgres() -> None:
    tested = read_commands("restore-backups.md")
    for page in ("backups.md", "recipes.md", "tutorial.md"):
        pairs = {(example["dump"], example["restore"]) for example in list_commands(page)}
        assert pairs == {(tested["dump"], tested["restore"])}
