"""Large backlogs of blocked tasks neither cause busy loops nor starve other tasks."""

from __future__ import annotations

from collections import Counter
from unittest import mock

import pytest

from skep.domain.rows.states import TaskState
from skep.domain.spec.service import NetworkSpec, NetworkUse, Placement, Resources
from skep.manager.orchestration.allocator.core import numbers
from tests.trace.support.stage import Stage, spec


def test_unschedulable_tasks_do_not_block_others() -> None:
    stage = Stage()
    stage.register("n1")
    with mock.patch("skep.manager.orchestration.scheduler.actor.CHANGES_LIMIT", 2):
        stage.create(spec("big", replicas=9, reservations=Resources(memory_bytes=1 << 40)))
        stage.settle()
        stage.create(spec("small"))
        stage.run()
    assert stage.task("small.1").status.state is TaskState.RUNNING
    assert all("insufficient resources" in task.status.error for task in stage.tasks("big"))


def test_unschedulable_backlog_is_processed_in_batches() -> None:
    stage = Stage()
    stage.register("n1")
    stage.create(spec("big", replicas=9, reservations=Resources(memory_bytes=1 << 40)))
    stage.create(spec("small", placement=Placement(constraints=("node.labels.disk == ssd",))))
    stage.settle()
    with (
        mock.patch("skep.manager.orchestration.scheduler.actor.TASKS_PER_PASS", 4),
        mock.patch("skep.manager.orchestration.scheduler.actor.MESSAGE_UPDATES_PER_PASS", 2),
    ):
        stage.register("n2", labels=(("disk", "ssd"),))
        stage.settle()
        corrected = [task for task in stage.tasks("big") if "2 nodes" in task.status.error]
        assert len(corrected) == 2
        assert stage.task("small.1").node_id is None
        # New tasks do not wait behind the backlog.
        stage.create(spec("new"))
        stage.settle()
        assert stage.task("new.1").node_id is not None
        for _ in range(10):
            stage.advance(0.1)
    assert stage.task("small.1").node_id == "n2"
    assert all("2 nodes" in task.status.error for task in stage.tasks("big"))


def test_tasks_that_rank_all_nodes_are_placed_in_batches() -> None:
    stage = Stage()
    for number in range(3):
        stage.register(f"n{number}")
    stage.create(spec(replicas=9))
    with mock.patch("skep.manager.orchestration.scheduler.actor.RANKINGS_PER_PASS", 3):
        while stage.step("orchestrator") or stage.step("allocator"):
            pass
        assert stage.step("scheduler")
        assert 0 < sum(task.node_id is not None for task in stage.tasks()) < 9
        stage.run()
    assert Counter(task.node_id for task in stage.tasks()) == {"n0": 3, "n1": 3, "n2": 3}


@pytest.mark.slow
def test_address_exhaustion_is_reported_on_every_task_and_allocator_goes_idle() -> None:
    stage = Stage()
    stage.register("n1")
    with (
        mock.patch("skep.manager.orchestration.allocator.actor.CHANGES_LIMIT", 20),
        mock.patch.object(numbers, "THIRD_BYTES", 1),
    ):
        stage.create(spec(replicas=300))
        stage.settle()
        waiting = [task for task in stage.tasks() if task.status.state is TaskState.NEW]
        assert len(waiting) == 300 - 254
        assert all("no task addresses available" in task.status.error for task in waiting)
        stage.update(spec(replicas=200))
        stage.run()
    assert {task.status.state for task in stage.tasks()} == {TaskState.RUNNING}
    assert len(stage.tasks()) == 200


def test_backlog_without_addresses_is_processed_in_batches() -> None:
    stage = Stage()
    stage.register("n1")
    with mock.patch("skep.manager.orchestration.allocator.actor.BLOCKED_BATCH_SIZE", 5):
        for name, subnet in (("full", "10.1.0.0/29"), ("small", "10.2.0.0/29")):
            stage.create_network(NetworkSpec(name=name, subnet=subnet))
        stage.create(spec("crowd", replicas=40, networks=(NetworkUse(network="full"),)))
        stage.create(spec("first", replicas=4, networks=(NetworkUse(network="small"),)))
        stage.create(spec("late", networks=(NetworkUse(network="small"),)))
        stage.run()
        assert "no free address" in stage.task("late.1").status.error
        stage.remove("first")
        for _ in range(20):
            stage.run()
            stage.advance(0.1)
    assert stage.task("late.1").status.state is TaskState.RUNNING


@pytest.mark.slow
def test_large_service_is_created_in_batches() -> None:
    stage = Stage()
    for number in range(5):
        stage.register(f"n{number}")
    with mock.patch("skep.manager.orchestration.orchestrator.actor.CHANGES_LIMIT", 30):
        stage.create(spec(replicas=100))
        stage.run()
        assert sorted(task.slot for task in stage.tasks()) == list(range(1, 101))
        stage.remove("web")
        stage.run()
    assert stage.tasks() == []


def test_starting_tasks_do_not_trigger_service_reconciliation() -> None:
    stage = Stage()
    stage.register("n1")
    stage.create(spec(replicas=20))
    stage.settle()
    stage.work()
    assert {task.status.state for task in stage.tasks()} == {TaskState.RUNNING}
    assert not stage.step("orchestrator")
    assert not stage.step("reaper")
    stage.report(stage.task("web.1"), TaskState.FAILED)
    assert stage.step("orchestrator")
