"""Traces of disruption budgets within one service."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import OverrideScope, RemoveNodeRequest
from skep.domain.rows.nodes import Availability
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    DisruptionBudget,
    FailureAction,
    HealthCheck,
    Placement,
    ServiceMode,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.tasktext import reveal
from skep.errors import CallError
from skep.manager.workloads.nodes.core.nodes import remove_node
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.members import (
    ALL_AT_ONCE,
    lose,
    members,
    node_of,
    override,
    revisions,
    run_for,
    serving,
    set_status,
    start,
    state,
    stop_order,
)
from tests.trace.support.stage import Stage, spec


def test_budget_limits_the_parallelism() -> None:
    stage = start(members())
    stage.update(members("2", update=ALL_AT_ONCE))
    assert run_for(stage, 5) == 2
    assert (revisions(stage), state(stage)) == ([2, 2, 2], UpdateState.COMPLETED)
    assert not stage.service("db").budget_wait


@pytest.mark.parametrize("lost", ["db.1", "db.3"])
def test_update_waits_for_a_lost_node_without_a_deadline(lost: str) -> None:
    policy = UpdatePolicy(monitor_ns=0, failure_action=FailureAction.ROLLBACK)
    stage = start(members())
    node = lose(stage, lost)
    stage.update(members("2", update=policy))
    assert run_for(stage, 3) == 2
    stage.advance(3600)
    stage.lead()
    assert run_for(stage, 3) == 2
    assert (revisions(stage), state(stage)) == ([1, 1], UpdateState.UPDATING)
    problem = service_view(stage.store.tables, stage.service("db")).problems[0]
    assert f"{lost} is unavailable (node {node} is down)" in problem.text
    assert reveal(problem.text).endswith("skep service update --ignore-budget db")
    stage.register(node)
    assert run_for(stage, 10) == 2
    assert (revisions(stage), state(stage)) == ([2, 2, 2], UpdateState.COMPLETED)


def test_drain_during_a_blocked_update_continues_when_the_node_is_back() -> None:
    stage = start(members())
    node, drained = lose(stage, "db.3"), node_of(stage, "db.1")
    stage.update(members("2"))
    run_for(stage, 3)
    stage.set_availability(drained, Availability.DRAIN)
    assert run_for(stage, 3) == 2
    stage.register(node)
    assert run_for(stage, 10) == 2
    assert sorted(serving(stage)) == ["db.2", "db.3"]
    stage.set_availability(drained, Availability.ACTIVE)
    assert run_for(stage, 10) == 2
    assert (revisions(stage), state(stage)) == ([2, 2, 2], UpdateState.COMPLETED)


@pytest.mark.parametrize(
    "disrupt",
    [
        lambda stage: stage.roll_back("db"),
        lambda stage: stage.restart_task(serving(stage)["db.1"].id),
        lambda stage: stage.set_availability(node_of(stage, "db.1"), Availability.DRAIN),
    ],
    ids=["rollback", "restart", "drain"],
)
def test_operation_continues_when_the_node_is_back(disrupt: Callable[[Stage], object]) -> None:
    stage = start(members())
    stage.update(members("2"))
    run_for(stage, 5)
    node, old = lose(stage, "db.3"), serving(stage)["db.1"]
    disrupt(stage)
    assert run_for(stage, 3) == 2
    stage.advance(3600)
    assert run_for(stage, 3) == 2
    assert stage.service("db").budget_wait.startswith("waiting to stop db.1: db.3 is unavailable")
    stage.register(node)
    assert run_for(stage, 15) == 2
    assert old.id not in {task.id for task in serving(stage).values()}
    assert not stage.service("db").budget_wait


def test_member_on_a_drained_node_consumes_the_budget() -> None:
    stage = start(members())
    first, second = node_of(stage, "db.1"), node_of(stage, "db.2")
    stage.set_availability(first, Availability.DRAIN)
    stage.set_availability(second, Availability.DRAIN)
    assert run_for(stage, 3) == 2
    assert stage.service("db").budget_wait == (
        f"waiting to stop db.2: db.1 is unavailable (its volume is on drained node {first}, so it "
        "stays down until that node is active again), and the disruption budget allows 1 "
        f"unavailable; to stop it anyway: skep node update --availability drain --force {second}"
    )
    stage.set_availability(first, Availability.ACTIVE)
    assert run_for(stage, 3) == 2
    assert list(serving(stage)) == ["db.1", "db.3"]


def test_constraint_moves_one_member_at_a_time() -> None:
    policy = UpdatePolicy(parallelism=0, order=UpdateOrder.STOP_FIRST)
    stage = start(members(mounts=(), update=policy))
    stage.register("big", labels=(("size", "big"),))
    placement = Placement(constraints=("node.labels.size == big",))
    stage.update(members(mounts=(), update=policy, placement=placement))
    assert run_for(stage, 5) == 2
    assert [task.node_id for task in serving(stage).values()] == ["big"] * 3


def test_member_that_becomes_unready_is_replaced_next() -> None:
    stage = start(members())
    stage.update(members("2"))
    stage.settle()
    set_status(stage, serving(stage)["db.3"], is_ready=False)
    assert run_for(stage, 5) == 2
    assert stop_order(stage) == ["db.3", "db.1", "db.2"]


def test_start_first_consumes_nothing() -> None:
    def stateless(image: str) -> ServiceSpec:
        health = HealthCheck(test=("CMD", "true"))
        policy = UpdatePolicy(monitor_ns=0, order=UpdateOrder.START_FIRST)
        budget = DisruptionBudget(max_unavailable=0)
        return spec(
            "db", image=image, replicas=3, health=health, update=policy, disruption_budget=budget
        )

    stage = start(stateless("1"))
    stage.update(stateless("2"))
    assert run_for(stage, 5) == 3
    assert revisions(stage) == [2, 2, 2]


def test_scaling_down_and_removal_are_exempt() -> None:
    budget = DisruptionBudget(max_unavailable=0)
    stage = start(members())
    before = serving(stage)
    stage.update(members(disruption_budget=budget))
    run_for(stage, 1)
    assert serving(stage) == before
    stage.update(members(disruption_budget=budget, replicas=1))
    run_for(stage, 1)
    assert list(serving(stage)) == ["db.1"]
    stage.remove("db")
    stage.run()
    assert not stage.tasks("db")


def test_drained_nodes_count_against_a_global_service() -> None:
    stage = start(spec("db", mode=ServiceMode.GLOBAL, disruption_budget=DisruptionBudget()))
    stage.set_availability("n1", Availability.DRAIN)
    run_for(stage, 2)
    stage.set_availability("n2", Availability.DRAIN)
    assert run_for(stage, 2) == 2
    assert "db.n1 is unavailable (node n1 is drained)" in stage.service("db").budget_wait
    stage.set_availability("n1", Availability.ACTIVE)
    assert run_for(stage, 2) == 2
    assert sorted(serving(stage)) == ["db.n1", "db.n3"]


@pytest.mark.parametrize(
    ("silent_ns", "reason"),
    [
        (None, "has not reported to the leader"),
        (4 * SECOND_NS, "has missed a heartbeat"),
        (2 * SECOND_NS, ""),
    ],
)
def test_stored_status_of_a_silent_node_is_not_trusted(silent_ns: int | None, reason: str) -> None:
    stage = start(members())
    node = node_of(stage, "db.3")
    stage.silent_ns[node] = silent_ns
    stage.update(members("2"))
    assert run_for(stage, 1) == 3
    wait = stage.service("db").budget_wait
    assert f"(node {node} {reason})" in wait if reason else not wait
    del stage.silent_ns[node]
    assert run_for(stage, 5) == 2
    assert revisions(stage) == [2, 2, 2]


def test_override_covers_only_the_waiting_update() -> None:
    stage = start(members())
    lose(stage, "db.3")
    assert not override(stage, OverrideScope.SERVICE, "db")
    stage.update(members("2"))
    run_for(stage, 2)
    assert not override(stage, OverrideScope.SERVICE, "db", revision=1)
    assert override(stage, OverrideScope.SERVICE, "db")
    assert run_for(stage, 5) == 1
    assert revisions(stage) == [2, 2]
    stage.update(members("3"))
    stage.set_availability(node_of(stage, "db.1"), Availability.DRAIN)
    stage.advance(3600)
    assert run_for(stage, 5) == 2


def test_automatic_rollback_of_a_forced_update_observes_the_budget() -> None:
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
    stage = start(members(mounts=(), update=policy))
    lose(stage, "db.3")
    stage.update(members("2", mounts=(), update=policy))
    override(stage, OverrideScope.SERVICE, "db")
    while revisions(stage) != [2, 2]:
        run_for(stage, 1)
    stage.report(serving(stage)["db.2"], TaskState.FAILED, "exit 1")
    run_for(stage, 20)
    assert (revisions(stage), state(stage)) == ([2, 1], UpdateState.ROLLBACK_STARTED)


def test_override_covers_only_one_drain_or_restart() -> None:
    stage = start(members())
    lose(stage, "db.3")
    node, other = node_of(stage, "db.1"), serving(stage)["db.2"]
    with pytest.raises(CallError, match="is not being drained"):
        override(stage, OverrideScope.NODE, node)
    stage.set_availability(node, Availability.DRAIN)
    stage.restart_task(other.id)
    override(stage, OverrideScope.NODE, node)
    run_for(stage, 2)
    assert [task.id for task in serving(stage).values()] == [other.id]
    assert override(stage, OverrideScope.TASK, other.id)
    assert run_for(stage, 2) == 0
    stage.set_availability(node, Availability.ACTIVE)
    run_for(stage, 2)
    stage.set_availability(node, Availability.DRAIN)
    stage.restart_task(serving(stage)["db.2"].id)
    assert run_for(stage, 2) == 2


def test_removing_a_live_node_names_the_risk() -> None:
    stage = start(members())
    lose(stage, "db.3")
    request = RemoveNodeRequest(request_id="r", ref=node_of(stage, "db.1"))
    with pytest.raises(CallError, match=r"stopping db.1 may cost .* db.3 is unavailable"):
        stage.store.commit(lambda tx: remove_node(tx, request))


@pytest.mark.parametrize("policy", [UpdatePolicy(monitor_ns=0), ALL_AT_ONCE])
def test_leader_is_replaced_last(policy: UpdatePolicy) -> None:
    stage = start(members())
    set_status(stage, serving(stage)["db.1"], is_leader=True)
    stage.update(members("2", update=policy))
    run_for(stage, 5)
    assert stop_order(stage) == ["db.2", "db.3", "db.1"]


def test_member_that_becomes_the_leader_after_its_preparation_is_replaced_last() -> None:
    stage = start(members())
    first = serving(stage)["db.1"]
    stage.update(members("2"))
    stage.settle()
    set_status(stage, first, is_leader=True)
    run_for(stage, 5)
    assert stop_order(stage) == ["db.2", "db.3", "db.1"]


def test_restart_that_waited_does_not_fail_the_update() -> None:
    stage = start(members())
    stage.update(members("2", update=UpdatePolicy(monitor_ns=0, delay_ns=5 * SECOND_NS)))
    run_for(stage, 1)
    silent = serving(stage)["db.3"]
    stage.silent_ns[silent.node_id] = None
    stage.restart_task(serving(stage)["db.1"].id)
    run_for(stage, 1)
    stage.advance(3600)
    stage.silent_ns.clear()
    assert run_for(stage, 30) == 2
    assert state(stage) is UpdateState.COMPLETED


def test_blocked_move_yields_its_spare_node_to_a_lost_member() -> None:
    stage = start(members(mounts=()), nodes=4)
    stage.set_availability(node_of(stage, "db.1"), Availability.DRAIN)
    stage.settle()
    stage.clock.advance(1.0)
    spare = node_of(stage, "db.1")
    lose(stage, "db.3")
    assert run_for(stage, 3) == 3
    assert serving(stage)["db.3"].node_id == spare
