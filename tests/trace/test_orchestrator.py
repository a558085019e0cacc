"""Traces of replicated services.

Tasks are named by service, slot and attempt: "web.1b" is the second task of slot 1. Workers follow
their assignments immediately, and time passes only when a test advances it.
"""

from __future__ import annotations

from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import RestartPolicy
from tests.trace.support.events import assert_events, stage
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]


def test_a_service_is_created_scaled_up_and_scaled_down(stage: Stage) -> None:
    stage.create(spec(replicas=2))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1a created, to be running
        0.0 web.2a created, to be running
        0.0 web.1a assigned to n1
        0.0 web.2a assigned to n2
        0.0 web.1a running
        0.0 web.2a running
        """,
    )
    stage.update(spec(replicas=4))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.3a created, to be running
        0.0 web.4a created, to be running
        0.0 web.3a assigned to n1
        0.0 web.4a assigned to n2
        0.0 web.3a running
        0.0 web.4a running
        """,
    )
    # Replicas on the most loaded node are removed first, highest slot first.
    stage.update(spec(replicas=1))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.2a to be removed
        0.0 web.3a to be removed
        0.0 web.4a to be removed
        0.0 web.2a shutdown
        0.0 web.3a shutdown
        0.0 web.4a shutdown
        0.0 web.2a forgotten
        0.0 web.3a forgotten
        0.0 web.4a forgotten
        """,
    )


def test_removed_service_is_stopped_then_deleted(stage: Stage) -> None:
    stage.create(spec(replicas=2))
    stage.run()
    stage.events()
    stage.remove("web")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1a to be removed
        0.0 web.2a to be removed
        0.0 web.1a shutdown
        0.0 web.2a shutdown
        0.0 web.1a forgotten
        0.0 web.2a forgotten
        0.0 web is gone
        """,
    )
    assert not list(stage.store.tables.all(Service))
    assert not list(stage.store.tables.all(Revision))


def test_a_removed_service_does_not_wait_for_a_lost_node(stage: Stage) -> None:
    stage.create(spec(replicas=2))
    stage.run()
    stage.events()
    stage.workers[stage.node("n1").id].is_alive = False
    stage.remove("web")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1a to be removed
        0.0 web.2a to be removed
        0.0 web.2a shutdown
        0.0 web.2a forgotten
        """,
    )
    stage.kill_node("n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        0.0 web.1a forgotten
        0.0 web is gone
        """,
    )


def test_manually_removed_task_is_replaced_after_it_stops(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    stage.fail("web.1")
    stage.run()
    stage.advance(5.0)
    stage.run()
    stage.events()
    # The slot has an older failed task, which must not be mistaken for the latest.
    stage.remove_task("web.1")
    stage.run()
    assert_events(
        stage,
        """
        5.0 web.1b to stop
        5.0 web.1c created, to be ready
        5.0 web.1c assigned to n1
        5.0 web.1b shutdown
        5.0 web.1c ready
        5.0 web.1c to run
        5.0 web.1c running
        """,
    )


def test_task_history_is_retained_up_to_limit(stage: Stage) -> None:
    stage.create(spec(restart=RestartPolicy(delay_ns=0)))
    for _ in range(8):
        stage.run()
        stage.fail("web.1")
        stage.run()
        # Longer than the backoff after quick failures.
        stage.advance(60.0)
    stage.run()
    assert [task.status.state for task in stage.tasks()] == [TaskState.FAILED] * 5 + [
        TaskState.RUNNING
    ]
