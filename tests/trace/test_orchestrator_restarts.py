"""Traces of tasks that fail and are either replaced or abandoned."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Availability
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import RestartCondition, RestartPolicy, ServiceMode
from skep.explain.state import status_line
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import assert_events, stage
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]


def test_a_failed_task_is_replaced_after_its_delay(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    stage.events()
    stage.fail("web.1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1a failed (exit 1)
        0.0 web.1a to stop
        0.0 web.1b created, to be ready
        0.0 web.1b assigned to n1
        0.0 web.1b ready
        """,
    )
    stage.advance(4.9)
    assert_events(stage, "")
    stage.advance(0.1)
    stage.run()
    assert_events(
        stage,
        """
        5.0 web.1b to run
        5.0 web.1b running
        """,
    )


def test_restart_delay_survives_leader_change(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    stage.fail("web.1")
    stage.run()
    stage.advance(3.0)
    stage.events()
    stage.lead()
    stage.run()
    assert_events(stage, "")
    stage.advance(2.0)
    stage.run()
    assert_events(
        stage,
        """
        5.0 web.1b to run
        5.0 web.1b running
        """,
    )


def test_restart_delay_ends_on_time_if_new_leader_clock_is_behind(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    stage.fail("web.1")
    stage.run()
    stage.events()
    stage.clock.wall_offset_s = -3600.0
    stage.lead()
    stage.advance(5.0)
    stage.run()
    assert_events(
        stage,
        """
        5.0 web.1b to run
        5.0 web.1b running
        """,
    )


def test_exhausted_slot_is_not_restarted_until_spec_changes(
    stage: Stage,
) -> None:
    restart = RestartPolicy(max_attempts=1, delay_ns=0)
    stage.create(spec(restart=restart))
    stage.run()
    stage.fail("web.1")
    stage.run()
    stage.fail("web.1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1a created, to be running
        0.0 web.1a assigned to n1
        0.0 web.1a running
        0.0 web.1a failed (exit 1)
        0.0 web.1a to stop
        0.0 web.1b created, to be running
        0.0 web.1b assigned to n1
        0.0 web.1b running
        0.0 web.1b failed (exit 1)
        0.0 web.1b to stop
        """,
    )
    stage.advance(600.0)
    stage.lead()
    stage.run()
    assert_events(stage, "")
    stage.update(spec(restart=restart, image="v2"))
    stage.run()
    assert_events(
        stage,
        """
        600.0 web updating: update in progress
        600.0 web.1c created, to be running
        600.0 web.1c assigned to n1
        600.0 web.1c running
        """,
    )


def test_raising_attempt_limit_restarts_exhausted_slot(stage: Stage) -> None:
    stage.create(spec(restart=RestartPolicy(condition=RestartCondition.NONE, delay_ns=0)))
    stage.run()
    stage.fail("web.1")
    stage.run()
    stage.events()
    stage.update(spec(restart=RestartPolicy(delay_ns=0)))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.1b created, to be running
        0.0 web.1b assigned to n1
        0.0 web.1b running
        """,
    )


def test_attempts_outside_window_do_not_count(stage: Stage) -> None:
    restart = RestartPolicy(max_attempts=1, delay_ns=0, window_ns=10 * SECOND_NS)
    stage.create(spec(restart=restart))
    stage.run()
    stage.fail("web.1")
    stage.run()
    stage.advance(11.0)
    stage.events()
    stage.fail("web.1")
    stage.run()
    assert_events(
        stage,
        """
        11.0 web.1b failed (exit 1)
        11.0 web.1b to stop
        11.0 web.1c created, to be running
        11.0 web.1c assigned to n1
        11.0 web.1c running
        """,
    )
    stage.fail("web.1")
    stage.run()
    assert_events(
        stage,
        """
        11.0 web.1c failed (exit 1)
        11.0 web.1c to stop
        """,
    )
    # Once the limit is exceeded, the decision is permanent.
    stage.advance(600.0)
    stage.lead()
    stage.run()
    assert_events(stage, "")


@pytest.mark.parametrize("delay_s", [0, 5])
@pytest.mark.parametrize("has_new_leader", [False, True])
def test_quick_failures_exhaust_attempts_despite_long_backoff(
    stage: Stage, delay_s: int, *, has_new_leader: bool
) -> None:
    """The limit is eight attempts within 30 s, excluding the backoff between them."""
    restart = RestartPolicy(max_attempts=8, delay_ns=delay_s * SECOND_NS, window_ns=30 * SECOND_NS)
    stage.create(spec(restart=restart))
    for _ in range(600):
        stage.run()
        if stage.task("web.1").status.state is TaskState.RUNNING:
            stage.advance(0.2)
            stage.fail("web.1")
        if has_new_leader:
            stage.lead()
        stage.advance(0.5)
    assert [task.attempt for task in stage.tasks()] == list(range(9))
    assert not any(task.is_wanted for task in stage.tasks())


def test_rare_failures_do_not_exhaust_attempts(stage: Stage) -> None:
    restart = RestartPolicy(max_attempts=3, delay_ns=20 * SECOND_NS, window_ns=30 * SECOND_NS)
    stage.create(spec(restart=restart))
    for _ in range(10):
        stage.run()
        stage.advance(16.0)
        stage.fail("web.1")
        stage.run()
        stage.advance(20.0)
    assert stage.task("web.1").is_wanted


def test_a_completed_task_is_not_replaced(stage: Stage) -> None:
    restart = RestartPolicy(condition=RestartCondition.ON_FAILURE)
    stage.create(spec(restart=restart))
    stage.run()
    stage.events()
    stage.fail("web.1", TaskState.COMPLETE)
    stage.run()
    stage.advance(60.0)
    assert_events(
        stage,
        """
        0.0 web.1a complete
        0.0 web.1a to stop
        """,
    )


@pytest.mark.parametrize(("delay_s", "attempts"), [(5, 6), (0, 6)])
def test_rejected_tasks_are_retried_with_backoff(stage: Stage, delay_s: int, attempts: int) -> None:
    """A replacement is prepared during its delay, and may be rejected immediately."""
    stage.create(spec(replicas=1, restart=RestartPolicy(delay_ns=delay_s * SECOND_NS)))
    tried = set()
    for _ in range(250):
        stage.settle()
        latest = max(stage.tasks(), key=lambda task: (task.created_at_ns, task.attempt))
        tried.add(latest.id)
        if not latest.is_terminal:
            stage.fail("web.1", TaskState.REJECTED, "no such program")
        stage.advance(0.1)
    assert len(tried) == attempts


def state(stage: Stage) -> str:
    return status_line(service_view(stage.store.tables, stage.service()))[1]


def run_then_exit(stage: Stage, seconds: float, final_state: TaskState = TaskState.FAILED) -> None:
    """Let the task run for `seconds` and exit, then wait for its replacement to start."""
    stage.advance(seconds)
    stage.fail("web.1", final_state)
    stage.run()
    stage.advance(31.0)
    stage.run()


@pytest.mark.parametrize("lifetime_s", [0.5, 4.0, 60.0])
def test_service_in_crash_loop_is_not_converged(stage: Stage, lifetime_s: float) -> None:
    """This includes tasks that run for a minute each time, such as until a health check fails."""
    stage.create(spec())
    stage.run()
    for _ in range(2):
        run_then_exit(stage, lifetime_s)
        assert state(stage) == "Converged"
    for restarts in (3, 4, 5, 6, 7):
        run_then_exit(stage, lifetime_s)
        assert state(stage) == f"Converging: web.1: exit 1, restarted {restarts} times"
    stage.lead()
    stage.advance(max(2 * lifetime_s, 5.0) - 1.0)
    assert state(stage).startswith("Converging")
    stage.advance(1.1)
    assert state(stage) == "Converged"


def test_repeated_clean_exits_count_as_crash_loop(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    for _ in range(3):
        run_then_exit(stage, 3.0, TaskState.COMPLETE)
    assert state(stage) == "Converging: web.1: exited unexpectedly (exit code 0), restarted 3 times"


def test_crash_loop_is_detected_without_task_history(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    for _ in range(3):
        run_then_exit(stage, 3.0)
    for task in stage.tasks()[:-1]:
        stage.remove_task(task.id)
    stage.run()
    assert len(stage.tasks()) == 1
    assert state(stage) == "Converging: web.1: its tasks keep exiting, restarted 3 times"
    stage.advance(6.1)
    assert state(stage) == "Converged"


def test_infrequent_failures_are_not_crash_loop(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    for _ in range(4):
        run_then_exit(stage, 3600.0)
        assert state(stage) == "Converged"


def test_crash_loop_status_follows_task_to_another_node(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    for _ in range(3):
        run_then_exit(stage, 3.0)
    old = stage.task("web.1")
    stage.set_availability(str(old.node_id), Availability.DRAIN)
    stage.run()
    assert stage.task("web.1").node_id != old.node_id
    assert state(stage) == "Converging: web.1: exit 1, restarted 3 times"


def test_update_resets_crash_loop_status(stage: Stage) -> None:
    stage.create(spec())
    stage.run()
    for _ in range(3):
        run_then_exit(stage, 3.0)
    stage.update(spec(image="v2"))
    stage.run()
    stage.advance(5.0)
    assert state(stage) == "Converged"


def test_global_service_is_not_converged_while_one_task_crash_loops(stage: Stage) -> None:
    stage.create(spec(mode=ServiceMode.GLOBAL))
    stage.run()
    for _ in range(3):
        stage.advance(3.0)
        stage.fail("web.n1")
        stage.run()
        stage.advance(31.0)
        stage.run()
    assert state(stage) == "Converging: web.n1: exit 1, restarted 3 times"
