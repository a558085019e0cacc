"""A task exits while its engine cannot report the exit code."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RestartCondition, RestartPolicy
from skep.worker.core.events import Call, CallSucceeded
from skep.worker.core.task import EXIT_POLL_PERIOD_S, TaskMachine
from skep.worker.engine.protocol import ExistingTask, Exit, Started
from tests.unit.worker.core.drivers import T1, Driver
from tests.unit.worker.fakes import HEALTH, assignment
from tests.unit.worker.play import at

UNKNOWN = Exit(exit_code=None, finished_at_ns=0, is_provisional=True)


def exit_unseen(condition: RestartCondition, run: int = 0, **settings: Any) -> Driver:
    assigned = assignment(**settings)
    spec = replace(assigned.spec.task, restart=RestartPolicy(condition=condition))
    assigned = replace(
        assigned, task=replace(assigned.task, run=run), spec=replace(assigned.spec, task=spec)
    )
    task = Driver(assigned)
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    if "health" in settings:
        task.due(Call.PROBE, 1.0)
        task.record_result(None, 1.0)
    task.machine.step(at(2.0), CallSucceeded(T1, Call.WAIT, UNKNOWN))
    return task


@pytest.mark.parametrize(
    ("condition", "settings"),
    [
        (RestartCondition.ANY, {}),
        (RestartCondition.ON_FAILURE, {"is_published": True}),
        (RestartCondition.ON_FAILURE, {"health": HEALTH}),
    ],
)
def test_a_server_fails_at_once(condition: RestartCondition, settings: dict[str, Any]) -> None:
    status = exit_unseen(condition, **settings).status
    assert (status.state, status.exit_code) == (TaskState.FAILED, None)
    assert status.error == "exit status unknown"


@pytest.mark.parametrize(("run", "settings"), [(0, {}), (1, {"health": HEALTH})])
def test_work_that_may_be_done_waits_for_its_exit_code(run: int, settings: dict[str, Any]) -> None:
    task = exit_unseen(RestartCondition.ON_FAILURE, run, **settings)
    for _ in range(HEALTH.retries):
        assert task.record_result("the task is not running", 2.0) == []
    assert (task.status.reason, task.status.is_available) == (TaskReason.EXIT_PENDING, False)
    assert task.due(Call.WAIT, 2.0 + EXIT_POLL_PERIOD_S) == [task.call(Call.WAIT)]
    task.ended(0, 3.0)
    assert task.status.state is TaskState.COMPLETE


def test_a_stop_does_not_wait_for_the_exit_code() -> None:
    task = exit_unseen(RestartCondition.NONE)
    assert task.want(DesiredState.SHUTDOWN, 2.0) == [task.call(Call.STOP)]
    task.done(Call.STOP, 2.0)
    assert task.status.state is TaskState.SHUTDOWN


def test_a_restarted_agent_knows_that_the_exit_was_observed() -> None:
    before = exit_unseen(RestartCondition.NONE).machine
    machine = TaskMachine(before.assignment, before.status)
    started, exit_ = Started(pid=1, started_at_ns=0), Exit(exit_code=0, finished_at_ns=0)
    machine.start(at(9.0), ExistingTask(task_id=T1, engine="docker", started=started, exit=exit_))
    assert (machine.status.state, machine.status.is_exit_unobserved) == (TaskState.COMPLETE, False)
