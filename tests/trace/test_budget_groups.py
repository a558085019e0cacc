"""Traces of a disruption budget that several services of a stack share."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import OverrideScope
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import ServiceMode, StackSpec
from skep.errors import Rejected
from tests.trace.support.members import (
    GROUP,
    GROUP_NAMES,
    group_member,
    group_stack,
    group_state,
    node_of,
    override,
    run_for,
    serving,
    start_group,
)
from tests.trace.support.stage import spec


def after(service: str, on: str, condition: Condition = Condition.HEALTHY) -> Dependency:
    return Dependency(service=service, on=on, condition=condition)


def test_services_of_a_group_are_updated_one_at_a_time() -> None:
    stage = start_group(group_stack("1"))
    stage.deploy(group_stack("2"))
    assert run_for(stage, 5, *GROUP_NAMES) == 2
    assert group_state(stage) is UpdateState.COMPLETED


def test_plans_that_are_written_together_do_not_both_spend_the_budget() -> None:
    stage = start_group(group_stack("1"))
    for task in serving(stage, *GROUP_NAMES).values():
        stage.restart_task(task.id)
    stage.settle()
    stage.work()
    orchestrator, update = stage.actors["orchestrator"], stage.store.update

    async def update_later(*args: Any, **options: Any) -> Any:
        await asyncio.sleep(0)
        return await update(*args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stage.store, "update", update_later)
        passes = [orchestrator.reconcile(stage.service(name).id) for name in GROUP_NAMES]
        for one in passes:
            one.send(None)
        for one in passes:
            with pytest.raises(StopIteration):
                one.send(None)
    assert len(serving(stage, *GROUP_NAMES)) == 2


def test_deploy_waits_for_a_lost_member_and_the_plan_predicts_it() -> None:
    stage = start_group(group_stack("1"))
    assert not any(item.budget_wait for item in stage.plan(group_stack("2")).services)
    node = node_of(stage, "shop_c.1")
    stage.kill_node(node)
    stage.run()
    reason = (
        f"shop_c.1 is unavailable (node {node} is down), and the disruption budget of group etcd "
        "allows 1 unavailable"
    )
    assert [item.budget_wait for item in stage.plan(group_stack("2")).services] == [
        reason,
        reason,
        "",
    ]
    stage.deploy(group_stack("2"))
    run_for(stage, 2)
    stage.advance(3600)
    assert run_for(stage, 2, *GROUP_NAMES) == 2
    assert group_state(stage) is UpdateState.UPDATING
    stage.register(node)
    assert run_for(stage, 10, *GROUP_NAMES) == 2
    assert group_state(stage) is UpdateState.COMPLETED


def test_group_is_scoped_to_its_stack() -> None:
    stage = start_group(group_stack("1"))
    broken = replace(group_member("other_a", "1"), replicas=9)
    stage.deploy(StackSpec(name="other", services=(broken,)))
    stage.deploy(group_stack("2"))
    run_for(stage, 5)
    assert group_state(stage) is UpdateState.COMPLETED
    with pytest.raises(Rejected, match="this service is not in a stack"):
        stage.create(group_member("alone", "1"))


def test_member_that_is_not_created_yet_is_unavailable() -> None:
    stage = start_group(group_stack("1"))
    job = spec("shop_job", mode=ServiceMode.REPLICATED_JOB)
    order = (after("shop_d", "shop_job", Condition.COMPLETED),)
    stage.deploy(group_stack("2", group_member("shop_d", "2"), job, dependencies=order))
    assert run_for(stage, 3, *GROUP_NAMES) == 3
    assert "shop_d.1 is unavailable (not created yet)" in stage.service("shop_a").budget_wait


def test_new_member_that_depends_on_the_group_does_not_block_it() -> None:
    stage = start_group(group_stack("1"))
    stage.deploy(
        group_stack("2", group_member("shop_d", "2"), dependencies=(after("shop_d", "shop_a"),))
    )
    assert run_for(stage, 8, *GROUP_NAMES) == 2
    assert group_state(stage) is UpdateState.COMPLETED


def test_group_applies_to_a_service_whose_change_is_still_waiting() -> None:
    stage = start_group(
        StackSpec(name="shop", services=tuple(group_member(n, "1", None) for n in GROUP_NAMES))
    )
    stage.kill_node(node_of(stage, "shop_c.1"))
    stage.run()
    stage.deploy(group_stack("2", dependencies=(after("shop_c", "shop_a"),)))
    assert run_for(stage, 3, *GROUP_NAMES) == 2


def test_override_of_a_deploy_covers_services_that_wait_for_a_dependency() -> None:
    stage = start_group(group_stack("1"))
    stage.kill_node(node_of(stage, "shop_c.1"))
    stage.deploy(group_stack("2", dependencies=(after("shop_b", "shop_a"),)))
    assert run_for(stage, 2, "shop_a", "shop_b") == 2
    assert override(stage, OverrideScope.STACK, "shop")
    run_for(stage, 5)
    assert [task.revision for task in serving(stage, "shop_a", "shop_b").values()] == [2, 2]


def test_conflicting_limits_are_rejected_in_a_deploy_and_the_lowest_applies_otherwise() -> None:
    stage = start_group(group_stack("1"))
    loose = replace(GROUP, max_unavailable=2)
    with pytest.raises(Rejected, match="is 2 for shop_d but 1 for shop_a"):
        stage.deploy(group_stack("1", group_member("shop_d", "1", loose)))
    stage.update(group_member("shop_a", "2", loose))
    stage.update(group_member("shop_b", "2", loose))
    assert run_for(stage, 3, *GROUP_NAMES) == 2
