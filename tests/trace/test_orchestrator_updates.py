"""Traces of simple updates: one task at a time, stop first."""

from __future__ import annotations

from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Resources, RestartPolicy, UpdatePolicy
from tests.trace.support.events import assert_events, stage
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]

GIB = 1 << 30
UNWATCHED = UpdatePolicy(monitor_ns=0)


def test_a_changed_spec_is_rolled_out_one_at_a_time_stop_first(stage: Stage) -> None:
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    stage.events()
    stage.update(spec(replicas=3, image="v2", update=UNWATCHED))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.1b created, to be ready
        0.0 web.1b assigned to n1
        0.0 web.1b ready
        0.0 web.1a to stop
        0.0 web.2b created, to be ready
        0.0 web.2b assigned to n2
        0.0 web.1a shutdown
        0.0 web.2b ready
        0.0 web.1b to run
        0.0 web.1b running
        0.0 web.2a to stop
        0.0 web.3b created, to be ready
        0.0 web.3b assigned to n1
        0.0 web.2a shutdown
        0.0 web.3b ready
        0.0 web.2b to run
        0.0 web.2b running
        0.0 web.3a to stop
        0.0 web.3a shutdown
        0.0 web.3b to run
        0.0 web.3b running
        0.0 web completed: update completed
        """,
    )


def test_newer_spec_supersedes_stuck_update(stage: Stage) -> None:
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    stage.events()
    stage.update(spec(replicas=2, image="v2", reservations=Resources(memory_bytes=64 * GIB)))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.1b created, to be ready
        0.0 web.1b (no suitable node (insufficient resources on 2 nodes))
        """,
    )
    stage.update(spec(replicas=2, image="v3", update=UNWATCHED))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1b to stop shutdown
        0.0 web.1c created, to be ready
        0.0 web.1c assigned to n1
        0.0 web.1c ready
        0.0 web.1a to stop
        0.0 web.2b created, to be ready
        0.0 web.2b assigned to n2
        0.0 web.1a shutdown
        0.0 web.2b ready
        0.0 web.1c to run
        0.0 web.1c running
        0.0 web.2a to stop
        0.0 web.2a shutdown
        0.0 web.2b to run
        0.0 web.2b running
        0.0 web completed: update completed
        """,
    )


def test_permanently_failing_spec_pauses_rollout(stage: Stage) -> None:
    restart = RestartPolicy(max_attempts=1, delay_ns=0)
    stage.create(spec(replicas=2, image="v1", restart=restart))
    stage.run()
    stage.events()
    stage.update(spec(replicas=2, image="v2", restart=restart))
    stage.settle()
    stage.work()
    for _ in range(2):
        stage.settle()
        stage.fail("web.1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.1b created, to be ready
        0.0 web.1b assigned to n1
        0.0 web.1b ready
        0.0 web.1a to stop
        0.0 web.2b created, to be ready
        0.0 web.2b assigned to n2
        0.0 web.1b failed (exit 1)
        0.0 web paused: update paused due to failure or early termination of task web.1b: exit 1
        0.0 web.1b to stop
        0.0 web.1c created, to be ready
        0.0 web.2b to stop
        0.0 web.1c assigned to n1
        0.0 web.1c failed (exit 1)
        0.0 web.1c to stop
        0.0 web.1a shutdown
        0.0 web.2b shutdown
        """,
    )


def test_update_with_smaller_reservation_frees_capacity_for_pending_slot(stage: Stage) -> None:
    """The update must not wait for the pending slot, because only the update can free capacity.

    Two large tasks fill both nodes, so the third slot was never scheduled.
    """
    stage.create(spec(replicas=3, image="v1", reservations=Resources(memory_bytes=5 * GIB)))
    stage.run()
    stage.events()
    smaller = Resources(memory_bytes=4 * GIB)
    stage.update(spec(replicas=3, image="v2", reservations=smaller, update=UNWATCHED))
    stage.run()
    desired = [task for task in stage.tasks() if task.is_wanted]
    assert {(task.revision, task.status.state) for task in desired} == {(2, TaskState.RUNNING)}
    assert len(desired) == 3
