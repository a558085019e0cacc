"""Tests that a task waits until its volumes are recorded and no unassigned task uses them."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.messages.session import ORPHANED, Assignment
from skep.domain.spec.storage import Mount, MountKind
from skep.worker.core.events import Call
from skep.worker.core.stopping import retained_volumes
from skep.worker.engine.protocol import Prepared
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import agent_running, finish_stop, starts

GENERATED = "0123456789abcdef" * 4
VOLUMES = (("/data", GENERATED),)


def with_task(assigned: Assignment, **changes: object) -> Assignment:
    return replace(assigned, task=replace(assigned.task, **changes))


def with_mount(assigned: Assignment, source: str) -> Assignment:
    mount = Mount(kind=MountKind.VOLUME, source=source, target="/data")
    run = replace(assigned.spec.task.run, mounts=(mount,))
    return replace(assigned, spec=replace(assigned.spec, task=replace(assigned.spec.task, run=run)))


def test_a_task_starts_once_its_anonymous_volumes_are_recorded() -> None:
    driver, db = (
        agent_running(assignment("web", slot=9)),
        with_task(assignment("db"), retains_volumes=True),
    )
    driver.change(db)
    driver.done(Call.PREPARE, "db", Prepared(volumes=VOLUMES))
    assert starts(driver) == []
    driver.change(with_task(db, volumes=VOLUMES))
    driver.now = 10.2
    driver.due(Call.START, "db")
    assert starts(driver) == ["db"]


@pytest.mark.parametrize(
    "db",
    [assignment("db"), with_mount(with_task(assignment("db"), retains_volumes=True), GENERATED)],
)
def test_scratch_and_named_volumes_need_no_record(db: Assignment) -> None:
    driver = agent_running(assignment("web", slot=9))
    driver.change(db)
    driver.done(Call.PREPARE, "db", Prepared(volumes=VOLUMES))
    assert starts(driver) == ["db"]


def test_task_waits_for_unassigned_task_of_another_service_on_same_volume() -> None:
    driver = agent_running(with_mount(with_task(assignment("old"), service_name="db"), "data"))
    new = with_mount(with_task(assignment("new"), service_name="postgres"), "data")
    driver.change(new, removed=["old"])
    driver.done(Call.PREPARE, "new")
    assert starts(driver) == []
    finish_stop(driver, "old")
    driver.now = 10.2
    driver.due(Call.START, "new")
    assert starts(driver) == ["new"]


@pytest.mark.parametrize(
    ("assigned", "is_retained"),
    [
        (assignment("db"), False),
        (with_task(assignment("db"), retains_volumes=True), True),
        (with_mount(assignment("db"), GENERATED), True),
        (with_task(assignment("db"), revision=ORPHANED), True),
        (None, True),
    ],
)
def test_only_known_scratch_volumes_are_deleted(
    assigned: Assignment | None, is_retained: bool
) -> None:
    assert retained_volumes(assigned, VOLUMES) == ((GENERATED,) if is_retained else ())
