"""Tests for delayed kills, and for checks that cannot be started."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import HealthCheck
from skep.explain.conditions import describe_status
from skep.worker.core.events import Call, CallFailed, ScheduleCall, TaskEffect
from skep.worker.core.health import kill_delay_s
from skep.worker.core.stopping import DRAIN_DEADLINE_S
from skep.worker.engine.protocol import ExistingTask, Started
from tests.unit.worker.core.drivers import T1, Driver, running_task
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import at

CHECK = HealthCheck(test=("CMD", "probe"), interval_ns=SECOND_NS, retries=1)
FAILED_AT = 2.0


def assign(task: Driver, now: float, kill_delay_ns: int | None = None) -> list[TaskEffect]:
    current = task.machine.assignment
    row = replace(current.task, kill_delay_ns=kill_delay_ns)
    return task.machine.assign(at(now), replace(current, task=row, staggers_kills=True))


def unhealthy_task(*, is_published: bool = False) -> Driver:
    task = running_task(health=CHECK, is_published=is_published)
    assign(task, 1.0)
    task.due(Call.PROBE, FAILED_AT)
    assert task.record_result("sick", FAILED_AT) == [
        ScheduleCall(Call.STOP, T1, FAILED_AT + kill_delay_s(task.machine.assignment.task))
    ]
    assert not task.status.is_available
    return task


def test_delay_of_the_leader_replaces_the_fallback() -> None:
    task = unhealthy_task()
    fallback_at = FAILED_AT + kill_delay_s(task.machine.assignment.task)
    # A new session repeats the assignment, which must not postpone the kill.
    for now in (3.0, 4.0):
        assert assign(task, now, 20 * SECOND_NS) == [ScheduleCall(Call.STOP, T1, 22.0)]
    assert task.due(Call.STOP, fallback_at) == []
    assert task.due(Call.STOP, 22.0) == [task.call(Call.STOP)]
    assert assign(task, 23.0, 20 * SECOND_NS) == []


def test_stop_request_ends_the_delay() -> None:
    task = unhealthy_task()
    assert task.want(DesiredState.SHUTDOWN, 3.0) == [task.call(Call.STOP)]


def test_stop_request_drains_a_task_that_waits_for_its_turn() -> None:
    task = unhealthy_task(is_published=True)
    assign(task, 2.5, 2 * SECOND_NS)
    assert task.want(DesiredState.SHUTDOWN, 3.0) == [
        ScheduleCall(Call.DRAIN, T1, 3.0 + DRAIN_DEADLINE_S)
    ]
    assert assign(task, 3.5, 2 * SECOND_NS) == []
    assert task.due(Call.STOP, FAILED_AT + 2.0) == []
    assert task.call(Call.DRAIN) in task.due(Call.DRAIN, 3.0 + DRAIN_DEADLINE_S)
    assert task.done(Call.DRAIN) == [task.call(Call.STOP)]


def test_restarted_agent_kills_the_task() -> None:
    old = unhealthy_task()
    task = Driver(old.machine.assignment)
    task.machine.status = old.status
    running = ExistingTask(task_id=T1, engine="process", started=Started(pid=1, started_at_ns=0))
    assert task.call(Call.STOP) in task.begin(3.0, running)


def not_executable(error: str) -> CallFailed:
    return CallFailed(T1, Call.PROBE, error, is_retryable=False, is_not_executable=True)


@pytest.mark.parametrize("is_missing", [False, True])
def test_check_that_cannot_start_is_reported_until_it_runs(is_missing: bool) -> None:
    task = running_task(health=CHECK)
    for now in (2.0, 3.0):
        task.due(Call.PROBE, now)
        if is_missing:
            task.machine.step(at(now), not_executable(f"error {now}"))
        else:
            task.failed(Call.PROBE, f"error {now}", now, is_retryable=True)
        assert task.status.is_available
        assert task.status.check_error == "health check could not be started: error 2.0"
    task.due(Call.PROBE, 4.0)
    task.record_result(None, 4.0)
    assert task.status.check_error == ""


def test_new_task_waits_for_its_check_unless_the_executable_is_missing() -> None:
    task = Driver(assignment(health=CHECK))
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    task.due(Call.PROBE, 5.0)
    task.failed(Call.PROBE, "no engine", 5.0, is_retryable=True)
    assert task.status.state is TaskState.STARTING
    assert describe_status(task.status) == "health check could not be started: no engine"
    task.due(Call.PROBE, 6.0)
    assert task.machine.step(at(6.0), not_executable("not found")) == [task.call(Call.STOP)]
