"""Traces of single tasks that a user restarts. Those that serve continue until their successors are
ready."""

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
from tests.trace.support.stage import Behaviour, Stage, spec

__all__ = ["stage"]

# In the first two cases no node has room for the old task beside the new one.
KINDS: dict[str, dict[str, Any]] = {
    "memory": {"reservations": Resources(memory_bytes=5 << 30)},
    "host port": {"ports": (Port(target=80, published=8080, mode=PortMode.HOST),)},
    "global": {"mode": ServiceMode.GLOBAL, "replicas": 1},
    "plain": {},
    "never twice": {"stop_after_disconnect_ns": 10 * SECOND_NS},
}


def without_image(_: Task, state: TaskState | None) -> TaskState | None:
    """The image is gone from its registry."""
    return TaskState.REJECTED if state is TaskState.READY else state


def slow(_: Task, state: TaskState | None) -> TaskState | None:
    """The workers still pull the image."""
    return None if state is TaskState.READY else state


def go(stage: Stage, behave: Behaviour) -> int:
    """Let ten minutes pass. Returns the fewest tasks that were running meanwhile."""
    least = len(running(stage))
    for _ in range(10):
        stage.settle()
        while stage.work(behave):
            stage.settle()
            least = min(least, len(running(stage)))
        stage.advance(60.0)
    return least


def test_a_restarted_task_serves_until_its_successor_is_ready(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    stage.events()
    stage.restart_task("web.1")
    assert go(stage, slow) == 1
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
def test_a_restart_whose_image_is_gone_stops_nothing(stage: Stage, kind: str) -> None:
    stage.create(spec(image="v1", **{"replicas": 2, **KINDS[kind]}))
    stage.run()
    old = stage.tasks()[0]
    new = stage.restart_task(old.id)
    assert go(stage, without_image) == 2
    assert stage.store.tables.get(Task, old.id).is_wanted
    assert not stage.store.tables.get(Task, new.id).is_wanted
    stage.restart_task(old.id)
    stage.run()
    assert not stage.store.tables.get(Task, old.id).is_wanted
    assert running(stage) == [1, 1]


def test_a_task_that_fails_while_its_successor_gets_ready_is_replaced_by_it(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    old, new = stage.task("web.1"), stage.restart_task("web.1")
    go(stage, slow)
    stage.report(old, TaskState.FAILED, "exit 1")
    stage.run()
    assert [task.id for task in stage.tasks() if task.is_wanted] == [new.id]
    assert running(stage) == [1]


def test_a_task_that_does_not_serve_is_stopped_at_once(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.settle()
    old = stage.task("web.1")
    assert stage.restart_task("web.1").id == old.id
    assert not stage.store.tables.get(Task, old.id).is_wanted
    stage.run()
    assert running(stage) == [1]


def test_a_restart_is_asked_for_twice(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    old = stage.task("web.1")
    assert stage.restart_task(old.id).id == stage.restart_task(old.id).id
    stage.run()
    assert len(stage.tasks()) == 2


def test_a_task_of_a_drained_node_runs_until_its_successor_does(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    stage.restart_task("web.1")
    go(stage, slow)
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


def test_a_successor_whose_node_is_lost_is_given_up(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    old = stage.task("web.1")
    stage.set_availability("n1", Availability.PAUSE)
    stage.restart_task("web.1")
    go(stage, slow)
    stage.set_lost_nodes("n2")
    stage.run()
    assert [task.id for task in stage.tasks() if task.is_wanted] == [old.id]


def test_a_paused_update_keeps_each_release_when_tasks_are_restarted(stage: Stage) -> None:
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
