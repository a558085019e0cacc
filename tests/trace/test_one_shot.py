"""Traces of services that have no restart policy and turn out to run only once."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.session import TaskReport
from skep.domain.rows.objects import Task
from skep.domain.rows.problems import Phase
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import RestartPolicy, ServiceSpec, StackSpec
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import stage
from tests.trace.support.stage import Stage, spec
from tests.trace.test_stack_order import after, commands, service, update

__all__ = ["stage"]


def init(release: int = 1, *, may_complete: bool = True, **changes: Any) -> ServiceSpec:
    restart = RestartPolicy(may_complete=may_complete)
    return spec("init", command=("init", str(release)), restart=restart, **changes)


def deploy(stage: Stage, *services: ServiceSpec, **changes: Any) -> None:
    stage.deploy(StackSpec(name="shop", services=services, **changes))
    stage.run()


def live(stage: Stage) -> list[Task]:
    return [task for task in stage.tasks("init") if not task.is_terminal]


def finish(stage: Stage, state: TaskState = TaskState.COMPLETE, **changes: Any) -> None:
    [task] = live(stage)
    assert task.status.state is TaskState.RUNNING
    status = replace(task.status, state=state, counter=task.status.counter + 1, **changes)
    assert task.node_id is not None
    stage.workers[task.node_id].statuses[task.id] = status
    stage.send(task.node_id, TaskReport(task_id=task.id, status=status))
    stage.run()


def wait(stage: Stage, duration_s: float) -> None:
    stage.advance(duration_s)
    stage.run()


def is_done(stage: Stage) -> bool:
    view = service_view(stage.store.tables, stage.service("init"))
    return view.phase is Phase.COMPLETED and not live(stage)


@pytest.mark.parametrize("runtime_s", [0.0, 3.0])
def test_an_exit_during_the_release_is_final(stage: Stage, runtime_s: float) -> None:
    deploy(stage, init())
    wait(stage, runtime_s)
    finish(stage)
    wait(stage, 600.0)
    assert is_done(stage)
    assert update(stage).state is UpdateState.COMPLETED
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
    assert update(stage).state is UpdateState.COMPLETED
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
    assert update(stage).state is UpdateState.COMPLETED


def test_adding_a_restart_policy_restarts_a_done_service(stage: Stage) -> None:
    deploy(stage, init())
    finish(stage)
    deploy(stage, init(may_complete=False))
    assert len(live(stage)) == 1
