"""Traces of rebalancing, with the real scheduler and orchestrator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.datapaths import PathFault
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPhase,
    ScheduleOperationRequest,
)
from skep.domain.rows.rebalance import Rebalance, TaskMove
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import (
    DisruptionBudget,
    HealthCheck,
    Placement,
    Port,
    PortMode,
    Resources,
    ServiceMode,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected
from skep.explain.operations import describe_status
from skep.manager.operations import api, transitions
from skep.manager.operations.core import claims
from skep.manager.operations.rebalance.core.planner import Planner
from tests.trace.support import reboots
from tests.trace.support.operations import take_step
from tests.trace.support.rebalancing import KIND, stage, start
from tests.trace.support.stacks import START_FIRST
from tests.trace.support.stage import Behavior, Stage, spec

__all__ = ["stage"]

VOLUME = Mount(kind=MountKind.VOLUME, source="data", target="/data")


def crowd(stage: Stage, *specs: ServiceSpec) -> None:
    """Start services, and then add the empty node "new"."""
    for service in specs:
        stage.create(service)
        stage.run()
    stage.register("new", labels=(("zone", "b"),))
    stage.run()


def plan(stage: Stage) -> list[TaskMove]:
    return list(filter(None, Planner(stage.store.tables, stage.store.wall_ns).plan()))


def list_runs(stage: Stage) -> list[Operation]:
    return [row for row in stage.store.tables.all(Operation) if row.kind is KIND]


def latest(stage: Stage) -> Operation:
    return max(list_runs(stage), key=lambda row: (not row.is_finished, row.created_at_ns, row.id))


def state(stage: Stage) -> Rebalance:
    run = latest(stage).rebalance
    assert run is not None
    return run


def cancel(stage: Stage) -> None:
    take_step(stage, latest(stage).id, lambda step: transitions.cancel(step, "ada", force=False))


def set_interval(stage: Stage, seconds: int, kind: OperationKind = KIND) -> None:
    request = ScheduleOperationRequest(request_id="r", kind=kind, interval_ns=seconds * SECOND_NS)
    stage.store.commit(lambda tx: api.schedule_operation(tx, request))


def wait(stage: Stage, seconds: int, behave: Behavior | None = None) -> None:
    for _ in range(seconds // 3):
        while stage.work(behave):
            stage.settle()
        stage.advance(3)


def rebalance(stage: Stage, behave: Behavior | None = None) -> Rebalance:
    start(stage)
    while not latest(stage).is_finished:
        assert stage.clock.at < 3600
        wait(stage, 3, behave)
    return state(stage)


def count(stage: Stage, name: str = "") -> Counter[str | None]:
    tasks = stage.tasks(name) if name else stage.store.tables.all(Task)
    return Counter(task.node_id for task in tasks if task.is_wanted and task.status.is_available)


def crash_on_new(task: Task, to: TaskState | None) -> TaskState | None:
    is_up = task.node_id == "new" and task.status.state is TaskState.RUNNING
    return TaskState.FAILED if is_up else to


def hang_on_new(task: Task, to: TaskState | None) -> TaskState | None:
    return None if task.node_id == "new" and to is TaskState.RUNNING else to


@pytest.mark.parametrize("seed", range(8))
def test_new_node_is_filled_with_fewest_moves_as_planned(stage: Stage, seed: int) -> None:
    rng = Random(seed)
    nodes = [f"n{number}" for number in range(1, rng.randint(2, 5))]
    for name in nodes:
        stage.register(name)
    crowd(stage, *(spec(f"s{n}", replicas=rng.choice((1, 1, 2, 3, 4, 7))) for n in range(5)))
    planned, total = plan(stage), count(stage).total()
    history = rebalance(stage).latest
    assert [move.task_id for move in history] == [move.task_id for move in planned]
    assert len(history) == total // (len(nodes) + 1)
    for name in ("", *(service.name for service in stage.store.tables.all(Service))):
        counts = [count(stage, name)[node] for node in (*nodes, "new")]
        assert max(counts) - min(counts) <= 1
    assert rebalance(stage).moved == 0


def test_spread_preference_comes_before_counts_per_node(stage: Stage) -> None:
    stage.register("n2", labels=(("zone", "a"),))
    crowd(stage, spec(replicas=8, placement=Placement(preferences=("node.labels.zone",))))
    assert rebalance(stage).moved == 4
    assert count(stage) == {"n1": 2, "n2": 2, "new": 4}


def test_destination_is_not_overcommitted(stage: Stage) -> None:
    crowd(stage, spec(replicas=6, reservations=Resources(cpu_nano=SECOND_NS)))
    stage.register("new", cpu_nano=SECOND_NS)
    assert not rebalance(stage).failed
    assert count(stage) == {"n1": 5, "new": 1}


@pytest.mark.parametrize(
    "settings",
    [
        {"mounts": (VOLUME,), "update": START_FIRST},
        {"mounts": (replace(VOLUME, is_movable=True),), "update": START_FIRST},
        {"mounts": (replace(VOLUME, is_read_only=True),)},
        {"mounts": (replace(VOLUME, driver="plugin", source="{{.Service.Name}}"),)},
        {"update": UpdatePolicy(order=UpdateOrder.STOP_FIRST)},
        {"stop_after_disconnect_ns": 30 * SECOND_NS},
        {"safe_to_stop": HealthCheck(test=("CMD", "true"))},
        {"env": (("SHARD", "{{.Task.Slot}}"),)},
        {"mode": ServiceMode.REPLICATED_JOB},
        {"ports": (Port(target=80, mode=PortMode.HOST),)},
        {"placement": Placement(constraints=("node.labels.zone == a",))},
    ],
)
def test_tasks_that_never_move(stage: Stage, settings: dict[str, Any]) -> None:
    crowd(stage, *(spec(name, replicas=1, **settings) for name in "ab"))
    assert count(stage) == {"n1": 2}
    assert plan(stage) == []


@pytest.mark.parametrize(
    ("behave", "error"), [(crash_on_new, "exit 1"), (hang_on_new, "not ready")]
)
def test_old_task_stays_if_replacement_fails(stage: Stage, behave: Behavior, error: str) -> None:
    crowd(stage, spec(replicas=4))
    before = stage.tasks()
    (failed,) = rebalance(stage, behave).failed
    assert error in failed.error
    assert stage.tasks() == before


@pytest.mark.parametrize("max_unavailable", [0, 1])
def test_stateless_service_moves_within_its_budget(stage: Stage, max_unavailable: int) -> None:
    crowd(
        stage, spec(replicas=4, disruption_budget=DisruptionBudget(max_unavailable=max_unavailable))
    )
    assert not rebalance(stage).failed
    assert count(stage) == {"n1": 2, "new": 2}


def test_budget_keeps_the_old_task_if_its_peers_cannot_reach_the_replacement(stage: Stage) -> None:
    crowd(stage, spec(replicas=2, disruption_budget=DisruptionBudget(max_unavailable=0)))
    before = stage.tasks()
    start(stage)
    stage.run()
    faults = (PathFault(peers=("n1",), peer_count=1),)
    (node,) = (row for row in stage.store.tables.all(Node) if row.id == "new")
    stage.store.commit(lambda tx: tx.update(replace(node, path_faults=faults)))
    wait(stage, 30)
    assert "disruption budget" in state(stage).failed[0].error
    assert stage.tasks() == before


def test_old_task_stays_if_destination_goes_silent(stage: Stage) -> None:
    crowd(stage, spec(replicas=2))
    start(stage)
    stage.silent_ns["new"] = 60 * SECOND_NS
    wait(stage, 30)
    stage.kill_node("new")
    wait(stage, 6)
    assert state(stage).failed
    assert count(stage) == {"n1": 2}


@pytest.mark.parametrize(
    ("change", "replicas"),
    [
        (lambda stage: stage.update(spec(replicas=2, image="next")), 2),
        (lambda stage: stage.update(spec(replicas=1)), 1),
        (lambda stage: stage.remove("web"), 0),
        (lambda stage: stage.set_availability("n1", Availability.DRAIN), 2),
        (lambda stage: stage.set_availability("new", Availability.DRAIN), 2),
        (lambda stage: stage.kill_node("n1"), 2),
        (cancel, 2),
    ],
)
def test_other_changes_take_precedence(
    stage: Stage, change: Callable[[Stage], object], replicas: int
) -> None:
    crowd(stage, spec(replicas=2))
    start(stage)
    stage.run()
    change(stage)
    wait(stage, 60)
    assert state(stage).failed[0].error
    assert latest(stage).is_finished
    assert count(stage).total() == replicas


def test_automatic_rate_limit_survives_leader_changes(stage: Stage) -> None:
    crowd(stage, spec(replicas=6))
    set_interval(stage, 60)
    for _ in range(10):
        stage.lead()
        wait(stage, 12)
    assert count(stage) == {"n1": 4, "new": 2}
    set_interval(stage, 0)
    wait(stage, 120)
    assert count(stage) == {"n1": 4, "new": 2}


def test_automatic_mode_retries_a_failed_move_after_an_hour(stage: Stage) -> None:
    crowd(stage, spec(replicas=2))
    set_interval(stage, 10)
    wait(stage, 120, crash_on_new)
    assert [row.phase for row in list_runs(stage)] == [OperationPhase.FAILED]
    stage.advance(3600)
    wait(stage, 30)
    assert count(stage) == {"n1": 1, "new": 1}


def test_automatic_mode_records_nothing_if_there_is_nothing_to_move(stage: Stage) -> None:
    crowd(stage, spec(replicas=2))
    set_interval(stage, 10)
    wait(stage, 300)
    assert [(row.author, row.phase) for row in list_runs(stage)] == [
        ("schedule", OperationPhase.COMPLETED)
    ]


def test_user_takes_over_an_automatic_run(stage: Stage) -> None:
    crowd(stage, spec(replicas=6))
    set_interval(stage, 3600)
    stage.settle()
    assert state(stage).is_scheduled
    assert (rebalance(stage).moved, len(list_runs(stage))) == (3, 1)


def test_service_that_another_operation_uses_is_skipped(stage: Stage) -> None:
    crowd(stage, spec("busy", replicas=2), spec(replicas=2))
    backup = Operation(id="b", kind=OperationKind.BACKUP, claims=(claims.on_service("busy"),))
    stage.store.commit(lambda tx: tx.create(backup))
    assert {move.service_name for move in rebalance(stage).latest} == {"web"}
    assert latest(stage).phase is OperationPhase.COMPLETED


def test_waits_for_a_reboot_of_any_node(stage: Stage) -> None:
    crowd(stage, spec(replicas=2))
    reboots.boot(stage, "other")
    reboots.start(stage, "other")
    reboots.run(stage)
    start(stage)
    wait(stage, 9)
    assert "waiting for the reboot of other" in describe_status(latest(stage))
    assert count(stage) == {"n1": 2}
    reboots.boot(stage, "other", "second")
    reboots.run(stage)
    wait(stage, 30)
    assert (latest(stage).phase, state(stage).moved) == (OperationPhase.COMPLETED, 1)


def test_reboot_waits_for_a_move(stage: Stage) -> None:
    crowd(stage, spec(replicas=2))
    reboots.boot(stage, "n1")
    start(stage)
    reboots.start(stage, "n1", accept=True)
    assert "waiting for the rebalance" in describe_status(reboots.run(stage, 1))
    wait(stage, 30)
    assert count(stage) == {"n1": 1, "new": 1}
    assert reboots.run(stage, 1).phase is OperationPhase.DRAINING


def test_kind_that_takes_arguments_cannot_be_scheduled(stage: Stage) -> None:
    with pytest.raises(Rejected, match="takes arguments"):
        set_interval(stage, 60, OperationKind.REBOOT)


def test_short_interval_is_rejected(stage: Stage) -> None:
    with pytest.raises(Rejected, match="between 10s and 24h"):
        set_interval(stage, 1)


@pytest.mark.parametrize("by_name", [True, False])
def test_moving_task_can_be_restarted(stage: Stage, by_name: bool) -> None:
    crowd(stage, spec(replicas=2))
    [move] = plan(stage)
    start(stage)
    new = stage.restart_task(move.task_name if by_name else move.task_id)
    assert not new.is_extra
    wait(stage, 30)
    assert count(stage).total() == 2
    assert move.task_id not in {task.id for task in stage.tasks() if task.is_wanted}


def test_task_is_not_moved_until_its_predecessor_has_exited(stage: Stage) -> None:
    crowd(stage, spec("web", replicas=2, update=UpdatePolicy(parallelism=2)))
    stage.set_availability("n1", Availability.DRAIN)
    stage.settle()
    wait(stage, 3, lambda task, to: to if task.is_wanted else None)
    stage.set_availability("n1", Availability.ACTIVE)
    assert count(stage) == {"new": 2}
    assert not plan(stage)
    stage.run()
    assert rebalance(stage).moved == 1
