"""Traces of services whose replicas a failover has left on one node."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.rows.nodes import Availability
from skep.domain.rows.notifications import Incident
from skep.domain.rows.objects import Cluster, Task
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Placement, UpdateOrder, UpdatePolicy
from skep.manager.controllers.notifications.core.conditions import State
from skep.manager.controllers.notifications.core.workloads import Workloads
from skep.manager.orchestration.orchestrator.core.slots import is_running
from tests.trace.support.rebalancing import stage
from tests.trace.support.stacks import db, scale
from tests.trace.support.stage import Behavior, Stage, spec

__all__ = ["stage"]

ALERT = "All replicas of service web run on node n1"


def set_level(stage: Stage, level: int) -> None:
    (cluster,) = stage.store.tables.all(Cluster)
    stage.store.commit(lambda tx: tx.update(replace(cluster, feature_level=level)))


@pytest.fixture(autouse=True)
def _upgraded(stage: Stage) -> None:
    set_level(stage, FEATURE_LEVEL)


def wait(stage: Stage, seconds: int = 120, behave: Behavior | None = None) -> None:
    for _ in range(0, seconds, 2):
        stage.settle()
        while stage.work(behave):
            stage.settle()
        stage.advance(2.0)


def fail_over(stage: Stage, replicas: int = 2, **changes: Any) -> None:
    stage.register("n2")
    stage.create(spec(replicas=replicas, **changes))
    stage.run()
    stage.kill_node("n2")
    wait(stage)
    assert count(stage) == {"n1": replicas}


def count(stage: Stage, name: str = "web") -> Counter[str | None]:
    return Counter(task.node_id for task in stage.tasks(name) if is_running(task))


def list_phases(stage: Stage) -> list[OperationPhase]:
    return [row.phase for row in stage.store.tables.all(Operation)]


def alert(stage: Stage, state: State = State.FAILING) -> list[str]:
    conditions = Workloads(stage.store.tables, stage.clock.wall()).observe()
    matching = (row for row in conditions if row.key.startswith("spread/") and row.state is state)
    return [line for row in matching for line in (row.title, *row.describe())]


def test_exactly_one_replica_moves_once_a_node_returns(stage: Stage) -> None:
    stage.create(spec("crowded", replicas=3))
    stage.run()
    fail_over(stage, 4)
    assert (alert(stage)[0], list_phases(stage)) == (ALERT, [])
    assert "Skep moves one replica when another node can run it." in alert(stage)
    incident = Incident(id=f"spread/{stage.service().id}", title=ALERT)
    stage.store.commit(lambda tx: tx.create(incident))
    stage.lead()
    stage.register("n2")
    wait(stage, 300)
    assert (count(stage), count(stage, "crowded")) == ({"n1": 3, "n2": 1}, {"n1": 3})
    assert (alert(stage), list_phases(stage)) == ([], [OperationPhase.COMPLETED])
    assert alert(stage, State.HEALTHY) == ["Service web runs on several nodes again"]
    assert not stage.service().needs_spreading


def test_one_operation_spreads_all_services(stage: Stage) -> None:
    stage.register("n2")
    stage.create(spec("api", replicas=2))
    fail_over(stage)
    stage.register("n2")
    wait(stage)
    assert count(stage) == count(stage, "api") == {"n1": 1, "n2": 1}
    assert list_phases(stage) == [OperationPhase.COMPLETED]


def test_replicas_that_were_together_before_an_upgrade_stay(stage: Stage) -> None:
    fail_over(stage)
    # This is the state that 0.4.0 leaves, including the lost task.
    stage.store.commit(lambda tx: tx.update(replace(stage.service(), needs_spreading=False)))
    stage.lead()
    stage.register("n2")
    wait(stage)
    assert (count(stage), alert(stage), list_phases(stage)) == ({"n1": 2}, [], [])


def test_nothing_moves_until_all_managers_are_upgraded(stage: Stage) -> None:
    set_level(stage, FEATURE_LEVEL - 1)
    fail_over(stage)
    stage.register("n2")
    wait(stage)
    assert count(stage) == {"n1": 2}
    set_level(stage, FEATURE_LEVEL)
    wait(stage)
    assert count(stage) == {"n1": 1, "n2": 1}


def test_drain_is_not_a_failover_even_after_one(stage: Stage) -> None:
    fail_over(stage)
    stage.register("n2")
    wait(stage)
    for availability in (Availability.DRAIN, Availability.ACTIVE):
        stage.set_availability("n2", availability)
        wait(stage)
        assert (count(stage), alert(stage)) == ({"n1": 2}, [])


def test_node_that_reconnects_in_time_changes_nothing(stage: Stage) -> None:
    stage.register("n2")
    stage.create(spec(replicas=2))
    stage.run()
    stage.mark_down("n2")
    stage.settle()
    assert not alert(stage)
    stage.register("n2")
    stage.work(lambda task, state: None)
    wait(stage)
    assert (stage.service().needs_spreading, list_phases(stage)) == (False, [])


def test_stop_first_prevents_the_move_and_is_named(stage: Stage) -> None:
    fail_over(stage, update=UpdatePolicy(order=UpdateOrder.STOP_FIRST))
    stage.register("n2")
    wait(stage)
    assert "Skep cannot move a replica, because its tasks must stop first." in alert(stage)
    assert (count(stage), list_phases(stage)) == ({"n1": 2}, [])


def test_failed_move_is_not_repeated_for_an_hour(stage: Stage) -> None:
    def crash_on_n2(task: Task, state: TaskState | None) -> TaskState | None:
        return TaskState.FAILED if state and task.node_id == "n2" else state

    fail_over(stage)
    stage.register("n2")
    wait(stage, 900, crash_on_n2)
    assert (count(stage), list_phases(stage)) == ({"n1": 2}, [OperationPhase.FAILED])
    assert alert(stage)[0] == ALERT
    stage.advance(3600)
    wait(stage)
    assert count(stage) == {"n1": 1, "n2": 1}


def test_restarts_and_releases_keep_the_mark_but_a_release_raises_no_alert(stage: Stage) -> None:
    fail_over(stage)
    stage.fail("web.1")
    wait(stage)
    stage.update(spec(replicas=2, command=("serve", "2")))
    stage.settle()
    assert not alert(stage)
    wait(stage)
    assert alert(stage)[0] == ALERT


@pytest.mark.parametrize("change", ["single node", "constraint", "volume", "single replica"])
def test_no_alert_if_the_service_cannot_be_spread(stage: Stage, change: str) -> None:
    fail_over(stage)
    if change == "single node":
        stage.remove_node("n2")
    elif change == "constraint":
        stage.update(spec(replicas=2, placement=Placement(constraints=("node.id==n1",))))
    elif change == "volume":
        stage.update(db(2, "web", replicas=2))
    else:
        scale(stage, 1)
    wait(stage)
    assert alert(stage) == alert(stage, State.UNKNOWN) == []


def test_service_with_local_storage_does_not_fail_over(stage: Stage) -> None:
    stage.create(db(1, "web", replicas=2))
    stage.run()
    stage.register("n2")
    stage.kill_node("n1")
    wait(stage)
    stage.register("n1")
    wait(stage)
    assert (count(stage), alert(stage), list_phases(stage)) == ({"n1": 2}, [], [])
