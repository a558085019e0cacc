"""Traces of updates whose new tasks are prepared before the old ones stop."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    FailureAction,
    Port,
    PortMode,
    Resources,
    RestartPolicy,
    ServiceMode,
    UpdateOrder,
    UpdatePolicy,
)
from tests.trace.support.events import assert_events, running, stage, status_of
from tests.trace.support.stage import Behavior, Stage, spec

__all__ = ["stage"]

# In the first two cases, the old and the new task do not fit on the same node.
KINDS: dict[str, dict[str, Any]] = {
    "memory": {"reservations": Resources(memory_bytes=5 << 30)},
    "host port": {"ports": (Port(target=80, published=8080, mode=PortMode.HOST),)},
    "global": {"mode": ServiceMode.GLOBAL, "replicas": 1},
    "plain": {},
}
ENDS = {
    FailureAction.PAUSE: UpdateState.PAUSED,
    FailureAction.ROLLBACK: UpdateState.ROLLBACK_COMPLETED,
    FailureAction.CONTINUE: UpdateState.COMPLETED,
}


def without_image(task: Task, state: TaskState | None) -> TaskState | None:
    """Simulate workers that cannot prepare revision 2."""
    is_next = state in (TaskState.READY, TaskState.RUNNING) and task.healthy_at_ns is None
    return TaskState.REJECTED if task.revision == 2 and is_next else state


def slow(task: Task, state: TaskState | None) -> TaskState | None:
    """Simulate workers that are still pulling the image of revision 2."""
    return None if task.revision == 2 and state is TaskState.READY else state


def run_for(stage: Stage, seconds: int, behave: Behavior | None = None) -> int:
    """Run the cluster for `seconds`, and return the minimum number of running tasks."""
    minimum = len(running(stage))
    for _ in range(seconds):
        stage.settle()
        while stage.work(behave):
            stage.settle()
            minimum = min(minimum, len(running(stage)))
        stage.advance(1.0)
    return minimum


@pytest.mark.parametrize("action", FailureAction)
@pytest.mark.parametrize("parallelism", [0, 1, 2])
@pytest.mark.parametrize("kind", KINDS)
def test_a_release_whose_image_is_missing_stops_no_task(
    stage: Stage, kind: str, parallelism: int, action: FailureAction
) -> None:
    policy = UpdatePolicy(parallelism=parallelism, failure_action=action)
    changes = {"replicas": 2, "restart": RestartPolicy(delay_ns=0), "update": policy, **KINDS[kind]}
    stage.create(spec(image="v1", **changes))
    stage.run()
    stage.update(spec(image="typo", **changes))
    assert run_for(stage, 30, without_image) == 2
    assert running(stage) == [1, 1]
    assert status_of(stage).state is ENDS[action]
    stage.update(spec(image="v2", **changes))
    run_for(stage, 30)
    assert running(stage) == [stage.service().task_revision] * 2
    assert status_of(stage).state is UpdateState.COMPLETED


def test_the_old_task_serves_while_the_image_is_pulled(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    stage.update(spec(image="v2"))
    assert run_for(stage, 200, slow) == 1
    assert status_of(stage).state is UpdateState.UPDATING
    stage.events()
    stage.run()
    assert_events(
        stage,
        """
        200.2 web.1b ready
        200.2 web.1a to stop
        200.2 web.1a shutdown
        200.2 web.1b to run
        200.2 web.1b running
        """,
    )


def test_image_pull_that_never_finishes_fails_at_deadline(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    stage.update(spec(image="v2", update=UpdatePolicy(healthy_deadline_ns=20 * SECOND_NS)))
    assert run_for(stage, 90, slow) == 1
    assert status_of(stage).state is UpdateState.PAUSED
    assert running(stage) == [1]
    assert [task.revision for task in stage.tasks() if task.is_wanted] == [1]


def test_update_recovers_when_registry_returns(stage: Stage) -> None:
    """The failure action is `continue`, so every slot is retried."""
    policy = UpdatePolicy(failure_action=FailureAction.CONTINUE)
    stage.create(spec(replicas=2, image="v1", update=policy))
    stage.run()
    stage.update(spec(replicas=2, image="v2", update=policy))
    assert run_for(stage, 60, without_image) == 2
    assert run_for(stage, 60) == 1
    assert running(stage) == [2, 2]


def test_losing_node_of_prepared_task_does_not_affect_old_task(stage: Stage) -> None:
    stage.set_availability("n2", Availability.PAUSE)
    stage.create(spec(image="v1"))
    stage.run()
    stage.set_availability("n2", Availability.ACTIVE)
    stage.set_availability("n1", Availability.PAUSE)
    stage.update(spec(image="v2"))
    run_for(stage, 3, slow)
    stage.register("n3")
    stage.events()
    stage.kill_node("n2")
    stage.run()
    assert_events(
        stage,
        """
        3.0 n2 is down
        3.0 web.1b to stop
        3.0 web.1c created, to be ready
        3.0 web.1c assigned to n3
        3.0 web.1c ready
        3.0 web.1a to stop
        3.0 web.1a shutdown
        3.0 web.1c to run
        3.0 web.1c running
        """,
    )


def test_slot_prepared_ahead_restarts_on_old_revision_if_its_task_fails(
    stage: Stage,
) -> None:
    policy = UpdatePolicy(delay_ns=60 * SECOND_NS)
    restart = RestartPolicy(delay_ns=0)
    stage.create(spec(replicas=3, image="v1", restart=restart))
    stage.run()
    stage.update(spec(replicas=3, image="v2", restart=restart, update=policy))
    stage.run()
    assert running(stage) == [1, 1, 2]
    stage.events()
    old = next(task for task in stage.tasks() if task.slot == 2 and task.revision == 1)
    stage.report(old, TaskState.FAILED, "exit 1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.2a failed (exit 1)
        0.0 web.2b to stop
        0.0 web.3b created, to be ready
        0.0 web.3b assigned to n2
        0.0 web.2a to stop
        0.0 web.2c created, to be ready
        0.0 web.2c assigned to n2
        0.0 web.2b shutdown
        0.0 web.3b ready
        0.0 web.2c ready
        0.0 web.2c to run
        0.0 web.2c running
        """,
    )
    assert running(stage) == [1, 1, 2]
    run_for(stage, 200)
    assert running(stage) == [2, 2, 2]


def test_newer_update_replaces_task_that_is_still_preparing(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    stage.update(spec(image="v2"))
    run_for(stage, 3, slow)
    stage.events()
    stage.update(spec(image="v3"))
    stage.run()
    assert_events(
        stage,
        """
        3.0 web.1b to stop
        3.0 web.1c created, to be ready
        3.0 web.1c assigned to n1
        3.0 web.1b shutdown
        3.0 web.1c ready
        3.0 web.1a to stop
        3.0 web.1a shutdown
        3.0 web.1c to run
        3.0 web.1c running
        """,
    )


def test_paused_update_removes_prepared_tasks(stage: Stage) -> None:
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    stage.update(spec(replicas=3, image="v2"))
    stage.run()
    stage.fail("web.1")
    stage.run()
    assert status_of(stage).state is UpdateState.PAUSED
    desired = [(task.slot, task.revision) for task in stage.tasks() if task.is_wanted]
    assert desired == [(1, 2), (2, 1), (3, 1)]


def test_resumed_update_gives_each_slot_its_full_deadline(stage: Stage) -> None:
    """The slot failed earlier, and updating the other slots takes longer than its deadline."""
    policy = UpdatePolicy(
        order=UpdateOrder.START_FIRST,
        delay_ns=60 * SECOND_NS,
        healthy_deadline_ns=20 * SECOND_NS,
        max_failure_ratio=0.5,
    )
    restart = RestartPolicy(max_attempts=1)
    changes: dict[str, Any] = {"replicas": 2, "restart": restart, "update": policy}
    stage.create(spec(image="v1", **changes))
    stage.run()
    stage.update(spec(image="v2", **changes))
    run_for(stage, 100, without_image)
    assert status_of(stage).failed_slots == (1, 2)
    stage.update(spec(image="v2", **changes))
    run_for(stage, 200)
    assert status_of(stage).state is UpdateState.COMPLETED
    assert status_of(stage).failed_slots == ()
    assert running(stage) == [2, 2]
