"""Traces of nodes that are lost, drained, paused, removed, or no longer suitable."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Availability
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Placement, RestartPolicy, UpdateOrder, UpdatePolicy
from tests.trace.support.events import assert_events, stage
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]


def test_lost_tasks_are_replaced_immediately_without_using_attempt(stage: Stage) -> None:
    stage.create(spec(replicas=2, restart=RestartPolicy(max_attempts=1)))
    stage.run()
    stage.events()
    stage.kill_node("n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        0.0 web.1b created, to be running
        0.0 web.1b assigned to n2
        0.0 web.1b running
        0.0 web.1a to stop
        """,
    )
    assert stage.task("web.1").attempt == 0
    # The node returns. Its tasks were replaced, and nothing is moved back.
    stage.register("n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1a failed (its machine died)
        """,
    )


def test_drained_task_stops_after_replacement_is_healthy(stage: Stage) -> None:
    stage.create(spec(replicas=2))
    stage.run()
    stage.events()
    stage.set_availability("n1", Availability.DRAIN)
    stage.settle()
    assert_events(
        stage,
        """
        0.0 n1 is set to drain
        0.0 web.1b created, to be running
        0.0 web.1b assigned to n2
        """,
    )
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1b running
        0.0 web.1a to stop
        0.0 web.1a shutdown
        """,
    )


def test_a_paused_node_keeps_its_tasks_and_gets_no_new_ones(stage: Stage) -> None:
    stage.create(spec(replicas=2))
    stage.run()
    stage.events()
    stage.set_availability("n1", Availability.PAUSE)
    stage.update(spec(replicas=3))
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is set to pause
        0.0 web.3a created, to be running
        0.0 web.3a assigned to n2
        0.0 web.3a running
        """,
    )


def test_drain_respects_update_parallelism(stage: Stage) -> None:
    stage.set_availability("n2", Availability.PAUSE)
    stage.create(spec(replicas=3, update=UpdatePolicy(parallelism=2)))
    stage.run()
    stage.set_availability("n2", Availability.ACTIVE)
    stage.events()
    stage.set_availability("n1", Availability.DRAIN)
    stage.settle()
    assert_events(
        stage,
        """
        0.0 n1 is set to drain
        0.0 web.1b created, to be running
        0.0 web.2b created, to be running
        0.0 web.1b assigned to n2
        0.0 web.2b assigned to n2
        """,
    )
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1b running
        0.0 web.2b running
        0.0 web.1a to stop
        0.0 web.2a to stop
        0.0 web.3b created, to be running
        0.0 web.3b assigned to n2
        0.0 web.1a shutdown
        0.0 web.2a shutdown
        0.0 web.3b running
        0.0 web.3a to stop
        0.0 web.3a shutdown
        """,
    )


def test_drained_task_stops_after_deadline_if_no_node_is_available(stage: Stage) -> None:
    stage.set_availability("n2", Availability.PAUSE)
    stage.create(spec(update=UpdatePolicy(healthy_deadline_ns=60 * SECOND_NS)))
    stage.run()
    stage.events()
    stage.set_availability("n1", Availability.DRAIN)
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is set to drain
        0.0 web.1b created, to be running
        0.0 web.1b (no suitable node (2 nodes not available for new tasks))
        """,
    )
    stage.advance(59.9)
    assert_events(stage, "")
    stage.advance(0.2)
    stage.run()
    assert_events(
        stage,
        """
        60.1 web.1a to stop
        60.1 web.1a shutdown
        """,
    )


def test_drained_task_stops_after_deadline_if_replacement_exhausts_attempts(
    stage: Stage,
) -> None:
    stage.create(
        spec(
            restart=RestartPolicy(max_attempts=1, delay_ns=0),
            update=UpdatePolicy(healthy_deadline_ns=60 * SECOND_NS),
        )
    )
    stage.run()
    stage.events()
    stage.set_availability("n1", Availability.DRAIN)
    for _ in range(2):
        stage.settle()
        stage.fail("web.1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is set to drain
        0.0 web.1b created, to be running
        0.0 web.1b assigned to n2
        0.0 web.1b failed (exit 1)
        0.0 web.1b to stop
        0.0 web.1c created, to be running
        0.0 web.1c assigned to n2
        0.0 web.1c failed (exit 1)
        0.0 web.1c to stop
        """,
    )
    stage.advance(60.1)
    stage.run()
    assert_events(
        stage,
        """
        60.1 web.1a to stop
        60.1 web.1a shutdown
        """,
    )


def test_unsatisfiable_constraint_stops_no_task(stage: Stage) -> None:
    """With a misspelled constraint, for example, tasks keep running until a node matches."""
    policy = UpdatePolicy(healthy_deadline_ns=60 * SECOND_NS)
    stage.create(spec(replicas=2, update=policy))
    stage.run()
    stage.events()
    misspelled = Placement(constraints=("node.labels.dsik == ssd",))
    stage.update(spec(replicas=2, update=policy, placement=misspelled))
    stage.run()
    stage.advance(24 * 3600.0)
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1b created, to be running
        0.0 web.1b (no suitable node (scheduling constraints not satisfied on 2 nodes))
        0.0 web.2b created, to be running
        0.0 web.2b (no suitable node (scheduling constraints not satisfied on 2 nodes))
        """,
    )


def test_failed_move_is_retried_later(stage: Stage) -> None:
    """The new constraint selects a node on which the task fails to start."""
    policy = UpdatePolicy(healthy_deadline_ns=60 * SECOND_NS)
    restart = RestartPolicy(max_attempts=1, delay_ns=0)
    stage.create(spec(restart=restart, update=policy))
    stage.run()
    stage.events()
    elsewhere = Placement(constraints=("node.hostname != n1",))
    stage.update(spec(restart=restart, update=policy, placement=elsewhere))
    for _ in range(2):
        stage.settle()
        stage.fail("web.1")
    stage.run()
    stage.advance(59.9)
    stage.events()
    stage.advance(0.2)
    stage.run()
    assert_events(
        stage,
        """
        60.1 web.1d created, to be running
        60.1 web.1d assigned to n2
        60.1 web.1d running
        60.1 web.1a to stop
        60.1 web.1a shutdown
        """,
    )


def test_corrected_constraint_moves_task_immediately(stage: Stage) -> None:
    """This holds even though a move to another node has just failed."""
    stage.register("n3")
    restart = RestartPolicy(max_attempts=1, delay_ns=0)
    stage.create(spec(restart=restart))
    stage.run()
    stage.update(spec(restart=restart, placement=Placement(constraints=("node.hostname == n2",))))
    for _ in range(2):
        stage.settle()
        stage.fail("web.1")
    stage.run()
    stage.events()
    stage.advance(1.0)
    stage.update(spec(restart=restart, placement=Placement(constraints=("node.hostname == n3",))))
    stage.run()
    assert_events(
        stage,
        """
        1.0 web.1d created, to be running
        1.0 web.1d assigned to n3
        1.0 web.1d running
        1.0 web.1a to stop
        1.0 web.1a shutdown
        """,
    )


def test_replicas_above_per_node_limit_move_start_first(stage: Stage) -> None:
    stage.set_availability("n2", Availability.PAUSE)
    stage.create(spec(replicas=3))
    stage.run()
    stage.set_availability("n2", Availability.ACTIVE)
    stage.events()
    stage.update(spec(replicas=3, placement=Placement(max_replicas_per_node=2)))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.3b created, to be running
        0.0 web.3b assigned to n2
        0.0 web.3b running
        0.0 web.3a to stop
        0.0 web.3a shutdown
        """,
    )


def test_task_that_does_not_stop_blocks_slot_until_timeout(stage: Stage) -> None:
    stage.create(spec(stop_grace_ns=2 * SECOND_NS))
    stage.run()
    stage.events()
    # The latest spec determines how long the old task may take: 20 s to drain and 20 s to exit.
    stage.update(spec(image="v2", stop_grace_ns=20 * SECOND_NS))
    stage.settle()
    stage.report(stage.task("web.1"), TaskState.READY)
    stage.settle()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.1b created, to be ready
        0.0 web.1b assigned to n1
        0.0 web.1b ready
        0.0 web.1a to stop
        """,
    )
    stage.advance(69.9)
    assert_events(stage, "")
    stage.advance(0.2)
    assert_events(
        stage,
        """
        70.1 web.1b to run
        """,
    )


def test_task_moves_when_node_loses_label(stage: Stage) -> None:
    stage.label("n1", disk="ssd")
    stage.create(spec(placement=Placement(constraints=("node.labels.disk == ssd",))))
    stage.run()
    stage.events()
    stage.label("n1", disk="spinning")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is labelled {'disk': 'spinning'}
        0.0 web.1b created, to be running
        0.0 web.1b (no suitable node (scheduling constraints not satisfied on 2 nodes))
        """,
    )
    stage.label("n2", disk="ssd")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n2 is labelled {'disk': 'ssd'}
        0.0 web.1b assigned to n2
        0.0 web.1b running
        0.0 web.1a to stop
        0.0 web.1a shutdown
        """,
    )


def test_new_constraint_moves_only_violating_tasks(stage: Stage) -> None:
    stage.label("n1", disk="ssd")
    stage.create(spec(replicas=2))
    stage.run()
    stage.events()
    stage.update(spec(replicas=2, placement=Placement(constraints=("node.labels.disk == ssd",))))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.2b created, to be running
        0.0 web.2b assigned to n1
        0.0 web.2b running
        0.0 web.2a to stop
        0.0 web.2a shutdown
        """,
    )


def test_tasks_of_a_removed_node_are_replaced(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    stage.events()
    stage.kill_node("n1")
    stage.remove_node("n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        0.0 n1 is removed
        0.0 web.1a orphaned (node n1 was removed)
        0.0 web.1a to stop
        0.0 web.1b created, to be running
        0.0 web.1b assigned to n2
        0.0 web.1b running
        """,
    )


def test_new_task_waits_for_predecessor_of_lost_task(stage: Stage) -> None:
    """Its direct predecessor is on a lost node, but the task before that is still stopping."""
    stage.create(spec())
    stage.run()
    stage.set_availability("n1", Availability.PAUSE)
    stage.update(spec(image="v2"))
    stage.settle()
    stage.register("n3")
    stage.events()
    stage.kill_node("n2")
    stage.settle()
    assert_events(
        stage,
        """
        0.0 n2 is down
        0.0 web.1b to stop
        0.0 web.1c created, to be ready
        0.0 web.1c assigned to n3
        """,
    )
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1c ready
        0.0 web.1a to stop
        0.0 web.1a shutdown
        0.0 web.1c to run
        0.0 web.1c running
        """,
    )


def test_drained_replacement_is_replaced_only_after_oldest_task_stops(
    stage: Stage,
) -> None:
    """Otherwise, three tasks of the same slot would be running."""
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST)
    stage.register("n3")
    stage.create(spec(image="v1", update=policy))
    stage.run()
    stage.set_availability("n1", Availability.PAUSE)
    stage.update(spec(image="v2", update=policy))
    stage.settle()
    stage.events()
    stage.set_availability("n2", Availability.DRAIN)
    stage.report(stage.task("web.1"), TaskState.RUNNING)
    stage.settle()
    assert_events(
        stage,
        """
        0.0 n2 is set to drain
        0.0 web.1b running
        0.0 web.1a to stop
        0.0 web.1c created, to be ready
        0.0 web.1c assigned to n3
        """,
    )
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1a shutdown
        0.0 web.1c ready
        0.0 web.1c to run
        0.0 web.1c running
        0.0 web.1b to stop
        0.0 web.1b shutdown
        """,
    )


def test_expired_task_with_failed_replacement_stops_before_next_starts(
    stage: Stage,
) -> None:
    """A single pass finds both that the drain deadline has passed and that the replacement
    failed.
    """
    stage.register("n3")
    policy = UpdatePolicy(healthy_deadline_ns=60 * SECOND_NS)
    stage.create(spec(restart=RestartPolicy(delay_ns=0), update=policy))
    stage.run()
    stage.set_availability("n1", Availability.DRAIN)
    stage.settle()
    stage.events()
    stage.clock.advance(60.1)
    stage.fail("web.1")
    stage.settle()
    assert_events(
        stage,
        """
        60.1 web.1b failed (exit 1)
        60.1 web.1a to stop
        60.1 web.1b to stop
        60.1 web.1c created, to be ready
        60.1 web.1c assigned to n2
        """,
    )
