"""Tests that tasks in one slot on a node never overlap, except in start-first updates."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.states import DesiredState, TaskState
from skep.explain.conditions import describe_status
from skep.worker.core.events import Call
from skep.worker.engine.protocol import ExistingState
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import (
    AgentDriver,
    agent_running,
    existing,
    finish_stop,
    starts,
    with_desired_state,
)

OLD = assignment("old", slot=1)
NEW = assignment("new", slot=1)
NEW_RELEASE = assignment("new", slot=1, revision=2)


@pytest.mark.parametrize("new", [NEW, NEW_RELEASE])
def test_task_waits_for_stopping_task_in_same_slot(new: Assignment) -> None:
    driver = agent_running(OLD)
    driver.change(new, with_desired_state(OLD, DesiredState.SHUTDOWN))
    driver.done(Call.PREPARE, "new")
    driver.now = 10.2
    driver.due(Call.START, "new")
    assert starts(driver) == []
    task = driver.core.task(new.task.id)
    assert task is not None
    assert describe_status(task.status) == "waiting for task old in the same slot to stop"
    finish_stop(driver, "old")
    driver.now = 10.4
    driver.due(Call.START, "new")
    assert starts(driver) == ["new"]


def test_task_waits_for_unassigned_task_in_same_slot() -> None:
    driver = agent_running(OLD)
    driver.change(NEW, removed=["old"])
    driver.done(Call.PREPARE, "new")
    assert starts(driver) == []
    finish_stop(driver, "old")
    driver.now = 10.2
    driver.due(Call.START, "new")
    assert starts(driver) == ["new"]


def test_a_start_first_update_runs_both() -> None:
    driver = agent_running(OLD)
    driver.change(NEW_RELEASE)
    driver.done(Call.PREPARE, "new")
    assert starts(driver) == ["new"]


def test_runs_of_a_job_may_overlap() -> None:
    first, second = (
        replace(assigned, task=replace(assigned.task, run=run))
        for run, assigned in enumerate((OLD, NEW), start=1)
    )
    driver = agent_running(first)
    driver.change(second)
    driver.done(Call.PREPARE, "new")
    assert starts(driver) == ["new"]


def test_replacement_of_same_revision_waits_while_both_are_desired() -> None:
    """The node was lost and has returned, and the managers have not yet chosen between the
    tasks.
    """
    driver = agent_running(OLD)
    driver.change(NEW)
    driver.done(Call.PREPARE, "new")
    assert starts(driver) == []


def test_tasks_in_other_slots_and_services_do_not_wait() -> None:
    other = assignment("other", slot=1)
    other = replace(other, task=replace(other.task, service_name="db"))
    driver = agent_running(OLD)
    driver.change(
        with_desired_state(OLD, DesiredState.SHUTDOWN), assignment("second", slot=2), other
    )
    driver.done(Call.PREPARE, "second")
    driver.done(Call.PREPARE, "other")
    assert starts(driver) == ["second", "other"]


def test_restarted_agent_waits_for_adopted_task_in_same_slot() -> None:
    """The new task was ready when the agent died, and the engine still has both tasks."""
    before = agent_running(OLD)
    before.change(
        with_desired_state(NEW, DesiredState.RUNNING),
        with_desired_state(OLD, DesiredState.SHUTDOWN),
    )
    before.done(Call.PREPARE, "new")
    before.flush()
    before.saved()
    driver = AgentDriver(before.disk)
    driver.now = 20.0
    driver.begin(existing("new", ExistingState.PREPARED), existing("old", ExistingState.RUNNING))
    assert starts(driver) == []
    finish_stop(driver, "old")
    driver.now = 20.2
    driver.due(Call.START, "new")
    assert starts(driver) == ["new"]


def test_retried_start_also_waits() -> None:
    driver = agent_running(OLD)
    driver.change(NEW_RELEASE)
    driver.done(Call.PREPARE, "new")
    driver.failed(Call.START, "new", "busy", is_retryable=True)
    driver.change(with_desired_state(OLD, DesiredState.SHUTDOWN))
    driver.now = 10.5
    driver.due(Call.START, "new")
    assert starts(driver) == ["new"]
    finish_stop(driver, "old")
    driver.now = 10.7
    driver.due(Call.START, "new")
    assert starts(driver) == ["new", "new"]


def test_task_waits_for_orphan_in_same_slot() -> None:
    """The agent has lost its state, but the engine knows each task's slot."""
    driver = AgentDriver()
    driver.begin(replace(existing("old", ExistingState.RUNNING), name="web.1"))
    driver.open_session("s1", 1)
    driver.saved()
    driver.assign_all(NEW)
    driver.done(Call.PREPARE, "new")
    assert starts(driver) == []
    finish_stop(driver, "old")
    driver.now = 0.2
    driver.due(Call.START, "new")
    assert starts(driver) == ["new"]


# ------------------------------------------------------------------------ at-most-once tasks


def at_most_once(task_id: str) -> Assignment:
    """Return an assignment for a task that stops after 30 s without a leader."""
    assigned = assignment(task_id, is_published=True)
    spec = replace(assigned.spec.task, stop_after_disconnect_ns=30 * SECOND_NS)
    return replace(assigned, spec=replace(assigned.spec, task=spec))


def stops(driver: AgentDriver) -> list[str]:
    """Return the IDs of the tasks that received a STOP call."""
    calls = (line.split() for line in driver.lines if line.startswith("    stop "))
    return [call[1] for call in calls if len(call) == 2]


def test_at_most_once_task_stops_when_no_leader_responds() -> None:
    driver = agent_running(at_most_once("db"), assignment("web"))
    driver.lose_session()
    driver.silent(29.9)
    assert stops(driver) == []
    driver.now = 11.0
    driver.silent(30.0)
    assert stops(driver) == ["db"]
    finish_stop(driver, "db")
    db = driver.core.task(TaskId("db"))
    assert db is not None
    assert (db.status.state, db.status.error) == (
        TaskState.SHUTDOWN,
        "no response from a leader for 30 s",
    )


def test_restarted_agent_does_not_start_at_most_once_task_without_leader() -> None:
    """The managers may have replaced the task on another node."""
    before = agent_running(assignment("web"))
    before.change(at_most_once("db"))
    before.done(Call.PREPARE, "db")
    before.flush()
    before.saved()
    driver = AgentDriver(before.disk)
    driver.now = 20.0
    driver.begin(existing("db", ExistingState.PREPARED), existing("web", ExistingState.RUNNING))
    assert starts(driver) == []
    driver.saved()
    driver.open_session("s2", 1)
    driver.now = 20.2
    driver.due(Call.START, "db")
    assert starts(driver) == ["db"]


def test_a_restarted_agent_stops_tasks_that_had_no_leader_for_too_long() -> None:
    before = agent_running(at_most_once("db"))
    driver = AgentDriver(before.disk)
    driver.now = 50.0
    driver.begin(existing("db", ExistingState.RUNNING))
    assert "    look for a leader's answer at 50" in driver.lines
    driver.silent(40.0)
    assert stops(driver) == ["db"]
