"""Traces of nodes that return after a silence, perhaps with running tasks."""

from __future__ import annotations

from typing import Any

from skep.domain.rows.nodes import Availability
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Placement, RestartPolicy, ServiceSpec
from skep.manager.resources.core.status import service_view
from tests.trace.support.events import assert_events, stage
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]


def tied(**changes: Any) -> ServiceSpec:
    """A service that may run only on n1."""
    return spec(placement=Placement(constraints=("node.hostname == n1",)), **changes)


def silent(stage: Stage, of: ServiceSpec) -> None:
    """n1 runs the service, and then becomes silent."""
    stage.create(of)
    stage.run()
    stage.events()
    stage.mark_down("n1")
    stage.run()


def test_a_task_that_still_runs_when_its_node_returns_is_kept(stage: Stage) -> None:
    silent(stage, tied())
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


def test_a_task_is_kept_while_its_successor_elsewhere_is_not_healthy(stage: Stage) -> None:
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


def test_a_task_that_was_replaced_stops_when_its_node_returns(stage: Stage) -> None:
    silent(stage, spec())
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


def test_a_successor_is_given_up_only_once_the_worker_has_reported(stage: Stage) -> None:
    """A rebooted machine also returns, but without its tasks."""
    stage.create(tied(restart=RestartPolicy(max_attempts=1)))
    stage.run()
    stage.set_lost_nodes("n1")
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
    silent(stage, tied())
    first = stage.tasks()[0]
    stage.lead()
    stage.run()
    stage.register("n1")
    stage.lead()
    stage.run()
    assert [task.id for task in stage.tasks()] == [first.id]


def test_a_task_outlives_several_losses_of_its_node_and_of_its_successors(stage: Stage) -> None:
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


def test_a_task_whose_successors_were_given_up_is_kept_when_its_node_returns(stage: Stage) -> None:
    stage.create(spec(restart=RestartPolicy(max_attempts=1, delay_ns=0)))
    stage.run()
    first = stage.task("web.1")
    stage.mark_down("n1")
    for _ in range(2):
        stage.settle()
        stage.fail("web.1")
    stage.run()
    stage.advance(60.0)
    assert len(stage.tasks()) == 3, "the restart policy allows no more"
    stage.register("n1")
    stage.run()
    assert [task.id for task in stage.tasks() if task.is_wanted] == [first.id]
    view = service_view(stage.store.tables, stage.service())
    assert view.is_converged
    assert not view.problems


def test_an_update_during_the_loss_of_a_node_replaces_its_tasks(stage: Stage) -> None:
    silent(stage, tied(image="v1"))
    stage.update(tied(image="v2"))
    stage.run()
    stage.register("n1")
    stage.run()
    alive = [task for task in stage.tasks() if not task.is_terminal]
    assert [(task.revision, task.status.state) for task in alive] == [(2, TaskState.RUNNING)]


def test_a_node_drained_while_it_is_away_hands_its_task_over_once_it_is_back(stage: Stage) -> None:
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
