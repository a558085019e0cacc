"""Traces in which the memory reserved for the system must not block a replacement."""

from __future__ import annotations

import pytest

from skep.domain.base import ClusterId, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Cluster, Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Resources, ServiceMode, ServiceSpec, StackSpec
from skep.domain.system_memory import SYSTEM_MEMORY_LABEL
from skep.manager.api.control.core.lifecycle import start_stack, stop_stack
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.restore import build_restored_database
from skep.manager.database.store.core.transaction import Transaction
from tests.trace.support.jobs import job, pass_time
from tests.trace.support.stacks import request
from tests.trace.support.stage import Stage, spec

MEMORY = Resources(memory_bytes=1 << 30)
MODES = pytest.mark.parametrize("mode", [ServiceMode.REPLICATED, ServiceMode.GLOBAL])


@pytest.fixture(params=[0, 5])
def stage(request: pytest.FixtureRequest) -> Stage:
    """A one-node cluster, with and without a task history."""
    stage = Stage()
    [cluster] = stage.store.tables.all(Cluster)
    stage.store.commit(lambda tx: tx.update(replace(cluster, task_history_limit=request.param)))
    stage.register("n1")
    return stage


def is_running(stage: Stage) -> bool:
    pass_time(stage, 60, completes=False)
    return any(task.is_wanted and task.status.state is TaskState.RUNNING for task in stage.tasks())


def start(stage: Stage, service: ServiceSpec) -> None:
    """Run a service, and then reserve all of the node's memory for the system."""
    stage.deploy(StackSpec(name="shop", services=(service,)))
    assert is_running(stage)
    stage.label("n1", **{SYSTEM_MEMORY_LABEL: "99G"})


@MODES
@pytest.mark.parametrize("event", ["crash", "drain", "reboot", "stop", "remove task", "update"])
def test_task_is_replaced(stage: Stage, mode: ServiceMode, event: str) -> None:
    start(stage, spec(mode=mode, reservations=MEMORY))
    if event == "crash":
        stage.report(stage.tasks()[0], TaskState.FAILED)
    elif event == "drain":
        stage.set_availability("n1", Availability.DRAIN)
        pass_time(stage, 600, completes=False)
        stage.set_availability("n1", Availability.ACTIVE)
    elif event == "reboot":
        stage.kill_node("n1")
        pass_time(stage, 600, completes=False)
        stage.register("n1")
    elif event == "stop":
        request(stage, stop_stack)
        assert not is_running(stage)
        request(stage, start_stack)
    elif event == "remove task":
        stage.remove_task(stage.tasks()[0].id)
    else:
        stage.update(spec(mode=mode, reservations=MEMORY, command=("new",)))
    assert is_running(stage), stage.events()


@pytest.mark.parametrize("updates", [0, 7])
def test_task_of_a_removed_node_is_replaced(stage: Stage, updates: int) -> None:
    start(stage, spec(reservations=MEMORY))
    stage.kill_node("n1")
    stage.remove_node("n1")
    assert not is_running(stage)
    for number in range(updates):
        stage.update(spec(reservations=MEMORY, command=(f"v{number}",)))
        assert not is_running(stage)
    stage.register("n2", labels=((SYSTEM_MEMORY_LABEL, "99G"),))
    assert is_running(stage), stage.events()


def test_scheduled_job_keeps_running(stage: Stage) -> None:
    start(stage, replace(job(), task=spec(reservations=MEMORY).task))
    pass_time(stage, 600)
    assert is_running(stage), stage.events()


def test_service_of_a_restored_cluster_needs_no_task_history(stage: Stage) -> None:
    start(stage, spec(reservations=MEMORY))
    backup = Database()
    backup.tables.put(*stage.store.tables.all(Service))
    [service] = build_restored_database(backup, ClusterId("new"), 0, 0).tables.all(Service)

    def restore(tx: Transaction) -> None:
        tx.update(service)
        for task in stage.tasks():
            tx.remove(Task, task.id)

    stage.store.commit(restore)
    assert is_running(stage), stage.events()
