"""Task and service commands on a service that has extra tasks or held slots."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.messages.control import ListTasksRequest
from skep.domain.rows.objects import Service, Task, TaskRole
from skep.domain.rows.operations import Operation, OperationPhase
from skep.errors import CallError
from skep.manager.api.control.core.lifecycle import restart_stack, start_stack, stop_stack
from skep.manager.api.control.core.task_lists import list_tasks
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.find import find
from tests.trace.support import moves, rebalancing
from tests.trace.support.members import serving
from tests.trace.support.moves import advance_moves, run_until
from tests.trace.support.rebalancing import stage
from tests.trace.support.stacks import START_FIRST, db, deploy, request, run, version_of
from tests.trace.support.stage import Stage

__all__ = ["stage"]


class Scenario:
    """The service "db" at version 2, in the middle of a volume move or of rebalancing."""

    def __init__(self, stage: Stage, phase: OperationPhase | None) -> None:
        self.stage = stage
        self.changes: dict[str, Any] = {
            "mounts": (),
            "replicas": 2,
            "update": START_FIRST,
        }
        if phase is not None:
            self.changes = {"replicas": 1}
        stage.register("n1")
        deploy(stage, db(1, **self.changes))
        deploy(stage, db(2, **self.changes))
        stage.register("n2")
        self.before = serving(stage)
        if phase is None:
            rebalancing.start(stage)
            self.slot = self.extra_task().name
        else:
            moves.start(stage)
            run_until(stage, phase)
            stage.settle()
            self.slot = "db.1"

    def extra_task(self) -> Task:
        (task,) = (task for task in self.stage.tasks("db") if task.is_extra)
        return task

    def finish(self) -> dict[str, Task]:
        """Let the operation end, and return the tasks that serve afterward."""
        for _ in range(40):
            advance_moves(self.stage)
            run(self.stage, 2)
        assert all(move.is_finished for move in self.stage.store.tables.all(Operation))
        assert not any(task.is_extra for task in self.stage.tasks("db"))
        return serving(self.stage)


def restart_task(scenario: Scenario) -> None:
    stage, old = scenario.stage, scenario.before[scenario.slot]
    if stage.service("db").holds:
        with pytest.raises(CallError, match=r"cannot restart db\.1 .* volume data is being moved"):
            stage.restart_task(scenario.slot)
        assert set(scenario.finish()) == {"db.1"}
        return
    new = stage.restart_task(scenario.slot)
    assert new.role is TaskRole.REGULAR
    # The move does not advance, so only the restart can have replaced the task.
    run(stage, 10)
    assert serving(stage)[scenario.slot].id == new.id != old.id
    assert set(scenario.finish()) == set(scenario.before)


def remove_task(scenario: Scenario) -> None:
    task = find(scenario.stage.store.tables, Task, scenario.slot)
    assert not task.is_extra
    scenario.stage.remove_task(scenario.slot)
    assert scenario.finish()[scenario.slot].id != task.id


def restart_service(scenario: Scenario) -> None:
    request(scenario.stage, restart_stack, "db")
    revision = scenario.stage.service("db").revision
    assert [task.revision for task in scenario.finish().values()] == [revision] * len(
        scenario.before
    )


def stop_and_start(scenario: Scenario) -> None:
    request(scenario.stage, stop_stack, "db")
    assert not scenario.finish()
    request(scenario.stage, start_stack, "db")
    assert set(scenario.finish()) == set(scenario.before)


def scale_to_zero(scenario: Scenario) -> None:
    scenario.stage.update(db(2, **{**scenario.changes, "replicas": 0}))
    assert not scenario.finish()


def scale_up(scenario: Scenario) -> None:
    scenario.stage.update(db(2, **{**scenario.changes, "replicas": 3, "update": START_FIRST}))
    assert set(scenario.finish()) == {"db.1", "db.2", "db.3"}


def update(scenario: Scenario) -> None:
    scenario.stage.update(db(3, **scenario.changes))
    assert {version_of(scenario.stage, task) for task in scenario.finish().values()} == {3}


def roll_back(scenario: Scenario) -> None:
    scenario.stage.roll_back("db")
    assert {version_of(scenario.stage, task) for task in scenario.finish().values()} == {1}


def remove_service(scenario: Scenario) -> None:
    scenario.stage.remove("db")
    scenario.finish()
    assert not scenario.stage.tasks("db")
    assert scenario.stage.store.tables.named(Service, "db") is None


@pytest.mark.parametrize("phase", [None, OperationPhase.PREPARING, OperationPhase.SYNCING])
@pytest.mark.parametrize(
    "command",
    [
        restart_task,
        remove_task,
        restart_service,
        stop_and_start,
        scale_to_zero,
        scale_up,
        update,
        roll_back,
        remove_service,
    ],
)
def test_command_is_rejected_or_has_its_full_effect(
    stage: Stage, command: Callable[[Scenario], None], phase: OperationPhase | None
) -> None:
    command(Scenario(stage, phase))


@pytest.mark.parametrize("phase", [None, OperationPhase.PREPARING])
def test_extra_task_cannot_be_stopped_or_restarted(
    stage: Stage, phase: OperationPhase | None
) -> None:
    task = Scenario(stage, phase).extra_task()
    for command in (stage.restart_task, stage.remove_task):
        with pytest.raises(CallError, match=f"is a {task.role.value} task that belongs to"):
            command(task.id)


@pytest.mark.parametrize("phase", [None, OperationPhase.PREPARING])
def test_queries_omit_extra_tasks_unless_asked(stage: Stage, phase: OperationPhase | None) -> None:
    task, tables = Scenario(stage, phase).extra_task(), stage.store.tables
    tx = Transaction(tables, 0)
    tx.update(task)
    for view in (tables, tx):
        for include_extra in (False, True):
            listing = ListTasksRequest(service="db", include_extra=include_extra)
            listed = {row.id for row in list_tasks(view, listing, 0).tasks}
            assert (task.id in listed) is include_extra
        assert task.id not in {row.id for row in view.tasks_of_service(task.service_id)}
    tx.update(task.as_regular())
    assert task.id in {row.id for row in tx.tasks_of_service(task.service_id)}
