"""Traces of a disruption budget that several services of a stack share."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import OverrideScope
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import DisruptionBudget, ServiceMode, ServiceSpec, StackSpec
from skep.errors import Rejected
from tests.trace.support.members import members, node_of, override, run_for, serving, set_status
from tests.trace.support.stage import Stage, spec

NAMES = ("shop_a", "shop_b", "shop_c")
GROUP = DisruptionBudget(group="etcd")


def member(name: str, version: str, budget: DisruptionBudget | None = GROUP) -> ServiceSpec:
    return members(version, name, replicas=1, disruption_budget=budget)


def stack(version: str, *more: ServiceSpec, **changes: Any) -> StackSpec:
    services = (*(member(name, version) for name in NAMES), *more)
    return StackSpec(name="shop", services=services, **changes)


def after(service: str, on: str, condition: Condition = Condition.HEALTHY) -> Dependency:
    return Dependency(service=service, on=on, condition=condition)


def start(first: StackSpec) -> Stage:
    stage = Stage()
    for name in ("n1", "n2", "n3"):
        stage.register(name)
    stage.deploy(first)
    run_for(stage, 3)
    return stage


def state(stage: Stage) -> UpdateState | None:
    update = stage.stack().update
    return None if update is None else update.state


def test_services_of_a_group_are_updated_one_at_a_time() -> None:
    stage = start(stack("1"))
    stage.deploy(stack("2"))
    assert run_for(stage, 5, *NAMES) == 2
    assert state(stage) is UpdateState.COMPLETED


def test_service_of_the_leader_is_updated_last() -> None:
    stage = start(stack("1"))
    set_status(stage, serving(stage, "shop_a")["shop_a.1"], is_leader=True)
    stage.deploy(stack("2"))
    assert run_for(stage, 6, *NAMES) == 2
    assert re.findall(r"(\w+)\.1a to stop", stage.events()) == ["shop_b", "shop_c", "shop_a"]
    assert state(stage) is UpdateState.COMPLETED


def test_plans_that_are_written_together_do_not_both_spend_the_budget() -> None:
    stage = start(stack("1"))
    for task in serving(stage, *NAMES).values():
        stage.restart_task(task.id)
    stage.settle()
    stage.work()
    orchestrator, update = stage.actors["orchestrator"], stage.store.update

    async def update_later(*args: Any, **options: Any) -> Any:
        await asyncio.sleep(0)
        return await update(*args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stage.store, "update", update_later)
        passes = [orchestrator.reconcile(stage.service(name).id) for name in NAMES]
        for one in passes:
            one.send(None)
        for one in passes:
            with pytest.raises(StopIteration):
                one.send(None)
    assert len(serving(stage, *NAMES)) == 2


def test_deploy_waits_for_a_lost_member_and_the_plan_predicts_it() -> None:
    stage = start(stack("1"))
    assert not any(item.budget_wait for item in stage.plan(stack("2")).services)
    node = node_of(stage, "shop_c.1")
    stage.kill_node(node)
    stage.run()
    reason = (
        f"shop_c.1 is unavailable (node {node} is down), and the disruption budget of group etcd "
        "allows 1 unavailable"
    )
    assert [item.budget_wait for item in stage.plan(stack("2")).services] == [reason, reason, ""]
    stage.deploy(stack("2"))
    run_for(stage, 2)
    stage.advance(3600)
    assert run_for(stage, 2, *NAMES) == 2
    assert state(stage) is UpdateState.UPDATING
    stage.register(node)
    assert run_for(stage, 10, *NAMES) == 2
    assert state(stage) is UpdateState.COMPLETED


def test_group_is_scoped_to_its_stack() -> None:
    stage = start(stack("1"))
    broken = replace(member("other_a", "1"), replicas=9)
    stage.deploy(StackSpec(name="other", services=(broken,)))
    stage.deploy(stack("2"))
    run_for(stage, 5)
    assert state(stage) is UpdateState.COMPLETED
    with pytest.raises(Rejected, match="this service is not in a stack"):
        stage.create(member("alone", "1"))


def test_member_that_is_not_created_yet_is_unavailable() -> None:
    stage = start(stack("1"))
    job = spec("shop_job", mode=ServiceMode.REPLICATED_JOB)
    order = (after("shop_d", "shop_job", Condition.COMPLETED),)
    stage.deploy(stack("2", member("shop_d", "2"), job, dependencies=order))
    assert run_for(stage, 3, *NAMES) == 3
    assert "shop_d.1 is unavailable (not created yet)" in stage.service("shop_a").budget_wait


def test_new_member_that_depends_on_the_group_does_not_block_it() -> None:
    stage = start(stack("1"))
    stage.deploy(stack("2", member("shop_d", "2"), dependencies=(after("shop_d", "shop_a"),)))
    assert run_for(stage, 8, *NAMES) == 2
    assert state(stage) is UpdateState.COMPLETED


def test_group_applies_to_a_service_whose_change_is_still_waiting() -> None:
    stage = start(StackSpec(name="shop", services=tuple(member(n, "1", None) for n in NAMES)))
    stage.kill_node(node_of(stage, "shop_c.1"))
    stage.run()
    stage.deploy(stack("2", dependencies=(after("shop_c", "shop_a"),)))
    assert run_for(stage, 3, *NAMES) == 2


def test_override_of_a_deploy_covers_services_that_wait_for_a_dependency() -> None:
    stage = start(stack("1"))
    stage.kill_node(node_of(stage, "shop_c.1"))
    stage.deploy(stack("2", dependencies=(after("shop_b", "shop_a"),)))
    assert run_for(stage, 2, "shop_a", "shop_b") == 2
    assert override(stage, OverrideScope.STACK, "shop")
    run_for(stage, 5)
    assert [task.revision for task in serving(stage, "shop_a", "shop_b").values()] == [2, 2]


def test_conflicting_limits_are_rejected_in_a_deploy_and_the_lowest_applies_otherwise() -> None:
    stage = start(stack("1"))
    loose = replace(GROUP, max_unavailable=2)
    with pytest.raises(Rejected, match="is 2 for shop_d but 1 for shop_a"):
        stage.deploy(stack("1", member("shop_d", "1", loose)))
    stage.update(member("shop_a", "2", loose))
    stage.update(member("shop_b", "2", loose))
    assert run_for(stage, 3, *NAMES) == 2
