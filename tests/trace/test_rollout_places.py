"""Traces of updates in clusters that lack capacity for some slots or for the new revision."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    DOCKER,
    FailureAction,
    Placement,
    Port,
    PortMode,
    Resources,
    RestartPolicy,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.orchestration.orchestrator.core.slots import is_running
from tests.trace.support.events import run_for, running, stage_with_nodes, status_of
from tests.trace.support.stage import Stage, spec

GIB = 1 << 30
ROLLBACK = UpdatePolicy(failure_action=FailureAction.ROLLBACK)

# Ways to limit each of three nodes to one replica, or to tie each replica to a node.
FULL: dict[str, dict[str, Any]] = {
    "one per node": {"placement": Placement(max_replicas_per_node=1)},
    "memory": {"reservations": Resources(memory_bytes=5 * GIB)},
    "host port": {"ports": (Port(target=80, published=8080, mode=PortMode.HOST),)},
    "volume": {
        "engine": DOCKER,
        "mounts": (Mount(kind=MountKind.VOLUME, source="data", target="/data"),),
    },
}


@pytest.fixture
def stage() -> Stage:
    """Return a cluster with three empty nodes."""
    return stage_with_nodes(3)


def full(kind: str, image: str, **changes: Any) -> ServiceSpec:
    return spec(replicas=3, image=image, **{**FULL[kind], **changes})


@pytest.mark.parametrize("policy", [UpdatePolicy(), ROLLBACK], ids=["pause", "rollback"])
@pytest.mark.parametrize("kind", FULL)
@pytest.mark.parametrize("node", ["n1", "n3"])
def test_a_lost_node_does_not_delay_an_update(
    stage: Stage, node: str, kind: str, policy: UpdatePolicy
) -> None:
    stage.create(full(kind, "v1"))
    stage.run()
    stage.kill_node(node)
    stage.run()
    assert running(stage) == [1, 1]
    stage.update(full(kind, "v2", update=policy))
    assert run_for(stage, 30) >= 1
    assert running(stage) == [2, 2]
    assert status_of(stage).state is UpdateState.COMPLETED
    # Unscheduled slots are updated once there is capacity.
    stage.register(node)
    run_for(stage, 2)
    assert running(stage) == [2, 2, 2]


@pytest.mark.parametrize("kind", FULL)
def test_a_rollback_does_not_wait_for_unplaced_slots(stage: Stage, kind: str) -> None:
    stage.create(full(kind, "v1"))
    stage.run()
    stage.update(full(kind, "v2"))
    run_for(stage, 30)
    stage.kill_node("n2")
    stage.run()
    stage.roll_back("web")
    run_for(stage, 30)
    assert running(stage) == [1, 1]
    assert status_of(stage).state is UpdateState.ROLLBACK_COMPLETED


@pytest.mark.parametrize("availability", [Availability.DRAIN, Availability.PAUSE])
@pytest.mark.parametrize(
    ("kind", "order"),
    [
        ("one per node", UpdateOrder.STOP_FIRST),
        ("one per node", UpdateOrder.START_FIRST),
        ("memory", UpdateOrder.STOP_FIRST),
        ("host port", UpdateOrder.START_FIRST),
    ],
)
@pytest.mark.parametrize("node", ["n1", "n3"])
def test_no_healthy_replica_is_lost_while_a_node_accepts_no_tasks(
    stage: Stage, node: str, kind: str, order: UpdateOrder, availability: Availability
) -> None:
    stage.create(full(kind, "v1"))
    stage.run()
    stage.set_availability(node, availability)
    stage.run()
    assert running(stage) == [1, 1, 1]
    stage.update(full(kind, "v2", update=UpdatePolicy(order=order)))
    minimum = run_for(stage, 30)
    assert minimum >= (3 if order is UpdateOrder.START_FIRST and kind != "host port" else 2)
    assert running(stage) == [1, 2, 2]
    assert status_of(stage).state is UpdateState.COMPLETED
    stage.set_availability(node, Availability.ACTIVE)
    run_for(stage, 30)
    assert running(stage) == [2, 2, 2]


def test_stop_first_succeeds_where_start_first_lacks_capacity(stage: Stage) -> None:
    """The old and the new task do not fit on the same node."""
    start_first = UpdatePolicy(order=UpdateOrder.START_FIRST, healthy_deadline_ns=20 * SECOND_NS)
    stage.create(full("memory", "v1"))
    stage.run()
    stage.update(full("memory", "v2", update=start_first))
    assert run_for(stage, 30) == 3
    assert status_of(stage).state is UpdateState.PAUSED
    stage.update(full("memory", "v2", update=UpdatePolicy()))
    assert run_for(stage, 30) == 2
    assert running(stage) == [2, 2, 2]


def test_drain_completes_even_if_new_revision_is_unschedulable(stage: Stage) -> None:
    policy = UpdatePolicy(healthy_deadline_ns=60 * SECOND_NS)
    stage.create(full("one per node", "v1"))
    stage.run()
    stage.set_availability("n2", Availability.DRAIN)
    stage.run()
    stage.update(full("one per node", "v2", update=policy))
    run_for(stage, 70)
    assert running(stage) == [2, 2]
    stage.set_availability("n2", Availability.ACTIVE)
    run_for(stage, 5)
    assert running(stage) == [2, 2, 2]


def test_drained_task_gets_full_deadline_despite_earlier_crashes(stage: Stage) -> None:
    """Its replacement cannot run anywhere else, because the other nodes are paused."""
    start_first = UpdatePolicy(order=UpdateOrder.START_FIRST, healthy_deadline_ns=20 * SECOND_NS)
    for name in ("n2", "n3"):
        stage.set_availability(name, Availability.PAUSE)
    stage.create(spec(image="v1"))
    stage.run()
    stage.update(spec(image="v2", update=start_first))
    for _ in range(30):
        stage.settle()
        if stage.tasks()[-1].status.state is TaskState.ASSIGNED:
            stage.fail("web.1")
        stage.advance(1.0)
    assert status_of(stage).state is UpdateState.PAUSED
    stage.update(spec(image="v2", update=start_first))
    stage.set_availability(str(stage.tasks()[0].node_id), Availability.DRAIN)
    run_for(stage, 18)
    assert running(stage) == [1]
    run_for(stage, 5)
    assert running(stage) == []


def test_drain_does_not_wait_for_task_with_local_volume(stage: Stage) -> None:
    stage.create(spec(image="v1", **FULL["volume"]))
    stage.run()
    node = str(stage.tasks()[0].node_id)
    stage.set_availability(node, Availability.DRAIN)
    run_for(stage, 3)
    assert running(stage) == []
    stage.set_availability(node, Availability.ACTIVE)
    run_for(stage, 3)
    assert running(stage) == [1]
    assert str(stage.tasks()[-1].node_id) == node


def test_update_does_not_complete_if_all_scheduled_tasks_failed(stage: Stage) -> None:
    policy = UpdatePolicy(max_failure_ratio=0.7, parallelism=0)
    stage.create(full("volume", "v1"))
    stage.run()
    stage.set_availability("n3", Availability.DRAIN)
    stage.update(full("volume", "v2", update=policy))
    crash(stage, 30)
    assert status_of(stage).failed_slots == (1, 2)
    assert status_of(stage).state is UpdateState.UPDATING
    stage.set_availability("n3", Availability.ACTIVE)
    crash(stage, 30)
    assert status_of(stage).state is UpdateState.PAUSED


def crash(stage: Stage, seconds: int) -> None:
    """Run the cluster for `seconds` while every task of revision 2 fails at startup."""

    def behave(task: Task, state: TaskState | None) -> TaskState | None:
        return TaskState.FAILED if task.revision == 2 and state is TaskState.RUNNING else state

    for _ in range(seconds):
        stage.settle()
        while stage.work(behave):
            stage.settle()
        stage.advance(1.0)


NOWHERE: dict[str, dict[str, Any]] = {
    "constraint": {"placement": Placement(constraints=("node.labels.disk == ssd",))},
    "memory": {"reservations": Resources(memory_bytes=1 << 40)},
    "host port": {"ports": (Port(target=80, published=8080, mode=PortMode.HOST),)},
}


@pytest.mark.parametrize("action", FailureAction)
@pytest.mark.parametrize("order", UpdateOrder)
@pytest.mark.parametrize("kind", NOWHERE)
def test_unschedulable_update_stops_no_replica(
    stage: Stage, kind: str, order: UpdateOrder, action: FailureAction
) -> None:
    if kind == "host port":
        stage.create(spec("other", replicas=3, **FULL["host port"]))
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    policy = UpdatePolicy(order=order, failure_action=action, healthy_deadline_ns=20 * SECOND_NS)
    stage.update(spec(replicas=3, image="v2", update=policy, **NOWHERE[kind]))
    assert run_for(stage, 100) == 3
    assert running(stage) == [1, 1, 1]
    status = status_of(stage)
    assert (
        status.state
        is {
            FailureAction.PAUSE: UpdateState.PAUSED,
            FailureAction.CONTINUE: UpdateState.COMPLETED,
            FailureAction.ROLLBACK: UpdateState.ROLLBACK_COMPLETED,
        }[action]
    )
    if action is not FailureAction.CONTINUE:
        assert "no suitable node" in status.message


def test_update_that_fits_one_node_stops_no_replica_elsewhere(stage: Stage) -> None:
    placement = Placement(constraints=("node.labels.disk == ssd",), max_replicas_per_node=1)
    stage.label("n2", disk="ssd")
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    stage.update(spec(replicas=3, image="v2", placement=placement))
    assert run_for(stage, 400) >= 2
    assert len(running(stage)) == 3
    assert status_of(stage).state is UpdateState.PAUSED


def test_capacity_freed_by_an_update_is_reserved_for_its_slot(stage: Stage) -> None:
    """This holds even though another service has been waiting longer for memory."""
    stage.create(full("memory", "v1"))
    stage.run()
    stage.create(spec("other", replicas=3, reservations=Resources(memory_bytes=5 * GIB)))
    stage.run()
    stage.update(full("memory", "v2", restart=RestartPolicy(delay_ns=0)))
    assert run_for(stage, 30) >= 2
    assert running(stage) == [2, 2, 2]


def test_update_proceeds_once_it_becomes_schedulable(stage: Stage) -> None:
    """The failure action is `continue`, and initially no node has the label."""
    policy = UpdatePolicy(failure_action=FailureAction.CONTINUE, healthy_deadline_ns=20 * SECOND_NS)
    ssd = Placement(constraints=("node.labels.disk == ssd",))
    memory = Resources(memory_bytes=5 * GIB)
    stage.create(spec(replicas=3, image="v1", reservations=memory))
    stage.run()
    stage.update(spec(replicas=3, image="v2", placement=ssd, reservations=memory, update=policy))
    assert run_for(stage, 100) == 3
    for name in ("n1", "n2", "n3"):
        stage.label(name, disk="ssd")
    assert run_for(stage, 60) >= 2
    assert running(stage) == [2, 2, 2]


def test_temporarily_unschedulable_update_still_applies_its_policy(stage: Stage) -> None:
    """The update must not complete while it waits, or nothing would stop a bad revision later."""
    stage.create(full("one per node", "v1"))
    stage.run()
    for name in ("n1", "n2", "n3"):
        stage.set_availability(name, Availability.PAUSE)
    stage.update(full("one per node", "v2", update=ROLLBACK, restart=RestartPolicy(delay_ns=0)))
    assert run_for(stage, 400) == 3
    assert status_of(stage).state is UpdateState.UPDATING
    for name in ("n1", "n2", "n3"):
        stage.set_availability(name, Availability.ACTIVE)
    for _ in range(20):
        stage.settle()
        while stage.work(
            lambda task, state: (
                TaskState.FAILED if task.revision == 2 and state is TaskState.RUNNING else state
            )
        ):
            stage.settle()
        assert len(running(stage)) >= 2
        stage.advance(1.0)
    assert status_of(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert running(stage) == [1, 1, 1]


@pytest.mark.parametrize("availability", [Availability.DRAIN, Availability.PAUSE])
def test_a_replica_that_a_paused_update_did_not_reach_keeps_running(
    stage: Stage, availability: Availability
) -> None:
    policy = UpdatePolicy(healthy_deadline_ns=20 * SECOND_NS)
    stage.create(spec(replicas=3, image="v1"))
    stage.run()
    stage.update(spec(replicas=3, image="v2", update=policy, **NOWHERE["memory"]))
    run_for(stage, 30)
    assert status_of(stage).state is UpdateState.PAUSED
    for task in stage.tasks():
        if is_running(task):
            stage.report(task, TaskState.FAILED, "exit 1")
    run_for(stage, 10)
    assert running(stage) == [1, 1, 1]
    stage.set_availability("n1", availability)
    run_for(stage, 10)
    assert running(stage) == [1, 1, 1]


@pytest.mark.parametrize("parallelism", [0, 2])
@pytest.mark.parametrize("kind", FULL)
def test_replicas_updated_in_parallel_keep_their_nodes(
    stage: Stage, kind: str, parallelism: int
) -> None:
    stage.create(full(kind, "v1"))
    stage.run()
    nodes = {task.slot: task.node_id for task in stage.tasks()}
    stage.update(full(kind, "v2", update=UpdatePolicy(parallelism=parallelism)))
    stage.run()
    run_for(stage, 10)
    new = [task for task in stage.tasks() if task.revision == 2]
    assert {task.slot: task.node_id for task in new} == nodes
    assert len(new) == 3
