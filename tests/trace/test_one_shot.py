"""Traces of services that have no restart policy and turn out to run only once."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition
from tests.trace.support.events import stage
from tests.trace.support.one_shot import deploy, finish, init, is_done, live
from tests.trace.support.stacks import after, commands, service, stack_update
from tests.trace.support.stage import Stage

__all__ = ["stage"]


def wait(stage: Stage, duration_s: float) -> None:
    stage.advance(duration_s)
    stage.run()


@pytest.mark.parametrize("runtime_s", [0.0, 3.0])
def test_an_exit_during_the_release_is_final(stage: Stage, runtime_s: float) -> None:
    deploy(stage, init())
    wait(stage, runtime_s)
    finish(stage)
    wait(stage, 600.0)
    assert is_done(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED
    deploy(stage, init())
    assert len(stage.tasks("init")) == 1


def test_a_later_exit_is_restarted_even_if_the_next_task_exits_at_once(stage: Stage) -> None:
    deploy(stage, init())
    wait(stage, 1.0)
    wait(stage, 30.0)
    finish(stage)
    wait(stage, 5.0)
    finish(stage)
    assert len(live(stage)) == 1


def test_scaling_is_not_a_release(stage: Stage) -> None:
    deploy(stage, init())
    wait(stage, 1.0)
    wait(stage, 30.0)
    deploy(stage, replace(init(), labels=(("a", "b"),)))
    finish(stage)
    assert len(live(stage)) == 1


@pytest.mark.parametrize("detail", ["is_exit_unobserved", "has_image_check"])
def test_doubtful_exits_are_restarted(stage: Stage, detail: str) -> None:
    deploy(stage, init())
    changes: dict[str, Any] = {detail: True}
    finish(stage, **changes)
    assert len(live(stage)) == 1


def test_a_retry_may_complete(stage: Stage) -> None:
    deploy(stage, init())
    for _ in range(2):
        wait(stage, 2.0)
        finish(stage, TaskState.FAILED, error="connection refused")
        wait(stage, 5.0)
    finish(stage)
    assert is_done(stage)


def test_each_release_runs_once(stage: Stage) -> None:
    deploy(stage, init())
    finish(stage)
    wait(stage, 600.0)
    deploy(stage, init(2))
    finish(stage)
    wait(stage, 60.0)
    assert is_done(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED
    assert len(stage.tasks("init")) == 2


def test_a_new_replica_runs_once(stage: Stage) -> None:
    deploy(stage, init())
    finish(stage)
    wait(stage, 600.0)
    deploy(stage, init(replicas=2))
    wait(stage, 60.0)
    finish(stage)
    assert is_done(stage)


@pytest.mark.parametrize("condition", [Condition.STARTED, Condition.HEALTHY])
def test_dependents_start(stage: Stage, condition: Condition) -> None:
    deploy(stage, init(), service("web"), dependencies=(after("web", "init", condition),))
    finish(stage)
    wait(stage, 10.0)
    assert commands(stage, "web") == {"1"}
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_adding_a_restart_policy_restarts_a_done_service(stage: Stage) -> None:
    deploy(stage, init())
    finish(stage)
    deploy(stage, init(may_complete=False))
    assert len(live(stage)) == 1
