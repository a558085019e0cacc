"""Tests for when a task's hooks run and how their failures are handled."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import HealthCheck
from skep.explain.conditions import describe_status
from skep.worker.core.events import Call, ScheduleCall
from skep.worker.core.hooks import PRE_STOP_TIMEOUT_MESSAGE
from skep.worker.engine.protocol import ExistingState
from tests.unit.worker.core.drivers import T1, Driver, transitions
from tests.unit.worker.fakes import HEALTH, assignment
from tests.unit.worker.play import at, existing

S = TaskState
HOOK = (Hook(command=("hook",)),)
STEP = (Hook(command=("step",), is_per_replica=True),)


def task_with(
    health: HealthCheck | None = None, run: int = 0, state: TaskState = S.ASSIGNED, **hooks: Any
) -> Driver:
    assigned = assignment(health=health)
    spec = replace(assigned.spec.task, run=replace(assigned.spec.task.run, **hooks))
    task = replace(assigned.task, run=run)
    return Driver(replace(assigned, task=task, spec=replace(assigned.spec, task=spec)), state)


def ready_task(**kwargs: Any) -> Driver:
    task = task_with(**kwargs)
    task.begin()
    task.done(Call.PREPARE)
    return task


def running_task(**kwargs: Any) -> Driver:
    task = ready_task(**kwargs)
    task.started()
    assert task.status.state is S.RUNNING
    return task


# ----------------------------------------------------------------------------------- startup


def test_per_replica_pre_start_hooks_run_before_start() -> None:
    task = task_with(pre_start=(*HOOK, *STEP))
    task.begin()
    assert task.done(Call.PREPARE)[-1] == task.call(Call.PRE_START)
    assert describe_status(task.status) == "pre_start is running"
    assert task.done(Call.PRE_START) == [task.call(Call.START)]
    assert (task.status.state, describe_status(task.status)) == (S.STARTING, "starting")


def test_per_revision_pre_start_hooks_are_not_run_by_task() -> None:
    task = task_with(pre_start=HOOK)
    task.begin()
    assert task.done(Call.PREPARE)[-1] == task.call(Call.START)


def test_failed_pre_start_hook_fails_task_without_starting_it() -> None:
    task = ready_task(pre_start=STEP)
    assert task.failed(Call.PRE_START, "no space") == [task.call(Call.STOP)]
    assert task.done(Call.STOP) == transitions("a hook failed", S.STARTING, S.FAILED)
    assert (task.status.error, task.status.cause) == ("no space", None)


def test_retried_start_does_not_repeat_pre_start_hooks() -> None:
    task = ready_task(pre_start=STEP)
    task.done(Call.PRE_START)
    task.failed(Call.START, "busy", is_retryable=True)
    assert task.due(Call.START, 0.5) == [task.call(Call.START)]


@pytest.mark.parametrize("health", [None, HEALTH])
def test_a_task_is_healthy_only_after_its_hooks(health: HealthCheck | None) -> None:
    task = ready_task(health=health, post_start=HOOK)
    assert task.started() == [task.call(Call.WAIT), task.call(Call.POST_START)]
    assert (task.status.state, describe_status(task.status)) == (
        S.STARTING,
        "post_start is running",
    )
    assert task.status.pid == 101
    effects = task.done(Call.POST_START, 5.0)
    if health is None:
        assert effects == transitions("started", S.STARTING, S.RUNNING)
    else:
        # Health checks and the start period begin only now.
        assert effects == [ScheduleCall(Call.PROBE, T1, 5.1)]
        task.due(Call.PROBE, 5.5)
        assert task.record_result(None, 5.5)[0] == transitions("healthy", S.STARTING, S.RUNNING)[0]


def test_failed_post_start_hook_fails_task() -> None:
    task = ready_task(post_start=HOOK)
    task.started()
    assert task.failed(Call.POST_START, "post_start failed: exit code 5") == [task.call(Call.STOP)]
    task.ended(143)
    assert task.done(Call.STOP) == transitions("a hook failed", S.STARTING, S.FAILED)
    assert task.status.error == "post_start failed: exit code 5"


@pytest.mark.parametrize(
    ("run", "code", "state"), [(1, 0, S.COMPLETE), (1, 3, S.FAILED), (0, 0, S.FAILED)]
)
def test_process_exits_before_post_start_hooks_finish(
    run: int, code: int, state: TaskState
) -> None:
    """A job completes when its process exits, but a service task fails: it was never healthy."""
    task = ready_task(run=run, post_start=HOOK)
    task.started()
    task.failed(Call.POST_START, "the task's main process has exited", is_retryable=True)
    task.ended(code)
    assert task.status.state is state


@pytest.mark.parametrize("is_failed", [True, False])
def test_hook_result_after_process_exit_is_ignored(*, is_failed: bool) -> None:
    task = ready_task(post_start=HOOK, health=HEALTH)
    task.started()
    task.ended(1)
    before = task.status
    if is_failed:
        error = "the task's main process has exited"
        assert task.failed(Call.POST_START, error, is_retryable=True) == []
    else:
        assert task.done(Call.POST_START) == []
    assert task.status == before


# ---------------------------------------------------------------------------------- shutdown


def test_stop_signal_is_sent_after_pre_stop_hooks() -> None:
    task = running_task(pre_stop=HOOK)
    assert task.want(DesiredState.SHUTDOWN) == [
        task.call(Call.PRE_STOP),
        ScheduleCall(Call.STOP, T1, 10.0),
    ]
    assert task.done(Call.PRE_STOP, 3.0) == [task.call(Call.STOP)]
    task.ended(143)
    task.done(Call.STOP)
    assert (task.status.state, task.status.error) == (S.SHUTDOWN, "")


def test_failed_pre_stop_hook_is_only_a_warning() -> None:
    task = running_task(pre_stop=HOOK)
    task.want(DesiredState.SHUTDOWN)
    assert task.failed(Call.PRE_STOP, "exit code 5", is_retryable=True) == [task.call(Call.STOP)]
    task.ended(0)
    task.done(Call.STOP)
    assert (task.status.state, task.status.error) == (S.SHUTDOWN, "exit code 5")


def test_pre_stop_hook_is_limited_to_grace_period() -> None:
    task = running_task(pre_stop=HOOK)
    task.want(DesiredState.SHUTDOWN)
    old = task.machine.assignment
    run = replace(old.spec.task.run, stop_grace_ns=4 * SECOND_NS)
    latest = replace(old, spec=replace(old.spec, task=replace(old.spec.task, run=run)))
    assert task.machine.assign(at(1.0), latest) == [ScheduleCall(Call.STOP, T1, 4.0)]
    assert task.due(Call.STOP, 4.0) == [task.call(Call.STOP)]
    task.ended(0)
    task.done(Call.STOP)
    assert (task.status.state, task.status.error) == (S.SHUTDOWN, PRE_STOP_TIMEOUT_MESSAGE)


def test_pre_stop_hooks_are_skipped_after_process_exits() -> None:
    task = running_task(pre_stop=HOOK)
    assert task.ended(0) == transitions("process exited", S.RUNNING, S.COMPLETE)
    task.acknowledge()
    assert task.want(DesiredState.REMOVE) == [task.call(Call.REMOVE)]


def test_process_may_exit_during_pre_stop_hook() -> None:
    task = running_task(pre_stop=HOOK)
    task.want(DesiredState.SHUTDOWN)
    assert task.ended(0) == transitions("stopped", S.RUNNING, S.SHUTDOWN)


def test_unhealthy_task_runs_pre_stop_hooks() -> None:
    task = ready_task(health=HEALTH, pre_stop=HOOK)
    task.started()
    for now in (2.0, 3.0):
        task.due(Call.PROBE, now)
        effects = task.record_result("sick", now)
        task.machine._calls.due.pop(Call.PROBE, None)
        task.machine._calls.due[Call.PROBE] = now + 1.0
    assert effects[0] == task.call(Call.PRE_STOP)


def test_urgent_stop_skips_pre_stop_hooks() -> None:
    task = running_task(pre_stop=HOOK)
    task.want(DesiredState.SHUTDOWN)
    assert task.machine.fence(at(1.0), "no leader") == [task.call(Call.STOP)]
    task.failed(Call.STOP, "busy", 1.0, is_retryable=True)
    assert task.due(Call.STOP, 1.5) == [task.call(Call.STOP)]


def test_task_that_may_have_been_replaced_skips_pre_stop_hooks() -> None:
    task = running_task(pre_stop=HOOK)
    stop = task.call(Call.STOP)
    assert task.machine.fence(at(0.0), "no leader") == [stop]
    assert task.machine.should_stop


# ----------------------------------------------------------------------------- agent restart


def test_interrupted_hooks_are_resumed() -> None:
    """The engine tracks which hooks have already run."""
    task = task_with(pre_start=STEP, state=S.STARTING)
    engine_task = existing("t1", ExistingState.PREPARED)
    assert task.begin(existing=engine_task) == [task.call(Call.PRE_START)]
    task = task_with(post_start=HOOK, state=S.STARTING)
    engine_task = existing("t1", ExistingState.RUNNING)
    assert task.begin(existing=engine_task) == [task.call(Call.WAIT), task.call(Call.POST_START)]
    task = task_with(post_start=HOOK, state=S.RUNNING)
    assert task.begin(existing=engine_task) == [task.call(Call.WAIT)]


def test_hook_that_is_added_after_the_stop_signal_does_not_run() -> None:
    task = running_task()
    task.want(DesiredState.SHUTDOWN)
    task.machine.assign(at(0.5), task_with(pre_stop=HOOK).machine.assignment)
    task.failed(Call.STOP, "busy", 1.0, is_retryable=True)
    assert task.due(Call.STOP, 1.5) == [task.call(Call.STOP)]
