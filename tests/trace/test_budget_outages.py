"""Traces of disruption budgets when members are running, but unready or unreachable."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId
from skep.domain.messages.control import OverrideScope
from skep.domain.rows.datapaths import PathFault
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import FailureAction, StackSpec, UpdatePolicy
from skep.manager.orchestration.dispatcher.core.datapaths import record_faults
from tests.trace.support.members import (
    DISRUPTIONS,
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
    stop_order,
)
from tests.trace.support.stage import Stage


def set_faults(stage: Stage, slot: str, *faults: PathFault) -> None:
    stage.store.commit(lambda tx: record_faults(tx, {NodeId(node_of(stage, slot)): faults}))


def make_unready(stage: Stage, *names: str) -> list[Task]:
    tasks = list(serving(stage, *names).values())
    for task in tasks:
        set_status(stage, task, is_ready=False)
    stage.settle()
    stage.advance(1)
    return tasks


def run_unready(stage: Stage, seconds: int) -> None:
    """Run the cluster, in which new tasks start but do not become ready."""

    def behave(task: Task, next_state: TaskState | None) -> TaskState | None:
        if next_state is TaskState.RUNNING and not stage.status(task).awaits_readiness:
            stage.report(task, TaskState.STARTING)
            set_status(stage, task, is_ready=False, awaits_readiness=True)
        return None if next_state is TaskState.RUNNING else next_state

    for _ in range(seconds):
        stage.settle()
        stage.work(behave)
        stage.advance(1)


def count_running(stage: Stage, tasks: list[Task]) -> int:
    return sum(task.is_wanted for task in stage.store.tables.all(Task) if task.id in ids(tasks))


def ids(tasks: list[Task]) -> set[str]:
    return {task.id for task in tasks}


@pytest.mark.parametrize("disruption", ["restart", "drain"])
@pytest.mark.parametrize("is_isolated", [True, False])
def test_unreachable_member_is_unavailable(disruption: str, is_isolated: bool) -> None:
    stage = start(members())
    task, node, peer = serving(stage)["db.1"], node_of(stage, "db.3"), node_of(stage, "db.2")
    set_faults(stage, "db.3", PathFault(peers=(peer,), peer_count=1, is_isolated=is_isolated))
    DISRUPTIONS[disruption](stage, task)
    assert run_for(stage, 3) == 3
    reason = f"node {node} is isolated" if is_isolated else f"between nodes {node} and {peer}"
    assert reason in stage.service("db").budget_wait
    set_faults(stage, "db.3")
    run_for(stage, 3)
    assert not count_running(stage, [task])


def test_failed_path_to_a_node_without_members_is_irrelevant() -> None:
    stage = start(members())
    stage.register("n4")
    set_faults(stage, "db.3", PathFault(peers=("n4",), peer_count=1))
    stage.set_availability(node_of(stage, "db.1"), Availability.DRAIN)
    assert run_for(stage, 3) == 2


@pytest.mark.parametrize("disruption", DISRUPTIONS)
def test_unready_survivors_keep_running_while_a_member_is_lost(disruption: str) -> None:
    stage = start(members())
    lose(stage, "db.3")
    survivors = [task for task in serving(stage).values() if task.slot < 3]
    for task in survivors:
        set_status(stage, task, is_ready=False)
    DISRUPTIONS[disruption](stage, survivors[0])
    run_for(stage, 5)
    assert count_running(stage, survivors) == 2
    assert "db.3 is unavailable (node" in stage.service("db").budget_wait
    if disruption == "drain":
        assert override(stage, OverrideScope.NODE, str(survivors[0].node_id))
    else:
        assert override(stage, OverrideScope.SERVICE, "db")
    run_for(stage, 5)
    assert not count_running(stage, survivors[:1])


def test_unready_members_are_replaced_one_at_a_time() -> None:
    stage = start(members())
    make_unready(stage)
    stage.update(members("2"))
    stage.settle()
    assert stop_order(stage) == ["db.1"]
    run_for(stage, 5)
    assert (revisions(stage), state(stage)) == ([2, 2, 2], UpdateState.COMPLETED)


def test_fix_that_needs_a_quorum_names_force() -> None:
    stage = start_group(StackSpec(name="shop", services=(members("1", "shop_db"),)))
    old = make_unready(stage, "shop_db")
    stage.deploy(StackSpec(name="shop", services=(members("2", "shop_db"),)))
    run_unready(stage, 20)
    assert count_running(stage, old) == 2
    assert stage.service("shop_db").budget_wait == (
        "waiting to stop shop_db.2: shop_db.1 is unavailable (it has not become ready yet), and "
        "the disruption budget allows 1 unavailable; to stop it anyway: repeat the deploy with "
        "--force, or run skep service update --ignore-budget shop_db"
    )
    assert override(stage, OverrideScope.STACK, "shop")
    stage.settle()
    assert not count_running(stage, old)


def test_unhealthy_members_are_replaced_at_once() -> None:
    stage = start(members())
    for task in serving(stage).values():
        set_status(stage, task, is_healthy=False)
    stage.update(members("2"))
    stage.settle()
    assert len(stop_order(stage)) == 3


def test_automatic_rollback_replaces_a_member_that_never_became_ready() -> None:
    policy = UpdatePolicy(monitor_ns=0, failure_action=FailureAction.ROLLBACK)
    stage = start(members())
    stage.update(members("2", update=policy))
    run_unready(stage, 12)
    (failed,) = (t for t in stage.tasks("db") if t.revision == 2 and t.status.is_unready)
    stage.kill_node(node_of(stage, "db.3"))
    stage.advance(policy.healthy_deadline_ns / 1e9 + 60)
    run_unready(stage, 3)
    assert (state(stage), count_running(stage, [failed])) == (UpdateState.ROLLBACK_STARTED, 0)
