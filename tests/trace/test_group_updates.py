"""Traces of updates, rollbacks and disruption budgets in groups."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.stop_checks import StopCheckResult
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import (
    DisruptionBudget,
    HealthCheck,
    Resources,
    RestartCondition,
    RestartPolicy,
    ServiceSpec,
    UpdatePolicy,
)
from skep.domain.tasktext import reveal
from skep.errors import CallError
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.reconcile import reconcile
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from tests.trace.support.events import stage, status_of
from tests.trace.support.groups import (
    GIB,
    NEVER,
    STOP_FIRST,
    app,
    assert_paired,
    live,
    update,
    versions,
    vpn,
    watch,
)
from tests.trace.support.members import set_status
from tests.trace.support.stacks import CRASHING, DATA, START_FIRST, deploy, run, shop, version_of
from tests.trace.support.stage import Stage
from tests.trace.support.storage import on

__all__ = ["stage"]

ONE = DisruptionBudget(max_unavailable=1)


def test_update_of_a_dependent_stops_first_and_keeps_the_owner(stage: Stage) -> None:
    deploy(stage, vpn(replicas=3), app(replicas=3, update=START_FIRST))
    stage.deploy(shop(vpn(replicas=3), app(2, replicas=3, update=START_FIRST)))
    assert watch(stage) == 2
    assert versions(stage, "app") == [2, 2, 2]
    assert len(stage.tasks("vpn")) == 3


@pytest.mark.parametrize(("policy", "lowest"), [(UpdatePolicy(), 3), (STOP_FIRST, 2)])
def test_update_of_an_owner_waits_for_each_instance(
    stage: Stage, policy: UpdatePolicy, lowest: int
) -> None:
    policy = replace(policy, monitor_ns=0)
    deploy(stage, vpn(replicas=3, update=policy), app(replicas=3))
    stage.deploy(shop(vpn(2, replicas=3, update=policy), app(replicas=3)))
    assert watch(stage, 10, stalled=["app"]) == 3
    assert watch(stage) == lowest
    assert_paired(stage, 3)
    assert versions(stage, "vpn") == [2, 2, 2]


@pytest.mark.parametrize(
    "dependent",
    [
        app(mounts=(DATA,)),
        app(update=STOP_FIRST),
        app(container=ContainerSpec(network_mode="service:vpn", is_privileged=True)),
    ],
    ids=["storage", "order", "devices"],
)
def test_any_member_can_forbid_a_second_instance(stage: Stage, dependent: ServiceSpec) -> None:
    deploy(stage, vpn(), dependent)
    stage.deploy(shop(vpn(2), dependent))
    assert watch(stage, 20) == 0
    assert_paired(stage, 1)
    assert versions(stage, "vpn") == [2]


def test_dependent_that_fails_in_the_new_namespace_rolls_the_owner_back(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    old = stage.task("app.1")
    update(stage, vpn(2))
    watch(stage, 3, stalled=["app"])
    stage.fail("app.1")
    assert watch(stage, 10) == 1
    status = status_of(stage, "vpn")
    assert status.state is UpdateState.ROLLBACK_COMPLETED
    assert "task app.1" in reveal(status.message)
    assert [task.id for task in live(stage, "app")] == [old.id]


def test_dependent_that_never_starts_fails_the_update_of_the_owner(stage: Stage) -> None:
    policy = UpdatePolicy(healthy_deadline_ns=10 * SECOND_NS)
    deploy(stage, vpn(update=policy), app(update=policy))
    update(stage, vpn(2))
    run(stage, 20, stalled=["app"])
    assert status_of(stage, "vpn").state.is_rollback
    assert "task app.1" in reveal(status_of(stage, "vpn").message)


def test_owner_allows_for_the_deadline_of_its_dependent(stage: Stage) -> None:
    deploy(stage, vpn(update=UpdatePolicy(healthy_deadline_ns=10 * SECOND_NS)), app())
    update(stage, vpn(2))
    run(stage, 20, stalled=["app"])
    run(stage)
    assert status_of(stage, "vpn").state is UpdateState.COMPLETED


@pytest.mark.parametrize("version", [1, 2], ids=["same dependent", "new dependent"])
@pytest.mark.parametrize("is_stuck", [False, True])
def test_deadline_starts_once_the_dependent_of_a_crashed_owner_has_stopped(
    stage: Stage, version: int, is_stuck: bool
) -> None:
    policy = UpdatePolicy(healthy_deadline_ns=8 * SECOND_NS)
    deploy(stage, vpn(update=policy), app(update=policy))
    [old] = live(stage, "app")
    stage.fail("vpn.1")
    stage.deploy(shop(vpn(2, update=policy), app(version, update=policy)))
    for _ in range(20):
        stage.advance(1)
        stage.work(lambda task, state: None if task.id == old.id else state)
    assert status_of(stage, "vpn").state is UpdateState.UPDATING
    stage.report(old, TaskState.SHUTDOWN)
    run(stage, 4, stalled=["app"])
    run(stage, 10, stalled=["app"] if is_stuck else [])
    assert status_of(stage, "vpn").state.is_rollback == is_stuck
    if not is_stuck:
        assert (versions(stage, "vpn"), versions(stage, "app")) == ([2], [version])


def test_failing_dependent_does_not_block_the_deploy_that_repairs_it(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    stage.fail("app.1")
    run(stage, 4, stalled=["app"])
    update(stage, vpn(2))
    run(stage, stalled=["app"])
    assert status_of(stage, "vpn").state is UpdateState.COMPLETED


def test_failed_update_of_a_dependent_is_rolled_back_alone(stage: Stage) -> None:
    deploy(stage, vpn(replicas=2), app(replicas=2))
    update(stage, app(CRASHING))
    assert watch(stage, 20) == 1
    assert versions(stage, "app") == [1, 1]
    assert len(stage.tasks("vpn")) == 2


@pytest.mark.parametrize("names", [("vpn", "app"), ("app", "vpn"), ("app", "logs")])
@pytest.mark.parametrize("lead_s", [0, 3, 9])
def test_concurrent_updates_share_their_parallelism(
    stage: Stage, names: tuple[str, str], lead_s: int
) -> None:
    options: dict[str, Any] = {"replicas": 3, "update": replace(STOP_FIRST, monitor_ns=0)}
    stage.deploy(shop(vpn(**options), app(1, "app", **options), app(1, "logs", **options)))
    run(stage, 2)
    lowest = []
    for name, seconds in zip(names, (lead_s, 30), strict=True):
        update(stage, vpn(2) if name == "vpn" else app(2, name))
        lowest.append(watch(stage, seconds))
    assert min(lowest) == 2
    assert [versions(stage, name) for name in names] == [[2, 2, 2]] * 2


def test_update_of_an_owner_carries_that_of_its_dependent(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    update(stage, vpn(2))
    update(stage, app(2))
    assert watch(stage, 20) == 1
    assert [version_of(stage, task) for task in stage.tasks("app") if task.healthy_at_ns] == [1, 2]
    assert status_of(stage, "app").state is UpdateState.COMPLETED


def test_deadline_of_a_dependent_does_not_run_while_it_waits_for_its_owner(stage: Stage) -> None:
    deploy(stage, vpn(), app(update=UpdatePolicy(healthy_deadline_ns=5 * SECOND_NS)))
    stage.fail("vpn.1")
    update(stage, app(2))
    run(stage, 60, stalled=["vpn"])
    run(stage, 2, stalled=["app"])
    run(stage)
    assert status_of(stage, "app").state is UpdateState.COMPLETED


def test_follower_does_not_get_a_revision_ahead_of_its_turn(stage: Stage) -> None:
    deploy(stage, vpn(replicas=3), app(replicas=3, update=UpdatePolicy(delay_ns=60 * SECOND_NS)))
    update(stage, app(2))
    run(stage, 2)
    stage.fail("vpn.3")
    stage.settle()
    assert [version_of(stage, task) for task in live(stage, "app") if task.slot == 3] == [1]


def test_instance_that_missed_an_update_catches_up(stage: Stage) -> None:
    slotted = (replace(DATA, source="data-{{.Task.Slot}}"),)
    deploy(stage, vpn(replicas=2), app(replicas=2, mounts=slotted))
    stage.mark_down("n1")
    update(stage, app(2, mounts=slotted))
    run(stage)
    stage.register("n1")
    run(stage)
    assert versions(stage, "app") == [2, 2]
    assert_paired(stage, 2)


def test_group_moves_for_an_update_that_does_not_fit(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    stage.register("big", memory_bytes=64 * GIB)
    stage.deploy(shop(vpn(), app(2, reservations=Resources(memory_bytes=32 * GIB))))
    assert watch(stage, 20) == 1
    assert versions(stage, "app") == [2]
    assert stage.task("app.1").node_id == "big"


@pytest.mark.parametrize(("protected", "updated"), [("app", "vpn"), ("vpn", "app")])
def test_budget_of_one_member_limits_the_update_of_another(
    stage: Stage, protected: str, updated: str
) -> None:
    options: dict[str, Any] = {"replicas": 3, "update": replace(STOP_FIRST, parallelism=3)}
    specs = vpn(**options), app(**options)
    deploy(stage, *(replace(s, disruption_budget=ONE) if s.name == protected else s for s in specs))
    update(stage, vpn(2) if updated == "vpn" else app(2))
    assert watch(stage) == 2
    assert versions(stage, updated) == [2, 2, 2]


def test_budget_of_an_owner_counts_a_dependent_that_the_command_has_stopped(stage: Stage) -> None:
    dependents = app(replicas=3, update=STOP_FIRST), app(name="logs", replicas=3)
    deploy(stage, vpn(replicas=3, disruption_budget=ONE), *dependents)
    update(stage, app(2))
    stage.restart_task("logs.2")
    stage.settle()
    stage.work()
    stage.share_command("app", "logs")
    stage.step("instances")
    assert watch(stage) == 2


def test_owner_waits_for_the_safe_to_stop_check_of_a_dependent(stage: Stage) -> None:
    deploy(stage, vpn(update=STOP_FIRST), app(safe_to_stop=HealthCheck(test=("CMD", "true"))))
    stage.set_availability("n1", Availability.DRAIN)
    run(stage, 4)
    task = stage.tasks("app")[0]
    assert task.status.state is TaskState.RUNNING
    assert task.stop_check is not None
    assert "safe-to-stop" in stage.service("vpn").budget_wait
    result = StopCheckResult(number=task.stop_check.number, is_safe=True, elapsed_ns=4 * SECOND_NS)
    set_status(stage, task, stop_check=result)
    run(stage)
    assert_paired(stage, 1)
    assert stage.task("app.1").node_id == "n2"


def test_old_result_does_not_answer_a_check_that_is_renewed_as_a_dependent_changes(
    stage: Stage,
) -> None:
    deploy(stage, vpn(update=STOP_FIRST, safe_to_stop=HealthCheck(test=("CMD", "true"))), app())
    stage.set_availability("n1", Availability.DRAIN)
    run(stage, 4)

    def toggle_readiness(tx: Transaction) -> None:
        task = stage.tasks("app")[0]
        tx.update(with_value(task, "status.is_ready", not task.status.is_ready))

    for _ in range(2):
        task = stage.tasks("vpn")[0]
        assert task.stop_check is not None
        stage.clock.advance(60)
        result = StopCheckResult(number=task.stop_check.number, is_safe=True)
        set_status(stage, task, stop_check=result)
        stage.share_command(toggle_readiness, "vpn")
    stage.settle()
    assert stage.tasks("vpn")[0].is_wanted


def test_update_that_keeps_its_group_from_being_placed_is_rolled_back(stage: Stage) -> None:
    policy = UpdatePolicy(healthy_deadline_ns=5 * SECOND_NS)
    deploy(stage, vpn(update=policy), app(update=policy))
    stage.fail("vpn.1")
    stage.update(app(2, update=policy, reservations=Resources(memory_bytes=32 * GIB)))
    run(stage, 60)
    assert "because of task vpn.1" in reveal(status_of(stage, "app").message)
    assert versions(stage, "app") == [1]


def test_update_reaches_a_failing_slot_while_the_budget_protects_the_others(stage: Stage) -> None:
    dependent = app(replicas=2, disruption_budget=ONE)
    deploy(stage, vpn(replicas=2, update=STOP_FIRST), dependent)
    update(stage, vpn(2))
    stage.settle()
    stage.fail("vpn.2")

    def keep_old_owners_down(task: Task, state: TaskState | None) -> TaskState | None:
        is_old = task.service_name == "vpn" and version_of(stage, task) == 1
        return None if is_old and state is TaskState.RUNNING else state

    for _ in range(30):
        stage.advance(1)
        stage.work(keep_old_owners_down)
    assert versions(stage, "vpn") == [2, 2]


@pytest.mark.parametrize("protected", ["vpn", "app"])
def test_update_reaches_an_instance_that_lost_its_dependent(stage: Stage, protected: str) -> None:
    unchecked = with_value(app(replicas=3, restart=NEVER), "task.run.health", None)
    specs = vpn(replicas=3, update=STOP_FIRST), unchecked
    deploy(stage, *(replace(s, disruption_budget=ONE) if s.name == protected else s for s in specs))
    update(stage, vpn(2))
    stage.settle()
    stage.fail("app.3")
    assert watch(stage) == 2
    assert versions(stage, "vpn") == [2, 2, 2]


def test_update_reaches_the_instances_that_a_dependent_has_not_joined(stage: Stage) -> None:
    owner = vpn(replicas=3, update=replace(STOP_FIRST, delay_ns=8 * SECOND_NS))
    deploy(stage, owner)
    stage.deploy(
        shop(vpn(2, replicas=3, update=owner.update), app(replicas=3, disruption_budget=ONE))
    )
    watch(stage, 7)
    assert versions(stage, "app") == [1]
    update(stage, vpn(3))
    watch(stage, 60)
    assert versions(stage, "vpn") == [3, 3, 3]
    assert_paired(stage, 3)


def test_update_fails_if_a_slot_will_not_get_its_new_owner(stage: Stage) -> None:
    owner = vpn(replicas=2, restart=RestartPolicy(condition=RestartCondition.NONE))
    deploy(stage, owner, vpn(1, "app", replicas=2))
    stage.fail("vpn.2")
    stage.settle()
    update(stage, app(2))
    run(stage)
    assert versions(stage, "app") == [1, 1]
    assert status_of(stage, "app").state is UpdateState.ROLLBACK_COMPLETED
    assert "no owner: vpn has exited" in reveal(status_of(stage, "app").message)


def test_update_does_not_complete_while_an_old_task_is_about_to_start(stage: Stage) -> None:
    deploy(stage, vpn(replicas=2, restart=NEVER), vpn(1, "app", replicas=2))
    stage.fail("vpn.2")
    stage.fail("app.2")
    stage.settle()
    starting = stage.task("app.2")
    update(stage, app(2))
    for _ in range(30):
        stage.advance(1)
        stage.work(lambda task, state: None if task.id == starting.id else state)
    assert "no owner: vpn has exited" in reveal(status_of(stage, "app").message)


def test_update_does_not_wait_for_an_unplaced_slot_that_the_new_owner_lacks(stage: Stage) -> None:
    one_node = replace(on("node.hostname == n2"), max_replicas_per_node=1)
    owner = vpn(replicas=2, placement=one_node)
    deploy(stage, owner, vpn(1, "app", replicas=3, placement=one_node))
    deploy(stage, owner, app(2, replicas=2))
    assert status_of(stage, "app").state is UpdateState.COMPLETED


@pytest.mark.parametrize("is_rejected", [False, True])
def test_late_slot_of_a_joining_service_serves_until_its_successor_is_ready(
    stage: Stage, is_rejected: bool
) -> None:
    owner = vpn(replicas=2, mounts=(replace(DATA, source="data-{{.Task.Slot}}"),))
    deploy(stage, owner)
    stage.set_availability("n2", Availability.DRAIN)
    settings: dict[str, Any] = {"replicas": 2, "restart": NEVER, "update": STOP_FIRST}
    deploy(stage, owner, vpn(1, "app", **settings))
    deploy(stage, owner, app(2, **settings))
    assert status_of(stage, "app").state is UpdateState.COMPLETED
    [waiting] = (task for task in live(stage, "vpn") if task.node_id is None)
    stage.remove_task(waiting.id)
    run(stage)
    assert sorted(versions(stage, "app")) == [1, 2]
    stage.set_availability("n2", Availability.ACTIVE)
    if is_rejected:
        stage.settle()
        [successor] = (task for task in live(stage, "app") if not task.status.is_up)
        stage.report(successor, TaskState.REJECTED, "no such image")
    run(stage)
    assert sorted(versions(stage, "app")) == [1 if is_rejected else 2, 2]


def test_scale_up_gives_a_pruned_member_no_second_writer(stage: Stage) -> None:
    deploy(stage, vpn(), app(mounts=(DATA,)))
    with pytest.raises(CallError, match="vpn and app share namespaces and scale together"):
        stage.deploy(shop(vpn(replicas=2)), prune=True)


@pytest.mark.parametrize("count", [1, 3])
def test_failed_scaling_restores_the_count_of_a_pruned_member(stage: Stage, count: int) -> None:
    deploy(stage, vpn(replicas=2), app(replicas=2))
    deploy(stage, vpn(replicas=count), vpn(CRASHING, "web"), prune=True)
    run(stage, 400)
    assert stage.service("app").spec.replicas == 2
    assert_paired(stage, 2)


def test_rejected_owner_does_not_stop_the_serving_dependent_of_its_dependent(stage: Stage) -> None:
    others = app(), app(name="logs", owner="app")
    deploy(stage, vpn(update=STOP_FIRST), *others)
    serving = stage.task("logs.1")
    stage.deploy(shop(vpn(2, update=STOP_FIRST), *others))
    stage.settle()
    stage.report(stage.task("vpn.1"), TaskState.REJECTED, "no such image")
    tables = stage.store.tables
    plan = reconcile(read_snapshot(tables, stage.service("logs"), stage.store.wall_ns))
    assert [task.stop_cause for task in plan.updated.values()] == ["its owner is gone"]
    assert serving.id not in plan.updated


def test_rollback_into_a_group_waits_for_a_slot_whose_old_task_was_stopping(stage: Stage) -> None:
    deploy(stage, vpn(), app(update=STOP_FIRST))
    old = stage.task("app.1")
    stage.deploy(shop(vpn(), vpn(2, "app", update=STOP_FIRST)))
    stage.settle()
    stage.report(stage.task("app.1"), TaskState.READY)
    stage.settle()
    assert [task.id for task in stage.tasks("app") if not task.is_wanted] == [old.id]
    stage.roll_back("app")
    run(stage, 10, stalled=["app"])
    assert status_of(stage, "app").state is UpdateState.ROLLBACK_STARTED
    run(stage)
    assert status_of(stage, "app").state is UpdateState.ROLLBACK_COMPLETED
    assert_paired(stage, 1)
