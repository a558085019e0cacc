"""Traces of nodes that return after being down, possibly with their tasks still running."""

from __future__ import annotations

from typing import Any

from skep.domain.rows.nodes import Availability
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Placement, RestartPolicy, ServiceSpec
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import assert_events, stage
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]


def pinned(**changes: Any) -> ServiceSpec:
    """Return a spec for a service that can only run on n1."""
    return spec(placement=Placement(constraints=("node.hostname == n1",)), **changes)


def start_and_lose_node(stage: Stage, service_spec: ServiceSpec) -> None:
    """Start the service on n1, then mark n1 as down."""
    stage.create(service_spec)
    stage.run()
    stage.events()
    stage.mark_down("n1")
    stage.run()


def test_running_task_is_kept_when_node_returns(stage: Stage) -> None:
    start_and_lose_node(stage, pinned())
    stage.register("n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        0.0 web.1b created, to be running
        0.0 web.1b (no suitable node (scheduling constraints not satisfied on 1 node; \
1 node not available for new tasks))
        0.0 web.1b assigned to n1
        0.0 web.1b ready
        0.0 web.1b to be removed
        0.0 web.1b shutdown
        0.0 web.1b forgotten
        """,
    )


def test_task_is_kept_if_replacement_is_not_yet_healthy(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    stage.events()
    stage.mark_down("n1")
    stage.settle()
    stage.report(stage.task("web.1"), TaskState.STARTING)
    stage.register("n1")
    stage.work(lambda _task, _state: None)
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        0.0 web.1b created, to be running
        0.0 web.1b assigned to n2
        0.0 web.1b starting
        0.0 web.1b to be removed
        0.0 web.1b shutdown
        0.0 web.1b forgotten
        """,
    )


def test_replaced_task_stops_when_node_returns(stage: Stage) -> None:
    start_and_lose_node(stage, spec())
    stage.register("n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        0.0 web.1b created, to be running
        0.0 web.1b assigned to n2
        0.0 web.1b running
        0.0 web.1a to stop
        0.0 web.1a shutdown
        """,
    )


def test_replacement_is_kept_until_returning_worker_reports(stage: Stage) -> None:
    """A rebooted machine also returns, but without its tasks."""
    stage.create(pinned(restart=RestartPolicy(max_attempts=1)))
    stage.run()
    stage.kill_node("n1")
    stage.run()
    stage.events()
    stage.register("n1")
    stage.settle()
    assert_events(stage, "0.0 web.1b assigned to n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1a failed (its machine died)
        0.0 web.1b running
        0.0 web.1a to stop
        """,
    )
    assert stage.task("web.1").attempt == 0


def test_a_new_leader_keeps_tasks_that_were_marked_as_lost(stage: Stage) -> None:
    start_and_lose_node(stage, pinned())
    first = stage.tasks()[0]
    stage.lead()
    stage.run()
    stage.register("n1")
    stage.lead()
    stage.run()
    assert [task.id for task in stage.tasks()] == [first.id]


def test_task_survives_repeated_loss_of_its_node_and_its_replacements(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    first = stage.task("web.1")
    for _ in range(3):
        stage.mark_down("n1")
        stage.settle()
        stage.mark_down("n2")
        stage.settle()
        assert len([task for task in stage.tasks() if task.is_wanted]) == 2
        stage.register("n1")
        stage.run()
        stage.register("n2")
        stage.run()
    alive = [task for task in stage.tasks() if not task.is_terminal]
    assert [(task.id, task.is_wanted) for task in alive] == [(first.id, True)]


def test_task_is_kept_when_node_returns_after_replacements_exhaust_attempts(stage: Stage) -> None:
    stage.create(spec(restart=RestartPolicy(max_attempts=1, delay_ns=0)))
    stage.run()
    first = stage.task("web.1")
    stage.mark_down("n1")
    for _ in range(2):
        stage.settle()
        stage.fail("web.1")
    stage.run()
    stage.advance(60.0)
    assert len(stage.tasks()) == 3, "the restart policy allows no more attempts"
    stage.register("n1")
    stage.run()
    assert [task.id for task in stage.tasks() if task.is_wanted] == [first.id]
    view = service_view(stage.store.tables, stage.service())
    assert view.is_converged
    assert not view.problems


def test_update_while_node_is_down_replaces_its_tasks(stage: Stage) -> None:
    start_and_lose_node(stage, pinned(image="v1"))
    stage.update(pinned(image="v2"))
    stage.run()
    stage.register("n1")
    stage.run()
    alive = [task for task in stage.tasks() if not task.is_terminal]
    assert [(task.revision, task.status.state) for task in alive] == [(2, TaskState.RUNNING)]


def test_node_drained_while_down_gives_up_its_task(stage: Stage) -> None:
    stage.register("n3")
    stage.create(spec())
    stage.run()
    stage.mark_down("n1")
    stage.settle()
    stage.set_availability("n1", Availability.DRAIN)
    stage.run()
    stage.register("n1")
    stage.run()
    alive = [task for task in stage.tasks() if not task.is_terminal]
    assert [task.node_id for task in alive] == ["n2"]
