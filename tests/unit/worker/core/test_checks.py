"""Tests for a task's readiness and leader checks, driven through the task state machine."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.rows.states import DesiredState, TaskState
from skep.explain.conditions import describe_status
from skep.worker.core.checks import EXPIRY_S
from skep.worker.core.events import Call, ScheduleCall
from skep.worker.core.health import kill_delay_s
from tests.unit.worker.core.drivers import T1, Member
from tests.unit.worker.fakes import HEALTH
from tests.unit.worker.play import at


@pytest.mark.parametrize("first", [Call.PROBE, Call.READY_PROBE])
def test_task_is_starting_until_healthy_and_ready(first: Call) -> None:
    task = Member(HEALTH)
    task.check(first, None)
    assert task.status.state is TaskState.STARTING
    task.check(Call.READY_PROBE if first is Call.PROBE else Call.PROBE, None)
    assert task.status.is_available


def test_task_is_reported_unready_only_once_it_is_healthy() -> None:
    task = Member(HEALTH)
    task.check(Call.READY_PROBE, "no quorum")
    assert (task.status.is_unready, describe_status(task.status)) == (False, "starting")
    task.check(Call.PROBE, None)
    assert (task.status.is_unready, describe_status(task.status)) == (True, "not ready: no quorum")


def test_readiness_goes_down_after_retries_and_up_after_one_success() -> None:
    task = Member()
    task.check(Call.READY_PROBE, None)
    counter = task.status.counter
    for output in (None, "no quorum", None, "no quorum"):
        task.check(Call.READY_PROBE, output)
    assert task.status.counter == counter
    task.check(Call.READY_PROBE, "no quorum")
    assert (task.status.state, task.status.is_unready) == (TaskState.RUNNING, True)
    assert describe_status(task.status) == "not ready: no quorum"
    task.check(Call.READY_PROBE, None)
    assert (task.status.is_available, describe_status(task.status)) == (True, "ready")


@pytest.mark.parametrize("was_ready", [False, True])
def test_failing_readiness_never_stops_a_task_and_rarely_writes_a_status(was_ready: bool) -> None:
    task = Member()
    if was_ready:
        task.check(Call.READY_PROBE, None)
    counter = task.status.counter
    for number in range(300):
        (effect,) = task.check(Call.READY_PROBE, f"took {number} ms")
        assert isinstance(effect, ScheduleCall)
    assert task.status.is_unready
    assert 1 < task.status.counter - counter <= 10


def test_unready_task_is_stopped_when_it_becomes_unhealthy() -> None:
    task = Member(HEALTH)
    task.check(Call.PROBE, None)
    task.check(Call.READY_PROBE, "no quorum")
    effects = [task.check(Call.PROBE, "hung") for _ in range(HEALTH.retries)]
    assert effects[-1] == [task.call(Call.STOP)]
    assert (task.status.is_unready, describe_status(task.status)) == (False, "unhealthy: hung")


def test_leader_check_continues_until_the_process_exits() -> None:
    task = Member()
    task.check(Call.READY_PROBE, None)
    task.check(Call.LEADER_PROBE, None)
    counter = task.status.counter
    task.check(Call.LEADER_PROBE, None)
    assert (task.status.is_leader, task.status.counter) == (True, counter)
    task.want(DesiredState.SHUTDOWN, task.now)
    task.drain(task.now)
    task.due(Call.DRAIN, task.now + 1)
    assert task.done(Call.DRAIN, task.now + 1) == [task.call(Call.STOP)]
    assert Call.READY_PROBE not in task.machine._calls.due
    claims = []
    for output in ("replica", None):
        task.check(Call.LEADER_PROBE, output)
        claims.append(task.status.is_leader)
    task.ended(0, task.now)
    task.done(Call.STOP, task.now)
    assert [*claims, task.status.is_leader] == [False, True, False]


@pytest.mark.parametrize("call", [Call.PROBE, Call.READY_PROBE, Call.LEADER_PROBE])
@pytest.mark.parametrize("hangs", [False, True])
def test_result_that_cannot_be_refreshed_expires(call: Call, hangs: bool) -> None:
    task = Member(HEALTH)
    for check in (Call.PROBE, Call.READY_PROBE, Call.LEADER_PROBE):
        task.check(check, None)
    started_at = task.now + 100
    task.due(call, started_at)
    if not hangs:
        task.failed(call, "cannot connect", started_at, is_retryable=True)
    task.machine.expire_checks(at(started_at + EXPIRY_S - 1))
    assert task.status.is_available
    task.now = started_at + EXPIRY_S + (60 if hangs else 0)
    task.machine.expire_checks(at(task.now))
    assert not task.status.is_available
    assert (task.status.may_be_available, task.status.is_leader) == (True, True)
    assert task.status.check_error

    task.restart_agent(task.now)
    for check in (Call.PROBE, Call.READY_PROBE, Call.LEADER_PROBE):
        assert task.status.is_health_unknown
        task.check(check, None)
    assert (task.status.is_available, task.status.check_error) == (True, "")


def test_restarted_agent_keeps_the_status_and_checks_it_immediately() -> None:
    task = Member()
    task.check(Call.READY_PROBE, None)
    task.check(Call.LEADER_PROBE, None)
    before = task.status
    effects = task.restart_agent(100.0)
    assert task.status == before
    assert ScheduleCall(Call.READY_PROBE, T1, 100.0) in effects
    assert ScheduleCall(Call.LEADER_PROBE, T1, 100.0) in effects
    task.check(Call.LEADER_PROBE, "replica")
    assert (task.status.is_available, task.status.is_leader) == (True, False)


def test_restarted_agent_remembers_that_an_unready_task_was_healthy() -> None:
    task = Member(HEALTH)
    task.check(Call.PROBE, None)
    task.check(Call.READY_PROBE, "no quorum")
    task.restart_agent(100.0)
    assert task.status.is_unready
    task.check(Call.READY_PROBE, None)
    assert task.status.is_available


@pytest.mark.parametrize(("job_run", "state"), [(0, TaskState.FAILED), (1, TaskState.COMPLETE)])
def test_exit_before_readiness_fails_only_a_long_running_task(
    job_run: int, state: TaskState
) -> None:
    task = Member(job_run=job_run)
    task.ended(0, 1.0)
    assert task.status.state is state


def test_task_that_has_never_been_ready_waits_for_its_kill() -> None:
    task = Member(HEALTH)
    task.machine.assign(at(task.now), replace(task.machine.assignment, staggers_kills=True))
    task.check(Call.PROBE, None)
    task.check(Call.READY_PROBE, "no quorum")
    effects = [task.check(Call.PROBE, "hung") for _ in range(HEALTH.retries)]
    kill_at = task.now + kill_delay_s(task.machine.assignment.task)
    assert effects[-1] == [ScheduleCall(Call.STOP, T1, kill_at)]
    assert task.due(Call.STOP, kill_at) == [task.call(Call.STOP)]
