"""Edge cases of updates, rollbacks and moves that once led to a wrong outcome or a stuck slot."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.session import TaskReport
from skep.domain.rows.holds import ServiceHold
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import (
    FailureAction,
    HealthCheck,
    Placement,
    Port,
    PortMode,
    Resources,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.manager.api.control.core import stacks
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support import canaries
from tests.trace.support.events import stage
from tests.trace.support.members import set_status
from tests.trace.support.stacks import count_running, db, run, service
from tests.trace.support.stage import Behavior, Stage, run_sync, spec

__all__ = ["stage"]

START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST)
HUGE = Resources(memory_bytes=1 << 40)
NEVER = RestartPolicy(condition=RestartCondition.NONE)
ROLLBACK = FailureAction.ROLLBACK


def status_of(stage: Stage) -> UpdateStatus:
    status = stage.service().update
    assert status is not None
    return status


def state_of(stage: Stage) -> UpdateState:
    return status_of(stage).state


def running(stage: Stage) -> list[int]:
    return [task.revision for task in stage.tasks() if is_running(task)]


def crash_second(task: Task, state: TaskState | None) -> TaskState | None:
    return TaskState.FAILED if task.revision == 2 and state is TaskState.RUNNING else state


def run_with(stage: Stage, steps: int, behave: Behavior, step_s: float = 1.0) -> None:
    for _ in range(steps):
        stage.settle()
        while stage.work(behave):
            stage.settle()
        stage.advance(step_s)


def advance_and_run(stage: Stage, seconds: float, times: int = 1) -> None:
    for _ in range(times):
        stage.advance(seconds)
        stage.run()


# Placement


def test_old_tasks_are_limited_per_node_by_their_own_spec(stage: Stage) -> None:
    stage.create(spec(replicas=6, image="v1"))
    stage.run()
    stage.update(spec(replicas=4, image="v2", placement=Placement(max_replicas_per_node=2)))
    stage.run()
    advance_and_run(stage, 5.0, 2)
    assert state_of(stage) is UpdateState.COMPLETED
    assert running(stage) == [2, 2, 2, 2]


def test_old_tasks_use_latest_constraints_of_their_revision(stage: Stage) -> None:
    stage.label("n1", disk="ssd")
    stage.label("n2", disk="hdd")
    ssd, hdd = (Placement(constraints=(f"node.labels.disk == {kind}",)) for kind in ("ssd", "hdd"))
    stage.create(spec(replicas=3, image="v1", placement=ssd))
    stage.run()
    stage.update(spec(replicas=3, image="v1", placement=hdd))
    stage.run()
    stage.set_availability("n1", Availability.PAUSE)
    slow = UpdatePolicy(delay_ns=400 * SECOND_NS)
    stage.update(spec(replicas=3, image="v2", placement=hdd, update=slow))
    stage.run()
    advance_and_run(stage, 50.0, 7)
    assert len(running(stage)) == 3


def test_a_service_has_not_converged_while_a_node_has_too_many_replicas(stage: Stage) -> None:
    stage.set_availability("n2", Availability.PAUSE)
    stage.create(spec(replicas=2))
    stage.run()
    stage.set_availability("n2", Availability.ACTIVE)
    stage.update(spec(replicas=2, placement=Placement(max_replicas_per_node=1)))
    assert not service_view(stage.store.tables, stage.service()).is_converged
    stage.run()
    assert service_view(stage.store.tables, stage.service()).is_converged


# The healthy deadline


def test_crash_after_monitor_period_does_not_fail_update(stage: Stage) -> None:
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    slow = UpdatePolicy(delay_ns=600 * SECOND_NS)
    stage.update(spec(replicas=2, image="v2", update=slow))
    stage.run()
    stage.advance(350)
    stage.fail("web.1")
    stage.run()
    assert state_of(stage) is UpdateState.UPDATING


def test_lost_node_does_not_count_as_failed_slot(stage: Stage) -> None:
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    slow = UpdatePolicy(delay_ns=600 * SECOND_NS)
    stage.update(spec(replicas=2, image="v2", update=slow))
    stage.run()
    stage.advance(350)
    node = next(str(task.node_id) for task in stage.tasks() if task.slot == 1 and is_running(task))
    stage.kill_node(node)
    stage.remove_node(node)
    stage.run()
    assert state_of(stage) is UpdateState.UPDATING


def test_an_old_task_that_crashes_during_a_rollback_does_not_fail_it(stage: Stage) -> None:
    policy = UpdatePolicy(failure_action=ROLLBACK, delay_ns=20 * SECOND_NS)
    rollback_policy = UpdatePolicy(delay_ns=10 * SECOND_NS)
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    stage.advance(3600)
    stage.update(spec(replicas=3, image="v2", update=policy, rollback=rollback_policy))
    stage.run()
    advance_and_run(stage, 20.0)
    assert running(stage) == [2, 2, 1]
    stage.fail("web.2")
    stage.settle()
    stage.run()
    stage.fail("web.3")
    stage.run()
    advance_and_run(stage, 20.0, 6)
    assert running(stage) == [1, 1, 1]
    assert state_of(stage) is UpdateState.ROLLBACK_COMPLETED


def test_the_deadline_starts_when_the_old_task_has_stopped(stage: Stage) -> None:
    grace_ns = 60 * SECOND_NS
    policy = UpdatePolicy(healthy_deadline_ns=20 * SECOND_NS)
    stage.create(spec(image="v1", stop_grace_ns=grace_ns))
    stage.run()
    stage.update(spec(image="v2", stop_grace_ns=grace_ns, update=policy))
    stage.settle()
    for _ in range(3):
        stage.work(lambda task, state: None if state is TaskState.SHUTDOWN else state)
        stage.settle()
    advance_and_run(stage, 40.0)
    assert state_of(stage) is UpdateState.UPDATING
    advance_and_run(stage, 5.0)
    assert state_of(stage) is UpdateState.COMPLETED


@pytest.mark.parametrize(
    ("slow", "reported_ns"),
    [
        (HealthCheck(test=("CMD", "check"), timeout_ns=60 * SECOND_NS), 0),
        # The image's built-in health check, which only workers know about.
        (None, 60 * SECOND_NS),
    ],
)
def test_deadline_allows_time_for_first_health_check(
    stage: Stage, slow: HealthCheck | None, reported_ns: int
) -> None:
    stage.start_bound_ns = reported_ns
    policy = UpdatePolicy(healthy_deadline_ns=20 * SECOND_NS)
    stage.create(spec(image="v1", health=slow))
    stage.run()
    stage.update(spec(image="v2", health=slow, update=policy))

    def stay_starting(task: Task, state: TaskState | None) -> TaskState | None:
        is_new = task.revision == 2 and state is TaskState.RUNNING
        return TaskState.STARTING if is_new else state

    stage.settle()
    for _ in range(3):
        stage.work(stay_starting)
        stage.settle()
    stage.advance(79.0)
    assert state_of(stage) is UpdateState.UPDATING
    stage.advance(2.0)
    assert state_of(stage) is UpdateState.PAUSED


def test_a_task_that_never_started_gets_no_time_for_health_checks(stage: Stage) -> None:
    slow = HealthCheck(test=("CMD", "check"), timeout_ns=60 * SECOND_NS)
    policy = UpdatePolicy(healthy_deadline_ns=20 * SECOND_NS)
    stage.create(spec(image="v1", health=slow))
    stage.run()
    stage.update(spec(image="v2", health=slow, update=policy, reservations=HUGE))
    stage.run()
    stage.advance(20.0)
    assert state_of(stage) is UpdateState.PAUSED


# Draining


def test_a_node_can_be_drained_while_a_start_first_update_is_paused(stage: Stage) -> None:
    stage.register("n3")
    for name in ("n2", "n3"):
        stage.set_availability(name, Availability.PAUSE)
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    for name in ("n2", "n3"):
        stage.set_availability(name, Availability.ACTIVE)
    stage.update(spec(replicas=3, image="v2", update=START_FIRST))
    run_with(stage, 40, crash_second)
    assert state_of(stage) is UpdateState.PAUSED
    stage.set_availability("n1", Availability.DRAIN)
    run_with(stage, 60, crash_second)
    assert running(stage) == [1, 1, 1]
    assert not [task for task in stage.tasks() if is_running(task) and task.node_id == "n1"]


def test_drain_completes_even_if_replacement_crashes(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    node = str(stage.tasks()[0].node_id)
    stage.set_availability(node, Availability.DRAIN)

    def crash_elsewhere(task: Task, state: TaskState | None) -> TaskState | None:
        is_failure = task.node_id != node and state is TaskState.RUNNING
        return TaskState.FAILED if is_failure else state

    run_with(stage, 330, crash_elsewhere)
    assert not [task for task in stage.tasks() if is_running(task) and task.node_id == node]


def test_unschedulable_slots_leave_drained_node_together(stage: Stage) -> None:
    stage.set_availability("n2", Availability.PAUSE)
    stage.create(spec(replicas=4))
    stage.run()
    stage.set_availability("n1", Availability.DRAIN)
    stage.run()
    advance_and_run(stage, 61.0, 5)
    assert not running(stage)


def test_moving_verified_slot_does_not_fail_update(stage: Stage) -> None:
    policy = UpdatePolicy(delay_ns=600 * SECOND_NS, failure_action=ROLLBACK)
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    stage.update(spec(replicas=2, image="v2", update=policy))
    stage.run()
    node = next(str(task.node_id) for task in stage.tasks() if task.slot == 1 and is_running(task))
    stage.set_availability({"n1": "n2", "n2": "n1"}[node], Availability.PAUSE)
    stage.advance(100)
    stage.set_availability(node, Availability.DRAIN)
    stage.run()
    stage.advance(300.5)
    assert status_of(stage).failed_slots == ()
    assert stage.service().task_revision == 2


# Completion


@pytest.mark.parametrize("replicas", [0, 2])
def test_update_does_not_complete_before_any_task_has_run(stage: Stage, replicas: int) -> None:
    unsatisfiable = Placement(constraints=("node.labels.disk == ssd",))
    stage.create(spec(replicas=replicas, image="v1", placement=unsatisfiable))
    stage.run()
    stage.update(spec(replicas=2, image="v2", update=UpdatePolicy(failure_action=ROLLBACK)))
    for _ in range(4):
        stage.step("orchestrator")
    assert state_of(stage) is UpdateState.UPDATING


def test_update_delay_applies_to_completed_tasks(stage: Stage) -> None:
    slow = UpdatePolicy(delay_ns=60 * SECOND_NS)
    stage.create(spec(replicas=2, image="v1", restart=NEVER))
    stage.run()
    stage.update(spec(replicas=2, image="v2", restart=NEVER, update=slow))
    stage.run()
    stage.fail("web.1", TaskState.COMPLETE)
    stage.settle()
    assert [t.revision for t in stage.tasks() if t.slot == 2 and is_running(t)] == [1]
    advance_and_run(stage, 60.0)
    assert [t.revision for t in stage.tasks() if t.slot == 2 and t.is_wanted] == [2]


# Resuming


def test_resumed_update_retries_exhausted_slot(stage: Stage) -> None:
    second = spec(replicas=2, image="v2", restart=NEVER)
    stage.create(spec(replicas=2, image="v1", restart=NEVER))
    stage.run()
    stage.update(second)
    for _ in range(2):
        stage.settle()
        stage.work()
    stage.settle()
    stage.fail("web.1")
    stage.run()
    assert state_of(stage) is UpdateState.PAUSED
    stage.update(second)
    stage.run()
    advance_and_run(stage, 5.0, 2)
    assert state_of(stage) is UpdateState.COMPLETED


def test_resumed_update_resets_healthy_deadline(stage: Stage) -> None:
    second = spec(replicas=2, image="v2", update=UpdatePolicy(healthy_deadline_ns=20 * SECOND_NS))
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    stage.update(second)

    def never_healthy(task: Task, state: TaskState | None) -> TaskState | None:
        if task.revision != 2 or state is not TaskState.RUNNING:
            return state
        return None if task.status.state is TaskState.STARTING else TaskState.STARTING

    run_with(stage, 30, never_healthy)
    assert state_of(stage) is UpdateState.PAUSED
    stage.update(second)
    stage.settle()
    assert state_of(stage) is UpdateState.UPDATING


@pytest.mark.parametrize("how", ["update", "stack"])
def test_resuming_late_crashing_update_affects_no_more_slots(stage: Stage, how: str) -> None:
    def deploy(image: str, other: str) -> None:
        policy = UpdatePolicy(delay_ns=5 * SECOND_NS)
        web = spec(
            replicas=4, image=image, update=policy, restart=RestartPolicy(delay_ns=SECOND_NS)
        )
        if how == "update":
            (stage.create if image == "v1" else stage.update)(web)
            return
        stack_spec = StackSpec(name="s", services=(web, spec("other", image=other)))
        request = DeployStackRequest(request_id="r", spec=stack_spec, keep_on_failure=True)
        stage.store.commit(lambda tx: stacks.deploy_stack(tx, request, stage.env.ids.new_id))

    def crash_late(task: Task, state: TaskState | None) -> TaskState | None:
        is_failure = task.service_name == "web" and task.revision == 2 and not task.is_terminal
        is_due = (
            task.healthy_at_ns is not None
            and stage.store.wall_ns - task.healthy_at_ns >= 3 * SECOND_NS
        )
        return TaskState.FAILED if is_failure and is_due else state

    deploy("v1", "a")
    stage.run()
    deploy("v2", "a")
    run_with(stage, 20, crash_late, 0.5)
    for attempt in range(2):
        while not any(task.revision == 2 and is_running(task) for task in stage.tasks()):
            run_with(stage, 1, crash_late, 0.5)
        deploy("v2", f"b{attempt}")
        run_with(stage, 40, crash_late, 0.5)
        assert state_of(stage) is UpdateState.PAUSED
    has_run = (task for task in stage.tasks("web") if task.healthy_at_ns is not None)
    assert {task.slot for task in has_run if task.revision == 2} == {1}


# Returning to an earlier spec


def test_completed_task_runs_again_when_its_spec_is_restored(stage: Stage) -> None:
    for image in ("v1", "v2"):
        (stage.create if image == "v1" else stage.update)(spec(image=image, restart=NEVER))
        stage.run()
        stage.fail("web.1", TaskState.COMPLETE)
        stage.run()
    stage.update(spec(image="v1", restart=NEVER))
    stage.run()
    assert running(stage) == [1]


def test_a_job_that_was_rolled_back_runs_again(stage: Stage) -> None:
    stage.create(spec(image="v1", restart=NEVER))
    stage.run()
    stage.fail("web.1", TaskState.COMPLETE)
    stage.run()
    stage.update(spec(image="v2", restart=NEVER))
    stage.run()
    stage.fail("web.1")
    stage.run()
    stage.roll_back("web")
    stage.run()
    advance_and_run(stage, 10.0)
    assert service_view(stage.store.tables, stage.service()).is_converged


def test_exhausted_revision_is_retried_when_deployed_again(
    stage: Stage,
) -> None:
    for image in ("v1", "v2"):
        (stage.create if image == "v1" else stage.update)(spec(image=image, restart=NEVER))
        stage.run()
        stage.fail("web.1")
        stage.run()
    stage.update(spec(image="v1", restart=NEVER))
    stage.run()
    assert running(stage) == [1]


def test_a_service_that_never_restarts_can_be_rolled_back(stage: Stage) -> None:
    stage.create(spec(image="v1", restart=NEVER))
    stage.run()
    stage.advance(3600)
    stage.update(spec(image="v2", restart=NEVER))
    stage.run()
    stage.fail("web.1")
    stage.run()
    stage.roll_back("web")
    stage.run()
    assert state_of(stage) is UpdateState.ROLLBACK_STARTED
    assert running(stage) == [1]


def test_a_rollback_does_not_wait_for_untouched_slots(stage: Stage) -> None:
    policy = UpdatePolicy(
        failure_action=ROLLBACK, delay_ns=1200 * SECOND_NS, monitor_ns=900 * SECOND_NS
    )
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    stage.update(spec(replicas=2, image="v2", update=policy))
    stage.run()
    stage.advance(1)
    node = next(str(task.node_id) for task in stage.tasks() if task.slot == 2)
    stage.set_availability({"n1": "n2", "n2": "n1"}[node], Availability.PAUSE)
    stage.kill_node(node)
    stage.run()
    stage.advance(310)
    stage.run()
    bad = next(task for task in stage.tasks() if task.revision == 2 and is_running(task))
    stage.report(bad, TaskState.FAILED, "exit 1")
    stage.run()
    assert not any(task.revision == 2 and task.is_wanted for task in stage.tasks())


def test_a_rollback_to_an_earlier_release_respects_the_parallelism(stage: Stage) -> None:
    all_at_once = UpdatePolicy(order=UpdateOrder.START_FIRST, parallelism=0)
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    stage.update(spec(replicas=3, image="v2", update=all_at_once))
    stage.settle()
    stage.roll_back("web")
    stage.run()
    assert state_of(stage) is UpdateState.ROLLBACK_COMPLETED
    stage.advance(10)
    stage.roll_back("web", 2)
    stage.settle()
    stage.work()
    stage.settle()
    assert running(stage) == [1, 1]
    stage.run()
    advance_and_run(stage, 5.0, 6)
    assert running(stage) == [2, 2, 2]


def test_a_rollback_keeps_replicas_that_were_scaled_during_the_update(stage: Stage) -> None:
    policy = UpdatePolicy(failure_action=ROLLBACK, delay_ns=10 * SECOND_NS)
    second = spec(replicas=2, image="v2", update=policy)
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    stage.update(second)
    stage.run()
    stage.update(replace(second, replicas=5))
    stage.run()
    stage.fail("web.1")
    stage.run()
    assert (stage.service().spec.replicas, stage.service().spec.task.run.image) == (5, "v1")


def test_rollback_reverts_replica_count_of_failed_update(stage: Stage) -> None:
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    stage.update(spec(replicas=5, image="v2", update=UpdatePolicy(failure_action=ROLLBACK)))
    stage.settle()
    stage.work()
    stage.settle()
    stage.fail("web.3")
    stage.run()
    assert (stage.service().spec.replicas, stage.service().spec.task.run.image) == (2, "v1")


# Paused updates


def test_a_task_removed_during_a_paused_update_is_replaced_by_the_same_revision(
    stage: Stage,
) -> None:
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    stage.update(spec(replicas=3, image="v2", update=UpdatePolicy(delay_ns=5 * SECOND_NS)))
    stage.run()
    stage.fail("web.1")
    stage.run()
    assert state_of(stage) is UpdateState.PAUSED
    stage.remove_task(stage.task("web.3").id)
    stage.run()
    advance_and_run(stage, 60.0)
    assert {task.slot: task.revision for task in stage.tasks() if task.is_wanted}[3] == 1


def test_slots_added_during_paused_update_get_previous_revision(
    stage: Stage,
) -> None:
    second = spec(replicas=2, image="v2", update=UpdatePolicy(delay_ns=5 * SECOND_NS))
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    stage.update(second)
    stage.run()
    stage.fail("web.1")
    stage.run()
    assert state_of(stage) is UpdateState.PAUSED
    stage.update(replace(second, replicas=4))
    stage.run()
    advance_and_run(stage, 60.0)
    assert running(stage) == [2, 1, 1, 1]


# Handovers


def test_old_task_keeps_running_if_replacement_node_is_lost(stage: Stage) -> None:
    stage.create(spec(image="v1"))
    stage.run()
    stage.set_availability("n1", Availability.PAUSE)
    stage.update(spec(image="v2", update=START_FIRST))
    stage.settle()
    new = stage.task("web.1")
    stage.report(new, TaskState.RUNNING)
    stage.kill_node(str(new.node_id))
    stage.lead()
    stage.settle()
    assert 1 in running(stage)


def test_scaling_down_keeps_the_slot_that_serves(stage: Stage) -> None:
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    huge = Resources(memory_bytes=1 << 40)
    new = spec(replicas=2, image="v2", update=START_FIRST, reservations=huge)
    stage.update(new)
    stage.run()
    stage.fail("web.2")
    stage.settle()
    stage.update(replace(new, replicas=1))
    stage.run()
    assert running(stage)


# Update outcomes


def test_task_that_becomes_unhealthy_during_monitor_period_fails_update(
    stage: Stage,
) -> None:
    stage.create(spec(replicas=2, image="v1"))
    stage.run()
    stage.update(spec(replicas=2, image="v2", update=UpdatePolicy(delay_ns=5 * SECOND_NS)))
    stage.run()
    stage.advance(3)
    task = stage.task("web.1")
    for actor in stage.actors.values():
        run_sync(actor.stopped())
    stage.actors = {}
    old = stage.status(task)
    assert task.node_id is not None
    unhealthy = TaskStatus(
        state=old.state, counter=old.counter + 1, is_healthy=False, message="gone sick"
    )
    stage.workers[task.node_id].statuses[task.id] = unhealthy
    stage.send(task.node_id, TaskReport(task_id=task.id, status=unhealthy))
    stage.clock.advance(4)
    stage.lead()
    stage.settle()
    stage.report(stage.task("web.1"), TaskState.FAILED, "gone sick")
    stage.run()
    advance_and_run(stage, 1.0, 30)
    assert state_of(stage) is UpdateState.PAUSED


def test_update_that_cannot_roll_back_reports_failed_slots(stage: Stage) -> None:
    stage.create(spec(image="v1", ports=(Port(target=80, published=8080),)))
    stage.run()
    stage.update(spec(image="v2", update=UpdatePolicy(failure_action=ROLLBACK)))
    stage.settle()
    stage.create(spec("other", ports=(Port(target=80, published=8080),)))
    stage.run()
    stage.fail("web.1")
    stage.run()
    assert status_of(stage).failed_slots == (1,)


def test_previous_task_revision_is_retained_while_it_may_be_needed(
    stage: Stage,
) -> None:
    """The service was only scaled, so its task revision is older than the revision history."""
    stage.create(spec(replicas=1, image="v1"))
    for replicas in range(2, 16):
        stage.update(spec(replicas=replicas, image="v1"))
        stage.run()
    second = spec(replicas=2, image="v2", update=UpdatePolicy(parallelism=0))
    stage.update(second)
    stage.run()
    for _ in range(8):
        # Fail often enough to push the previous revision's tasks out of the task history.
        for slot in (1, 2):
            stage.fail(f"web.{slot}")
        stage.run()
        advance_and_run(stage, 60.0)
    assert state_of(stage) is UpdateState.PAUSED
    assert {task.revision for task in stage.tasks()} == {stage.service().task_revision}
    stage.update(replace(second, replicas=3))
    stage.run()
    added = stage.task("web.3")
    retained = [row.number for row in stage.store.tables.revisions_of(stage.service().id)]
    assert added.revision == 1
    assert 1 in retained


@pytest.mark.parametrize("fault", ["lost", "unready"])
def test_rollback_does_not_return_to_a_task_that_cannot_serve(fault: str) -> None:
    stage = canaries.cluster()
    stage.create(spec(update=START_FIRST, rollback=START_FIRST))
    canaries.wait(stage)
    old = stage.task("web.1")
    node = str(old.node_id)
    stage.set_availability(node, Availability.PAUSE)
    stage.update(spec(command=("new",), update=START_FIRST, rollback=START_FIRST))
    stage.run()
    assert canaries.running(stage) == [1, 2]
    if fault == "lost":
        stage.mark_down(node)
    else:
        set_status(stage, old, is_ready=False)
    stage.settle()
    stage.roll_back("web")
    while stage.settle() or stage.work():
        assert canaries.running(stage)
    assert canaries.running(stage) == [1]


def fail_first_late_slot(stage: Stage) -> Task:
    """Complete an update without two slots, fail one, and return the other one's old task."""
    policy = UpdatePolicy(order=UpdateOrder.STOP_FIRST, healthy_deadline_ns=8 * SECOND_NS)
    update_one_of_three(stage, policy)
    run(stage)
    assert status_of(stage).state is UpdateState.COMPLETED

    for node in ("n2", "n3"):
        stage.set_availability(node, Availability.ACTIVE)
    for _ in range(30):
        stage.advance(2.0)
        stage.work(lambda _, state: TaskState.FAILED if state is TaskState.RUNNING else state)
    assert count_running(stage, "web") == 2
    return next(task for task in stage.tasks() if task.is_wanted and task.revision == 1)


@pytest.mark.parametrize("event", ["none", "crash", "removal", "hold"])
def test_late_slot_is_updated_after_waiting_for_a_failing_slot(stage: Stage, event: str) -> None:
    def set_holds(*holds: ServiceHold) -> None:
        stage.store.commit(lambda tx: tx.update(replace(stage.service(), holds=holds)))
        stage.run()

    old = fail_first_late_slot(stage)
    match event:
        case "crash":
            stage.report(old, TaskState.FAILED)
        case "removal":
            stage.remove_task(stage.task(old.name).id)
        case "hold":
            set_holds(ServiceHold(operation_id="o", reason="held", slots=(old.slot,)))
            set_holds()
    run(stage, 90)
    assert [task.revision for task in stage.tasks() if task.is_wanted] == [2, 2, 2]


def test_failed_slot_on_a_lost_node_holds_up_no_late_slot(stage: Stage) -> None:
    old = fail_first_late_slot(stage)
    stage.run()
    stage.kill_node("n2" if old.node_id == "n3" else "n3")
    run(stage, 90)
    assert [t.revision for t in stage.tasks() if t.is_wanted and t.slot == old.slot] == [2]


def test_slot_with_two_tasks_counts_once_toward_the_replica_limit(stage: Stage) -> None:
    stage.set_availability("n2", Availability.DRAIN)
    stage.create(service("web", replicas=2, placement=Placement(max_replicas_per_node=2)))
    run(stage)
    stage.restart_task(stage.task("web.1").id)
    stage.settle()
    stage.fail("web.2")
    stage.settle()
    assert [task.node_id for task in stage.tasks() if task.is_wanted] == ["n1"] * 3


def update_one_of_three(stage: Stage, policy: UpdatePolicy) -> None:
    """Start the update of a global service while two of its three nodes are paused."""
    stage.register("n3")
    stage.create(service("web", mode=ServiceMode.GLOBAL, update=policy))
    run(stage)
    for node in ("n2", "n3"):
        stage.set_availability(node, Availability.PAUSE)
    stage.update(service("web", 2, mode=ServiceMode.GLOBAL, update=policy))


@pytest.mark.parametrize("order", UpdateOrder)
def test_missed_slots_keep_to_the_parallelism_and_delay(stage: Stage, order: UpdateOrder) -> None:
    update_one_of_three(stage, UpdatePolicy(order=order, delay_ns=20 * SECOND_NS))
    run(stage, 60)
    assert state_of(stage) is UpdateState.COMPLETED
    for task in stage.tasks():
        if task.node_id is None:
            stage.remove_task(task.id)
    for node in ("n2", "n3"):
        stage.set_availability(node, Availability.ACTIVE)
    run(stage, 18)
    assert sorted(running(stage)) == [1, 2, 2]
    run(stage, 6)
    assert running(stage) == [2, 2, 2]


def test_update_completes_once_its_only_placed_slot_has_recovered(stage: Stage) -> None:
    update_one_of_three(stage, UpdatePolicy(max_failure_ratio=0.5))
    run_with(stage, 30, crash_second)
    assert (state_of(stage), len(status_of(stage).failed_slots)) == (UpdateState.UPDATING, 1)
    run(stage, 200)
    assert state_of(stage) is UpdateState.COMPLETED


def test_late_slot_waits_for_a_down_slot_that_is_about_to_be_placed(stage: Stage) -> None:
    policy = UpdatePolicy(healthy_deadline_ns=8 * SECOND_NS)
    ports = (Port(target=80, published=80, mode=PortMode.HOST),)
    stage.register("n3")
    stage.create(service("web", replicas=3, ports=ports, update=policy))
    run(stage)
    stage.set_availability("n3", Availability.PAUSE)
    stage.set_availability("n2", Availability.DRAIN)
    run(stage, 60)
    stage.update(service("web", 2, replicas=3, ports=ports, update=policy))
    run(stage, 60)
    assert state_of(stage) is UpdateState.COMPLETED

    # The port on n2 becomes usable just as the successor on n3 becomes ready.
    stage.set_availability("n3", Availability.ACTIVE)
    stage.settle()
    stage.work()
    stage.set_availability("n2", Availability.ACTIVE)
    while stage.settle() or stage.work():
        assert len(running(stage)) >= 2
    run(stage)
    assert running(stage) == [2, 2, 2]


def test_deadline_of_a_refilled_slot_counts_from_the_exit_of_its_removed_task(stage: Stage) -> None:
    policy = UpdatePolicy(order=UpdateOrder.STOP_FIRST, healthy_deadline_ns=10 * SECOND_NS)
    stage.create(service("web", replicas=2, update=policy))
    run(stage)
    stage.update(service("web", update=policy))
    stage.settle()
    (removed,) = (task for task in stage.tasks() if not task.is_wanted)
    stage.update(service("web", 2, replicas=2, update=policy))
    for _ in range(20):
        stage.work(lambda task, state: None if task.id == removed.id else state)
        stage.advance(1.0)
    stage.report(removed, TaskState.SHUTDOWN)
    run(stage, 4, stalled=("web",))
    run(stage)
    assert status_of(stage).state is UpdateState.COMPLETED
    assert stage.store.tables.get(Task, removed.id) is None


def test_scale_down_keeps_the_slot_with_data_that_only_the_new_spec_mounts(stage: Stage) -> None:
    stage.accepts_new_storage = True
    stage.create(db(1))
    run(stage)
    home = stage.task("db.1").node_id
    stage.update(db(2, mounts=(), replicas=2, restart=NEVER))
    run(stage)
    stage.fail("db.1")
    stage.update(db(3))
    run(stage)
    assert [(t.slot, t.node_id) for t in stage.tasks("db") if is_running(t)] == [(1, home)]
