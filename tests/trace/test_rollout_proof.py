"""Traces of how the first slots of an update verify the new revision before the others follow."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    FailureAction,
    HealthCheck,
    Placement,
    RestartPolicy,
    UpdateOrder,
    UpdatePolicy,
)
from skep.manager.orchestration.orchestrator.core.slots import is_running
from tests.trace.support.events import running, stage, status_of
from tests.trace.support.stage import Behavior, Stage, spec

__all__ = ["stage"]


def tried(stage: Stage) -> set[int]:
    """Return the slots in which the old task was stopped or the new revision has run."""
    return {
        task.slot
        for task in stage.tasks()
        if (task.revision == 1 and not task.is_wanted)
        or (task.revision == 2 and task.healthy_at_ns is not None)
    }


def crash_after_a_second(stage: Stage) -> Behavior:
    """Return a behavior like `sh -c "sleep 1; exit 1"`, which is healthy until it exits."""

    def behave(task: Task, state: TaskState | None) -> TaskState | None:
        since_ns = task.healthy_at_ns
        if task.revision != 2 or task.is_terminal or since_ns is None:
            return state
        return TaskState.FAILED if stage.store.wall_ns - since_ns >= SECOND_NS else state

    return behave


def run_for(stage: Stage, seconds: int, behave: Behavior | None = None) -> int:
    """Run the cluster for `seconds`, and return the minimum number of serving slots."""
    minimum = 100
    for _ in range(5 * seconds):
        stage.settle()
        while stage.work(behave):
            stage.settle()
        minimum = min(minimum, len({task.slot for task in stage.tasks() if is_running(task)}))
        stage.advance(0.2)
    return minimum


@pytest.mark.parametrize("action", [FailureAction.PAUSE, FailureAction.ROLLBACK])
@pytest.mark.parametrize("order", UpdateOrder)
@pytest.mark.parametrize("parallelism", [1, 2])
def test_late_crash_affects_only_first_batch(
    stage: Stage, parallelism: int, order: UpdateOrder, action: FailureAction
) -> None:
    policy = UpdatePolicy(parallelism=parallelism, order=order, failure_action=action)
    stage.create(spec(replicas=5, image="v1"))
    stage.run()
    stage.update(spec(replicas=5, image="v2", update=policy, restart=RestartPolicy(delay_ns=0)))
    minimum = run_for(stage, 60, crash_after_a_second(stage))
    assert tried(stage) == set(range(1, parallelism + 1))
    assert minimum >= (5 if order is UpdateOrder.START_FIRST else 5 - parallelism)


@pytest.mark.parametrize("order", UpdateOrder)
def test_added_slots_verify_revision_before_any_task_is_replaced(
    stage: Stage, order: UpdateOrder
) -> None:
    policy = UpdatePolicy(order=order)
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    stage.update(spec(replicas=5, image="v2", update=policy))
    assert run_for(stage, 60, crash_after_a_second(stage)) == 3
    assert tried(stage) == {4, 5}
    assert status_of(stage).state is UpdateState.PAUSED
    stage.update(spec(replicas=5, image="v3", update=policy))
    stage.run()
    stage.advance(5.0)
    stage.run()
    assert {task.revision for task in stage.tasks() if is_running(task)} == {3}


def test_unschedulable_added_slot_does_not_block_update(stage: Stage) -> None:
    placement = Placement(max_replicas_per_node=1)
    stage.create(spec(replicas=2, image="v1", placement=placement))
    stage.run()
    stage.update(spec(replicas=3, image="v2", placement=placement))
    stage.run()
    stage.advance(5.0)
    stage.run()
    assert running(stage) == [2, 2]


def test_a_bad_release_stops_no_replica_with_start_first_and_no_parallelism_limit(
    stage: Stage,
) -> None:
    policy = UpdatePolicy(parallelism=0, order=UpdateOrder.START_FIRST)
    stage.create(spec(replicas=5, image="v1"))
    stage.run()
    stage.update(spec(replicas=5, image="v2", update=policy))
    assert run_for(stage, 60, crash_after_a_second(stage)) == 5
    assert status_of(stage).state is UpdateState.PAUSED


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_only_second_batch_waits_for_monitor_period(stage: Stage, *, has_new_leader: bool) -> None:
    stage.create(spec(replicas=10, image="v1"))
    stage.run()
    stage.update(spec(replicas=10, image="v2", update=UpdatePolicy(parallelism=2)))
    stage.run()
    assert tried(stage) == {1, 2}
    stage.advance(4.9)
    if has_new_leader:
        stage.lead()
        stage.run()
    assert tried(stage) == {1, 2}
    stage.advance(0.1)
    stage.settle()
    assert tried(stage) == {1, 2, 3, 4}
    if has_new_leader:
        stage.lead()
    stage.run()
    assert running(stage) == [2] * 10
    stage.advance(5.0)
    assert status_of(stage).state is UpdateState.COMPLETED


def test_the_second_batch_waits_for_the_whole_first_one(stage: Stage) -> None:
    stage.create(spec(replicas=4, image="v1"))
    stage.run()
    stage.update(spec(replicas=4, image="v2", update=UpdatePolicy(parallelism=2)))

    def slow(task: Task, state: TaskState | None) -> TaskState | None:
        is_slow = (task.revision, task.slot) == (2, 2) and state is TaskState.RUNNING
        return None if is_slow else state

    run_for(stage, 3, slow)
    stage.run()
    stage.advance(4.0)
    assert tried(stage) == {1, 2}
    stage.advance(1.0)
    assert tried(stage) == {1, 2, 3, 4}


def test_update_proceeds_immediately_without_monitor_period(stage: Stage) -> None:
    stage.create(spec(replicas=10, image="v1"))
    stage.run()
    stage.update(spec(replicas=10, image="v2", update=UpdatePolicy(parallelism=2, monitor_ns=0)))
    stage.run()
    assert running(stage) == [2] * 10
    assert status_of(stage).state is UpdateState.COMPLETED


@pytest.mark.parametrize("order", UpdateOrder)
def test_passing_health_check_skips_wait_for_monitor_period(
    stage: Stage, order: UpdateOrder
) -> None:
    health = HealthCheck(test=("CMD", "check"))
    policy = UpdatePolicy(order=order, monitor_ns=60 * SECOND_NS)
    stage.create(spec(replicas=5, image="v1", health=health))
    stage.run()
    stage.update(spec(replicas=5, image="v2", health=health, update=policy))
    stage.run()
    assert running(stage) == [2] * 5


def test_rollback_does_not_wait_to_verify_old_revision(stage: Stage) -> None:
    for image in ("v1", "v2"):
        (stage.create if image == "v1" else stage.update)(
            spec(replicas=5, image=image, update=UpdatePolicy(monitor_ns=0))
        )
        stage.run()
    stage.roll_back("web")
    stage.run()
    assert running(stage) == [1] * 5


def test_old_tasks_keep_running_while_unverified_update_is_paused(stage: Stage) -> None:
    """One of the two slots in the batch has crashed, and the other may crash at any time."""
    policy = UpdatePolicy(parallelism=2, order=UpdateOrder.START_FIRST)
    new = spec(replicas=3, image="v2", update=policy, restart=RestartPolicy(delay_ns=0))
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    stage.update(new)
    stage.run()
    stage.fail("web.1")
    stage.run()
    assert status_of(stage).state is UpdateState.PAUSED
    stage.advance(60.0)
    stage.run()
    assert running(stage) == [1, 1, 1, 2, 2]
    stage.update(new)
    stage.run()
    for _ in range(3):
        stage.advance(5.0)
        stage.run()
    assert running(stage) == [2, 2, 2]


def test_node_can_be_drained_during_monitor_period(stage: Stage) -> None:
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST)
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    stage.update(spec(replicas=2, image="v2", update=policy))
    stage.run()
    node = str(stage.task("web.1").node_id)
    stage.set_availability(node, Availability.DRAIN)
    assert run_for(stage, 20) == 2
    assert running(stage) == [2, 2]
    assert not [task for task in stage.tasks() if is_running(task) and task.node_id == node]
