"""The releases of 0.4.0 continue after an upgrade. `support.old_releases` has their histories."""

from __future__ import annotations

import lzma
from collections.abc import Iterable
from functools import partial

import msgspec
import pytest

from skep.domain.base import ClusterId
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import Release
from skep.domain.rows.updates import UpdateState
from skep.errors import CallError
from skep.machine.upgrade_check import list_obstacles
from skep.manager.database.store.core import command
from skep.manager.database.store.core.restore import build_restored_database
from skep.manager.database.store.core.snapshot import snapshot_chunks
from skep.manager.workloads.authorization.core.redaction import Access, redact
from skep.manager.workloads.resources.core.stack_revisions import list_stack_history
from skep.manager.workloads.stacks.core.releases import conversion
from tests.support.release_samples import DATA
from tests.trace.support.canaries import abort, promote
from tests.trace.support.old_releases import Step
from tests.trace.support.stacks import (
    commands,
    crash,
    exists,
    history,
    roll_back,
    rollback_target,
    run,
    service,
    stack_update,
)
from tests.trace.support.stage import Stage

SNAPSHOTS = msgspec.msgpack.decode(lzma.decompress((DATA / "stacks-0.4.0.xz").read_bytes()))


def load(chunks: Iterable[bytes]) -> Stage:
    """Return a cluster with a new leader, which waits for the other managers to be upgraded."""
    stage = Stage(seed=1)
    stage.load(chunks)
    return stage


def convert(stage: Stage) -> Stage:
    for row in conversion.list_unconverted(stage.store.tables):
        stage.store.commit(partial(conversion.convert, listed=row))
    assert not conversion.list_unconverted(stage.store.tables)
    run(stage)
    return stage


def versions(stage: Stage) -> str:
    """Return the versions that web, front, api and db are running."""
    names = ("web", "front", "api", "db")
    running = (commands(stage, name) if exists(stage, name) else () for name in names)
    return " ".join("+".join(sorted(found)) or "-" for found in running)


def redeploy(stage: Stage) -> None:
    stage.deploy(stage.stack().spec, prune=True)


@pytest.mark.parametrize(
    ("case", "start", "steps"),
    [
        ("first", "1 1 1 1", []),
        ("canary", "1+2 1 2 1", [(promote, "2 2 2 1"), (roll_back, "1 1 1 1")]),
        ("canary", "1+2 1 2 1", [(roll_back, "1 1 1 1")]),
        ("starting canary", "1 1 1 1", []),
        (
            "hotfix",
            "1+2 1 3 1",
            [(abort, "1 1 3 1"), (roll_back, "1 1 2 1"), (roll_back, "1 1 1 1")],
        ),
        ("hotfix", "1+2 1 3 1", [(roll_back, "1+2 1 2 1"), (roll_back, "1 1 1 1")]),
        ("replaced canary", "1+3 1 3 1", [(abort, "1 1 1 1")]),
        ("aborted canary", "1 1 3 1", [(roll_back, "1 1 1 1")]),
        ("watched", "1 1 3 1", [(partial(crash, slot="api.1"), "1 1 2 1")]),
        ("completed", "1 3 3 1", [(roll_back, "1 1 2 1"), (partial(roll_back, to=1), "1 1 1 1")]),
        ("crashed", "1 1 2 1", [(roll_back, "1 1 1 1")]),
        ("rolled back", "1 1 2 1", [(roll_back, "1 1 1 1")]),
        ("rolled back to", "1 1 2 1", [(roll_back, "1 1 1 1")]),
        ("failed", "1 1 2 1", [(roll_back, "1 1 1 1")]),
        ("paused", "1 2 - 1", [(roll_back, "1 1 1 1")]),
        ("fixed", "1 2 3 1", [(roll_back, "1 1 1 1")]),
        ("partial", "1 1 1 2", [(roll_back, "1 1 1 1")]),
        ("updating", "1 1 3 1", [(roll_back, "1 1 2 1"), (roll_back, "1 1 1 1")]),
        ("failing update", "1 1 2 1", [(roll_back, "1 1 1 1")]),
        ("overwritten update", "1 1 3 1", [(roll_back, "1 1 2 1")]),
        ("docker", "- 3 3 -", [(roll_back, "- 1 1 -")]),
        ("renamed", "1 1 1 -", [(roll_back, "1 1 1 1")]),
        ("renaming", "1 1 1 1", [(roll_back, "1 1 1 1")]),
        ("renaming", "1 1 1 1", [(redeploy, "1 1 1 -"), (roll_back, "1 1 1 1")]),
        (
            "suspended",
            "1+2 1 1 1",
            [(redeploy, "1+2 1 1 1"), (promote, "2 2 1 1"), (roll_back, "1 1 1 1")],
        ),
    ],
)
def test_releases_continue_and_can_be_undone(
    case: str, start: str, steps: list[tuple[Step, str]]
) -> None:
    stage = convert(load(SNAPSHOTS[case]))
    assert versions(stage) == start
    is_paused = case in ("crashed", "paused", "renaming", "suspended")
    assert case == "docker" or stack_update(stage).state.is_paused == is_paused
    for step, expected in steps:
        step(stage)
        run(stage, 60)
        assert versions(stage) == expected
    assert stack_update(stage).state in (UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED)
    assert steps or rollback_target(stage) is None


@pytest.mark.parametrize(
    ("case", "outcomes"),
    [
        ("hotfix", "current awaiting_promotion superseded"),
        ("replaced canary", "awaiting_promotion never_promoted superseded"),
        ("aborted canary", "current superseded aborted superseded"),
        ("rolled back", "current rolled_back superseded superseded"),
        ("rolled back to", "current rolled_back superseded superseded"),
        ("fixed", "current failed superseded"),
        ("partial", "current partially_rolled_back superseded"),
    ],
)
def test_history_keeps_its_outcomes(case: str, outcomes: str) -> None:
    stage = convert(load(SNAPSHOTS[case]))
    rows = list_stack_history(stage.store.tables, stage.stack(), history(stage))
    assert [row.outcome and row.outcome.value for row in rows] == outcomes.split()


def test_old_leader_finds_its_fields_again() -> None:
    def list_stacks(chunks: Iterable[bytes]) -> list[object]:
        rows = (row for chunk in chunks for row in msgspec.msgpack.decode(chunk)["rows"])
        return [row for row in rows if row["kind"].startswith("stack")]

    for chunks in SNAPSHOTS.values():
        assert list_stacks(snapshot_chunks(load(chunks).store.database)) == list_stacks(chunks)


@pytest.mark.parametrize(
    ("case", "step", "meanwhile", "afterward"),
    [("canary", promote, "2 1 2 1", "2 2 2 1"), ("starting canary", run, "1 1 2 1", "1 1 1 1")],
)
def test_only_rollouts_continue_until_the_conversion(
    case: str, step: Step, meanwhile: str, afterward: str
) -> None:
    stage = load(SNAPSHOTS[case])
    stack = stage.stack()
    for request in (roll_back, lambda stage: stage.update(service("api", 9))):
        with pytest.raises(CallError, match="all managers to be upgraded"):
            request(stage)
    step(stage)
    stage.fail("front.1")
    run(stage, 60)
    assert (versions(stage), stage.stack()) == (meanwhile, stack)
    assert not stage.store.tables.count(Release)
    assert versions(convert(stage)) == afterward


def test_restored_backup_is_converted() -> None:
    old = load(SNAPSHOTS["hotfix"]).store.database
    stage = load(snapshot_chunks(build_restored_database(old, ClusterId("c2"), 64, old.wall_ns)))
    stage.advance(86400.0)
    for name in ("w4", "w5"):
        stage.register(name)
    abort(convert(stage))
    run(stage)
    assert versions(stage) == "1 1 3 1"


def test_history_gives_way_if_a_command_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "COMMAND_CHANGES_LIMIT", 2)
    stage = convert(load(SNAPSHOTS["hotfix"]))
    assert [row.is_open for row in stage.store.tables.all(Release)] == [True]


def test_old_fields_are_hidden_from_other_users() -> None:
    assert not redact(load(SNAPSHOTS["canary"]).stack(), Access.VALUES).unconverted


def test_only_withdrawn_features_stop_an_upgrade() -> None:
    def is_blocked(stage: Stage) -> bool:
        return any(list_obstacles(stage.stack(), list(stage.store.tables.all(Service))))

    assert [n for n in SNAPSHOTS if is_blocked(load(SNAPSHOTS[n]))] == ["renaming", "suspended"]
