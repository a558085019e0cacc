"""Backups that may have lost data pin the last good one, and are never reported as ok."""

from __future__ import annotations

from unittest import mock

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.control import RemoveRequest
from skep.domain.rows.backups import BackupKind, BackupSeries
from skep.domain.rows.ledger import CopyCondition
from skep.explain.backup_status import describe_backup, describe_series
from skep.manager.controllers.notifications.core.conditions import State
from skep.manager.controllers.notifications.core.copies import observe_backups
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups import api
from skep.manager.operations.backups.core import catalog, runs
from tests.support.ledger import build_ledger, lost_with
from tests.unit.manager.operations.backups.leader import (
    BOTH,
    DUMP,
    Leader,
    database,
    list_saved,
    part,
    volume,
    web,
    with_leader,
)

LOST = volume(ledger=build_ledger(lost_with("n1", "db", 1)))
DIVERGED = build_ledger(replace(BOTH.ledger.current[0], id="a", condition=CopyCondition.DIVERGED))


async def save(leader: Leader, *sizes: int) -> None:
    for leader.backend.size_bytes in sizes:
        await leader.back_up()


def get_status(leader: Leader) -> str:
    """Return the status of the series, regardless of whether a task was using the files."""
    (series,) = leader.view.all(BackupSeries)
    return describe_series(series, replace(leader.health, is_possibly_inconsistent=False))


def list_failing(leader: Leader) -> list[str]:
    conditions = observe_backups(leader.view, leader.store.wall_ns)
    return [row.title for row in conditions if row.state is State.FAILING]


def list_sizes_after_a_month(leader: Leader) -> list[int]:
    tx = Transaction(leader.view, leader.store.wall_ns + runs.PIN_NS)
    catalog.expire(tx, series_id := leader.health.series_id)
    return [row.size_bytes for row in catalog.list_backups(tx, series_id)]


@with_leader
async def test_repeated_bad_backups_do_not_move_the_pin(leader: Leader) -> None:
    await save(leader, 10_000, 5000)
    good = leader.backups[0]
    await save(leader, 4000, 4000, 4000)
    assert [row.size_bytes for row in leader.backups] == [10_000, 4000, 4000]
    assert leader.backups[0] == good
    assert "pinned until" in describe_backup(good)
    assert (get_status(leader), list_failing(leader)) == (
        "suspect",
        ["Backup of data on n1 is suspect"],
    )
    assert good.id in leader.health.anomaly
    assert list_sizes_after_a_month(leader) == [4000, 4000]
    await save(leader, 9000)
    assert (get_status(leader), list_failing(leader), leader.backups[0]) == ("ok", [], good)


@with_leader
async def test_second_loss_is_pinned_too_and_deleting_a_pin_accepts_it(leader: Leader) -> None:
    await save(leader, 10_000, 4000, 100, 100, 100)
    assert [row.size_bytes for row in leader.backups] == [10_000, 4000, 100, 100]
    request = RemoveRequest(request_id="", ref=leader.backups[0].id)
    await leader.store.update(lambda tx: api.remove_backup(tx, request))
    assert get_status(leader) == "ok"


@with_leader
async def test_tiny_and_gradual_changes_pin_nothing(leader: Leader) -> None:
    await save(leader, 1000, 1, 10_000, 5001, 3000)
    assert (len(leader.backups), get_status(leader)) == (2, "ok")


@pytest.mark.slow
@with_leader
async def test_pins_are_limited(leader: Leader) -> None:
    with mock.patch.object(runs, "PINS_LIMIT", 2):
        await save(leader, 10_001, 1, 10_002, 1, 10_003, 1, 1, 1)
    assert [row.size_bytes for row in leader.backups] == [10_001, 10_003, 1, 1]


@with_leader
async def test_large_files_do_not_hide_a_shrunken_dump(leader: Leader) -> None:
    await leader.put(*database(DUMP, mount=part("pg")), *web(), BOTH)
    for leader.backend.dump_bytes["dump db"] in (10_000, 2000):
        await save(leader, 1_000_000)
    assert "the dump of pg shrank" in leader.health.anomaly


async def save_while_stopped(leader: Leader, *sizes: int) -> None:
    row, _, task = database(DUMP, mount=part("pg"))
    await leader.put(replace(row, spec=replace(row.spec, replicas=0)), remove=(task,))
    await save(leader, *sizes)
    await leader.put(row, task)


@pytest.mark.slow
@with_leader
async def test_dump_is_compared_with_the_previous_dump_across_files(leader: Leader) -> None:
    await leader.put(*database(DUMP, mount=part("pg")), *web(), BOTH)
    leader.backend.dump_bytes["dump db"] = 10_000
    await save(leader, 50_000)
    (good,) = leader.backups
    await save_while_stopped(leader, *[1_000_000] * 3)
    leader.backend.dump_bytes["dump db"] = 2000
    await save(leader, *[50_000] * 3)
    assert [row.id for row in leader.backups if row.pinned_until_ns] == [good.id]
    assert "the dump of pg shrank" in leader.health.anomaly
    assert good.id in leader.health.anomaly


@pytest.mark.slow
@with_leader
async def test_files_are_compared_only_with_comparable_files(leader: Leader) -> None:
    await leader.put(*database(DUMP, mount=part("pg")), *web(), BOTH)
    leader.backend.dump_bytes["dump db"] = 10_000
    await save(leader, 50_000)
    await save_while_stopped(leader, 1_000_000)
    await save(leader, 50_000)
    assert get_status(leader) == "ok"
    await save(leader, 50_000, 50_000)
    files = leader.backups[0]
    assert (files.kind, files.pinned_until_ns) == (BackupKind.FILES, 0)
    await save_while_stopped(leader, 400_000)
    assert files.id in leader.health.anomaly


@with_leader
async def test_files_that_include_a_database_must_not_be_smaller(leader: Leader) -> None:
    await leader.put(*database(DUMP, mount=part("pg")), *web(), BOTH)
    await save(leader, 50_000)
    await save_while_stopped(leader, 20_000)
    assert "the files shrank" in leader.health.anomaly


@pytest.mark.slow
@with_leader
async def test_files_of_a_removed_service_do_not_vanish_behind_a_dump(leader: Leader) -> None:
    row, revision, task = database(DUMP)
    for rows, is_stopped in ((web(), False), (web(part("app/uploads")), False), (web(), True)):
        await leader.put(row, revision, task, *rows, BOTH)
        await leader.back_up()
        await leader.put(volume(("db", 1, "n1")), remove=rows)
        if is_stopped:
            await leader.put(*database(DUMP, "other", mount=part("other")), remove=(task,))
            both = volume(("db", 1, "n1"), ("other", 1, "n1"))
            await leader.put(replace(row, is_stopped=True), both)
            await leader.back_up()
            await leader.put(row, task)
        good = leader.backups[-1]
        await leader.back_up(3)
        assert "omits any files that web has left" in leader.health.anomaly
        assert f"{good.id}, is pinned" in leader.health.anomaly
        await leader.put(remove=(good,))
        assert get_status(leader) == "ok"


@with_leader
async def test_new_dump_and_removed_neighbor_are_no_anomaly(leader: Leader) -> None:
    await leader.put(*database(mount=part("pg")), *web(), BOTH)
    await leader.back_up()
    await leader.put(*database(DUMP, mount=part("pg")), volume(("db", 1, "n1")), remove=web())
    await leader.back_up()
    assert (leader.backups[-1].kind, get_status(leader)) == (BackupKind.MIXED, "ok")


@with_leader
async def test_only_a_move_or_a_restore_explains_another_copy(leader: Leader) -> None:
    async def save_copy(copy_id: str, count: int = 1) -> str:
        leader.backend.copy_id = copy_id
        await leader.back_up(count)
        return get_status(leader)

    assert await save_copy("a") == "ok"
    await leader.put(moved := volume(("db", 1, "n2"), is_moved=True))
    assert await save_copy("b") == "ok"
    good = leader.backups[-1]
    assert await save_copy("c", 3) == "suspect"
    assert leader.backups[0].id == good.id
    await leader.store.update(lambda tx: catalog.record_restore(tx, good, moved, NodeId("n2")))
    assert await save_copy("d", 2) == "ok"


@with_leader
async def test_lost_volume_of_a_stopped_service_is_not_ok_and_keeps_its_pin(leader: Leader) -> None:
    await leader.put(*database(DUMP))
    await save(leader, 10_000, 100, 100)
    row, _, task = database(DUMP)
    await leader.put(replace(row, spec=replace(row.spec, replicas=0)), LOST, remove=(task,))
    assert get_status(leader) == "lost"
    assert list_sizes_after_a_month(leader) == [10_000, 100, 100]


@with_leader
async def test_diverged_copy_saves_only_dumps(leader: Leader) -> None:
    await leader.put(replace(BOTH, ledger=DIVERGED))
    await leader.back_up()
    assert (list_saved(leader), get_status(leader)) == ([], "diverged")
    await leader.put(*database(DUMP))
    await leader.back_up()
    assert (list_saved(leader), get_status(leader)) == (["dump db"], "diverged")

    await leader.put(*database(DUMP, mount=part("pg")), *web(), BOTH)
    await leader.back_up()
    files_id = leader.backups[-1].snapshot_id
    await leader.put(replace(BOTH, ledger=DIVERGED))
    leader.backend.jobs.clear()
    await leader.back_up(3)
    assert list_saved(leader) == ["dump db"] * 3
    assert leader.backups[-1].snapshot_id == files_id
    assert files_id in leader.snapshots
    assert "only its dumps are new" in leader.backups[-1].anomaly
