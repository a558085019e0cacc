"""The rules that apply to every stop of a task, whichever component makes it."""

from __future__ import annotations

import logging

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import RemoveRequest
from skep.domain.rows.objects import Task, TaskRole
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.tasktext import quote
from skep.explain.transitions import describe_task
from skep.manager.api.control.core.services import remove_task
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.orchestrator.actor import Orchestrator
from skep.manager.orchestration.orchestrator.core.downgrades import may_have_started
from skep.manager.orchestration.stops import CAUSE_LIMIT, as_stopped, stop_task
from skep.manager.workloads.stacks.core.releases.progress import handle_failure
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service, task
from tests.unit.manager.fake_raft import FakeRaft

RUNNING = task("t1", TaskState.RUNNING, service_id="s1", node_id="n1")
REQUEST = RemoveRequest(request_id="r", ref="t1")


def remove_as_user(row: Task) -> Task:
    tx = Transaction(Tables(), 0)
    tx.create(row)
    remove_task(tx, REQUEST)
    [stopped] = tx.all(Task)
    return stopped


def test_a_waiting_task_that_a_user_stops_does_not_count_as_started() -> None:
    prepared = task("t1", TaskState.READY, node_id="n1")
    assert may_have_started(remove_as_user(prepared))
    assert not may_have_started(remove_as_user(replace(prepared, desired_state=DesiredState.READY)))


def test_a_task_without_a_node_terminates_immediately() -> None:
    status = remove_as_user(task("t1", TaskState.PENDING, node_id=None)).status
    assert (status.state, status.reason) == (TaskState.SHUTDOWN, TaskReason.NEVER_PLACED)


def test_a_repeated_stop_keeps_the_cause_and_never_undoes_a_removal() -> None:
    removed = as_stopped(as_stopped(RUNNING, "first"), "second", remove=True)
    assert removed == replace(RUNNING, desired_state=DesiredState.REMOVE, stop_cause="first")
    tx = Transaction(Tables(), 0)
    stop_task(tx, removed, "third")
    assert tx.is_empty


def test_a_provisional_task_is_removed_as_a_task_of_its_slot() -> None:
    provisional = replace(RUNNING, role=TaskRole.PROVISIONAL, target_node_id="n1")
    assert as_stopped(provisional, "lost") == as_stopped(RUNNING, "lost", remove=True)


def test_a_cause_is_bounded_and_never_quotes_a_task() -> None:
    assert as_stopped(RUNNING, "failed: " + quote("hunter2")).stop_cause == "failed: [redacted]"
    assert len(as_stopped(RUNNING, "x" * 5000).stop_cause) == CAUSE_LIMIT


def test_events_show_the_cause() -> None:
    assert describe_task(RUNNING, remove_as_user(RUNNING)) == ["stop requested: stopped by a user"]


def test_another_components_stop_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    def create(tx: Transaction) -> None:
        for row in node("n1"), service("s1"), RUNNING:
            tx.create(row)

    async def body(env: Env) -> None:
        caplog.clear()
        store = Store(env)
        FakeRaft(store)
        await store.update(create)
        actor = Orchestrator(env, key_queue("a"), store, 1, on_failure=handle_failure)
        await actor.started()
        for _ in range(2):
            await store.update(lambda tx: remove_task(tx, REQUEST))
            await actor.reconcile("s1")
        assert [line for line in caplog.messages if line.startswith("task=t1 ")] == [
            "task=t1 slot=web.1 to=shutdown why=stopped by a user"
        ]

    caplog.set_level(logging.INFO)
    in_simulation(body)
