"""Traces of disruption budgets when an operation coincides with another change or a failure."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.messages.control import OverrideScope
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import DisruptionBudget, StackSpec
from skep.explain.interruptions import may_interrupt
from tests.trace.support.members import (
    ALL_AT_ONCE,
    GROUP_NAMES,
    group_stack,
    group_state,
    lose,
    members,
    node_of,
    override,
    revisions,
    run_for,
    serving,
    set_status,
    start,
    start_group,
    state,
)
from tests.trace.support.stage import Stage


def run_without(stage: Stage, *slots: int) -> None:
    """Run the cluster, except that the tasks in some slots neither start nor exit."""

    def behave(task: Task, next_state: TaskState | None) -> TaskState | None:
        return None if task.slot in slots else next_state

    for _ in range(10):
        stage.settle()
        stage.work(behave)
        stage.advance(3)


@pytest.mark.parametrize(
    ("changes", "lowest"), [({"replicas": 2}, 1), ({"container": ContainerSpec()}, 2)]
)
def test_default_budget_outlasts_the_update_that_ends_it(
    changes: dict[str, Any], lowest: int
) -> None:
    stage = start(members(mounts=()))
    stage.update(members("2", mounts=(), update=ALL_AT_ONCE, **changes))
    assert run_for(stage, 5) == lowest
    assert state(stage) is UpdateState.COMPLETED


def test_removing_an_explicit_budget_unblocks_an_update() -> None:
    budget = DisruptionBudget(max_unavailable=0)
    stage = start(members(disruption_budget=budget))
    stage.update(members("2", disruption_budget=budget))
    assert run_for(stage, 3) == 3
    stage.update(members("2"))
    assert run_for(stage, 5) == 2
    assert state(stage) is UpdateState.COMPLETED


def test_update_waits_for_the_members_that_are_scaled_down() -> None:
    stage = start(members(replicas=5), nodes=5)
    stage.update(members("2"))
    run_without(stage, 4, 5)
    assert revisions(stage) == [1, 1, 1]
    assert "db.4 is unavailable (stopping)" in stage.service("db").budget_wait
    assert run_for(stage, 5) == 2
    assert state(stage) is UpdateState.COMPLETED


def test_restart_loop_ends_while_successors_are_waiting() -> None:
    stage = start(members())
    for _ in range(4):
        for task in serving(stage).values():
            stage.report(task, TaskState.FAILED, "exit 1")
        run_for(stage, 12)
    stage.update(members("2", update=ALL_AT_ONCE))
    assert run_for(stage, 3) == 3
    assert "it keeps restarting" in stage.service("db").budget_wait
    stage.advance(200)
    assert run_for(stage, 5) == 2
    assert state(stage) is UpdateState.COMPLETED


def test_members_that_were_cut_off_from_the_managers_do_not_stop_together() -> None:
    stage = start(members())
    nodes = [node_of(stage, slot) for slot in ("db.2", "db.3")]
    for node in nodes:
        stage.mark_down(node)
    stage.update(members("2"))
    run_for(stage, 3)
    assert sum(task.is_wanted and task.status.is_available for task in stage.tasks("db")) == 3
    for node in nodes:
        stage.register(node)
    stage.work()
    assert run_for(stage, 8) == 2
    assert (revisions(stage), state(stage)) == ([2, 2, 2], UpdateState.COMPLETED)


def test_blocked_drain_does_not_complete_a_deploy_whose_new_member_is_starting() -> None:
    stage = start_group(StackSpec(name="shop", services=(members("1", "shop_db"),)))
    stage.register("n4")
    stage.deploy(StackSpec(name="shop", services=(members("1", "shop_db", replicas=4),)))
    stage.set_availability("n1", Availability.DRAIN)
    run_without(stage, 4)
    assert stage.service("shop_db").budget_wait
    assert group_state(stage) is UpdateState.UPDATING


def test_forced_update_of_the_leader_does_not_wait_for_a_blocked_service() -> None:
    stage = start_group(group_stack("1"))
    set_status(stage, serving(stage, "shop_a")["shop_a.1"], is_leader=True)
    lose(stage, "shop_c.1")
    stage.deploy(group_stack("2"))
    run_for(stage, 3)
    assert override(stage, OverrideScope.SERVICE, "shop_a")
    run_for(stage, 3)
    tasks = serving(stage, *GROUP_NAMES)
    assert {name: task.revision for name, task in tasks.items()} == {"shop_a.1": 2, "shop_b.1": 1}


def test_new_slot_of_a_numbered_service_leaves_a_restarting_member_its_node() -> None:
    stage = start(members())
    stage.update(members(replicas=4))
    run_for(stage, 1)
    stage.report(serving(stage)["db.3"], TaskState.FAILED, "exit 1")
    stage.remove_task(serving(stage)["db.2"].id)
    run_for(stage, 10)
    assert sorted(serving(stage)) == ["db.1", "db.2", "db.3"]


@pytest.mark.parametrize(("limit", "is_interrupted"), [(1, False), (3, True)])
def test_update_within_a_budget_is_not_reported_as_downtime(
    limit: int, is_interrupted: bool
) -> None:
    stage = start_group(StackSpec(name="shop", services=(members("1", "shop_db"),)))
    budget = DisruptionBudget(max_unavailable=limit)
    new = members("2", "shop_db", update=ALL_AT_ONCE, disruption_budget=budget)
    (planned,) = stage.plan(StackSpec(name="shop", services=(new,))).services
    assert planned.is_interrupted == may_interrupt(new) == is_interrupted
