"""Traces of individual tasks that a user restarts.

A serving task keeps running until its replacement is ready.
"""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import Port, PortMode, Resources, ServiceMode
from tests.trace.support.events import assert_events, running, stage, status_of
from tests.trace.support.stage import Behavior, Stage, spec

__all__ = ["stage"]

# In the first two cases, the old and the new task do not fit on the same node.
KINDS: dict[str, dict[str, Any]] = {
    "memory": {"reservations": Resources(memory_bytes=5 << 30)},
    "host port": {"ports": (Port(target=80, published=8080, mode=PortMode.HOST),)},
    "global": {"mode": ServiceMode.GLOBAL, "replicas": 1},
    "plain": {},
    "exclusive": {"stop_after_disconnect_ns": 10 * SECOND_NS},
}


def without_image(_: Task, state: TaskState | None) -> TaskState | None:
    """Simulate an image that has been deleted from its registry."""
    return TaskState.REJECTED if state is TaskState.READY else state


def slow(_: Task, state: TaskState | None) -> TaskState | None:
    """Simulate workers that are still pulling the image."""
    return None if state is TaskState.READY else state


def run_ten_minutes(stage: Stage, behave: Behavior) -> int:
    """Run the cluster for ten minutes, and return the minimum number of running tasks."""
    minimum = len(running(stage))
    for _ in range(10):
        stage.settle()
        while stage.work(behave):
            stage.settle()
            minimum = min(minimum, len(running(stage)))
        stage.advance(60.0)
    return minimum


def test_restarted_task_serves_until_replacement_is_ready(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    stage.events()
    stage.restart_task("web.1")
    assert run_ten_minutes(stage, slow) == 1
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1b created, to be ready
        0.0 web.1b assigned to n1
        600.0 web.1b ready
        600.0 web.1a to stop
        600.0 web.1a shutdown
        600.0 web.1b to run
        600.0 web.1b running
        """,
    )


@pytest.mark.parametrize("kind", KINDS)
def test_restart_with_missing_image_stops_nothing(stage: Stage, kind: str) -> None:
    stage.create(spec(image="v1", **{"replicas": 2, **KINDS[kind]}))
    stage.run()
    old = stage.tasks()[0]
    new = stage.restart_task(old.id)
    assert run_ten_minutes(stage, without_image) == 2
    assert stage.store.tables.get(Task, old.id).is_wanted
    assert not stage.store.tables.get(Task, new.id).is_wanted
    stage.restart_task(old.id)
    stage.run()
    assert not stage.store.tables.get(Task, old.id).is_wanted
    assert running(stage) == [1, 1]


def test_task_that_fails_during_restart_gets_prepared_replacement(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    old, new = stage.task("web.1"), stage.restart_task("web.1")
    run_ten_minutes(stage, slow)
    stage.report(old, TaskState.FAILED, "exit 1")
    stage.run()
    assert [task.id for task in stage.tasks() if task.is_wanted] == [new.id]
    assert running(stage) == [1]


def test_restart_stops_non_serving_task_immediately(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.settle()
    old = stage.task("web.1")
    assert stage.restart_task("web.1").id == old.id
    assert not stage.store.tables.get(Task, old.id).is_wanted
    stage.run()
    assert running(stage) == [1]


def test_restart_is_idempotent(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    old = stage.task("web.1")
    assert stage.restart_task(old.id).id == stage.restart_task(old.id).id
    stage.run()
    assert len(stage.tasks()) == 2


def test_task_drained_during_restart_serves_until_replacement_runs(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    stage.restart_task("web.1")
    run_ten_minutes(stage, slow)
    stage.events()
    stage.set_availability("n1", Availability.DRAIN)
    stage.run()
    assert_events(
        stage,
        """
        600.0 n1 is set to drain
        600.0 web.1b to be removed
        600.0 web.1c created, to be running
        600.0 web.1c assigned to n2
        600.0 web.1b shutdown
        600.0 web.1c running
        600.0 web.1a to stop
        600.0 web.1b forgotten
        600.0 web.1a shutdown
        """,
    )


def test_restart_is_abandoned_if_replacement_node_is_lost(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    old = stage.task("web.1")
    stage.set_availability("n1", Availability.PAUSE)
    stage.restart_task("web.1")
    run_ten_minutes(stage, slow)
    stage.kill_node("n2")
    stage.run()
    assert [task.id for task in stage.tasks() if task.is_wanted] == [old.id]


def test_restarted_tasks_keep_their_revision_during_paused_update(stage: Stage) -> None:
    stage.create(spec(image="v1", replicas=3))
    stage.run()
    stage.update(spec(image="v2", replicas=3))
    stage.run()
    stage.fail("web.1")
    stage.run()
    assert status_of(stage).state is UpdateState.PAUSED
    stage.advance(10)
    stage.run()
    before = running(stage)
    for task in stage.tasks():
        if task.is_wanted:
            stage.restart_task(task.id)
    stage.run()
    assert running(stage) == before
