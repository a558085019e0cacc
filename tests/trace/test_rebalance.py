"""Traces of rebalancing, with the real scheduler and orchestrator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.operations import Operation, OperationKind
from skep.domain.rows.rebalance import (
    CancelRebalanceRequest,
    Rebalance,
    SetAutoRebalanceRequest,
    StartRebalanceRequest,
    TaskMove,
)
from skep.domain.rows.reboots import Reboot
from skep.domain.rows.states import TaskState, Writer
from skep.domain.spec.service import (
    DisruptionBudget,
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
from skep.manager.operations.rebalance.actor import Rebalancer
from skep.manager.operations.rebalance.core import api, steps
from skep.manager.operations.rebalance.core.planner import Planner
from tests.trace.support.stage import ACTORS, Behavior, Stage, spec

VOLUME = Mount(kind=MountKind.VOLUME, source="data", target="/data")
START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST)


@pytest.fixture
def stage(monkeypatch: pytest.MonkeyPatch) -> Stage:
    """Return a cluster with one node."""
    silent_ns: dict[str | None, int | None] = {}
    create = partial(Rebalancer, silent_ns=lambda task: silent_ns.get(task.node_id, 0))
    monkeypatch.setitem(ACTORS, "rebalancer", (create, Writer.ORCHESTRATOR))
    stage = Stage()
    stage.silent_ns = silent_ns
    stage.register("n1", labels=(("zone", "a"),))
    return stage


REBOOT = Operation(id="r", kind=OperationKind.REBOOT, reboot=Reboot(pending=()))


def crowd(stage: Stage, *specs: ServiceSpec) -> None:
    """Start services, and then add the empty node "new"."""
    for service in specs:
        stage.create(service)
        stage.run()
    stage.register("new", labels=(("zone", "b"),))
    stage.run()


def plan(stage: Stage) -> list[TaskMove]:
    return list(filter(None, Planner(stage.store.tables, stage.store.wall_ns).plan()))


def state(stage: Stage) -> Rebalance:
    return steps.read_state(stage.store.tables)


def start(stage: Stage) -> None:
    stage.store.commit(lambda tx: api.start_rebalance(tx, StartRebalanceRequest(request_id="r")))
    stage.settle()


def set_interval(stage: Stage, seconds: int) -> None:
    request = SetAutoRebalanceRequest(request_id="r", interval_ns=seconds * SECOND_NS)
    stage.store.commit(lambda tx: api.set_auto_rebalance(tx, request))


def wait(stage: Stage, seconds: int, behave: Behavior | None = None) -> None:
    for _ in range(seconds // 3):
        while stage.work(behave):
            stage.settle()
        stage.advance(3)


def rebalance(stage: Stage, behave: Behavior | None = None) -> Rebalance:
    start(stage)
    while state(stage).run.is_active:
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
    history = rebalance(stage).history
    assert [move.task_id for move in history] == [move.task_id for move in planned]
    assert len(history) == total // (len(nodes) + 1)
    for name in ("", *(service.name for service in stage.store.tables.all(Service))):
        counts = [count(stage, name)[node] for node in (*nodes, "new")]
        assert max(counts) - min(counts) <= 1
    assert rebalance(stage).run.moved == 0


def test_spread_preference_comes_before_counts_per_node(stage: Stage) -> None:
    stage.register("n2", labels=(("zone", "a"),))
    crowd(stage, spec(replicas=8, placement=Placement(preferences=("node.labels.zone",))))
    assert rebalance(stage).run.moved == 4
    assert count(stage) == {"n1": 2, "n2": 2, "new": 4}


def test_destination_is_not_overcommitted(stage: Stage) -> None:
    crowd(stage, spec(replicas=6, reservations=Resources(cpu_nano=SECOND_NS)))
    stage.register("new", cpu_nano=SECOND_NS)
    assert not rebalance(stage).run.failed
    assert count(stage) == {"n1": 5, "new": 1}


@pytest.mark.parametrize(
    "settings",
    [
        {"mounts": (VOLUME,), "update": START_FIRST},
        {"mounts": (replace(VOLUME, is_movable=True),), "update": START_FIRST},
        {"mounts": (replace(VOLUME, is_read_only=True),)},
        {"mounts": (replace(VOLUME, driver="plugin"),)},
        {"update": UpdatePolicy(order=UpdateOrder.STOP_FIRST)},
        {"stop_after_disconnect_ns": 30 * SECOND_NS},
        {"disruption_budget": DisruptionBudget()},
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
    (failed,) = rebalance(stage, behave).run.failed
    assert error in failed.error
    assert stage.tasks() == before


def test_old_task_stays_if_destination_goes_silent(stage: Stage) -> None:
    crowd(stage, spec(replicas=2))
    start(stage)
    stage.silent_ns["new"] = 60 * SECOND_NS
    wait(stage, 30)
    stage.kill_node("new")
    wait(stage, 6)
    assert state(stage).run.failed
    assert count(stage) == {"n1": 2}


CANCEL = partial(api.cancel_rebalance, request=CancelRebalanceRequest(request_id="r"))


@pytest.mark.parametrize(
    ("change", "replicas"),
    [
        (lambda stage: stage.update(spec(replicas=2, image="next")), 2),
        (lambda stage: stage.update(spec(replicas=1)), 1),
        (lambda stage: stage.remove("web"), 0),
        (lambda stage: stage.set_availability("n1", Availability.DRAIN), 2),
        (lambda stage: stage.set_availability("new", Availability.DRAIN), 2),
        (lambda stage: stage.kill_node("n1"), 2),
        (lambda stage: stage.store.commit(CANCEL), 2),
        (lambda stage: stage.store.commit(lambda tx: tx.create(REBOOT)), 2),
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
    assert state(stage).history[0].error
    assert not state(stage).run.is_active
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
    assert len(state(stage).history) == 1
    stage.advance(3600)
    wait(stage, 30)
    assert count(stage) == {"n1": 1, "new": 1}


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
