"""A worker starts no task on unrecorded volumes, and none next to a forgotten writer."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.messages.session import Assignment
from skep.domain.spec.storage import Mount, MountKind
from skep.worker.core.events import Call
from skep.worker.core.stopping import ORPHANED, retained_volumes
from skep.worker.engine.protocol import Prepared
from tests.unit.worker.core.test_start_blockers import end, running, starts
from tests.unit.worker.fakes import assignment

GENERATED = "0123456789abcdef" * 4
VOLUMES = (("/data", GENERATED),)


def with_task(given: Assignment, **changes: object) -> Assignment:
    return replace(given, task=replace(given.task, **changes))


def mounting(given: Assignment, source: str) -> Assignment:
    mount = Mount(kind=MountKind.VOLUME, source=source, target="/data")
    run = replace(given.spec.task.run, mounts=(mount,))
    return replace(given, spec=replace(given.spec, task=replace(given.spec.task, run=run)))


def test_a_task_starts_once_its_anonymous_volumes_are_recorded() -> None:
    play, db = running(assignment("web", slot=9)), with_task(assignment("db"), retains_volumes=True)
    play.change(db)
    play.done(Call.PREPARE, "db", Prepared(volumes=VOLUMES))
    assert starts(play) == []
    play.change(with_task(db, volumes=VOLUMES))
    play.now = 10.2
    play.due(Call.START, "db")
    assert starts(play) == ["db"]


@pytest.mark.parametrize(
    "db", [assignment("db"), mounting(with_task(assignment("db"), retains_volumes=True), GENERATED)]
)
def test_scratch_and_named_volumes_need_no_record(db: Assignment) -> None:
    play = running(assignment("web", slot=9))
    play.change(db)
    play.done(Call.PREPARE, "db", Prepared(volumes=VOLUMES))
    assert starts(play) == ["db"]


def test_a_task_waits_for_a_dropped_task_of_another_service_on_its_volume() -> None:
    play = running(mounting(with_task(assignment("old"), service_name="db"), "data"))
    new = mounting(with_task(assignment("new"), service_name="postgres"), "data")
    play.change(new, removed=["old"])
    play.done(Call.PREPARE, "new")
    assert starts(play) == []
    end(play, "old")
    play.now = 10.2
    play.due(Call.START, "new")
    assert starts(play) == ["new"]


@pytest.mark.parametrize(
    ("given", "is_retained"),
    [
        (assignment("db"), False),
        (with_task(assignment("db"), retains_volumes=True), True),
        (mounting(assignment("db"), GENERATED), True),
        (with_task(assignment("db"), revision=ORPHANED), True),
        (None, True),
    ],
)
def test_only_known_scratch_volumes_are_deleted(
    given: Assignment | None, is_retained: bool
) -> None:
    assert retained_volumes(given, VOLUMES) == ((GENERATED,) if is_retained else ())
