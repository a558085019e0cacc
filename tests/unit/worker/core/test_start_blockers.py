"""Two tasks of one slot on one node run one after the other, except in start-first updates."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.states import DesiredState, TaskState
from skep.worker.core.events import Call
from skep.worker.engine.protocol import ExistingState
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import Play, existing, wanted

OLD = assignment("old", slot=1)
NEW = assignment("new", slot=1)
NEW_RELEASE = assignment("new", slot=1, revision=2)


def starts(play: Play) -> list[str]:
    """The tasks with a START call."""
    calls = (line.split() for line in play.lines if line.startswith("    start "))
    return [call[1] for call in calls if len(call) == 2]


def running(*assignments: Assignment) -> Play:
    """An agent with running tasks."""
    play = Play()
    play.quickly_run(*assignments)
    play.now = 10.0
    return play


def end(play: Play, task_id: str) -> None:
    play.ended(task_id, 143)
    play.done(Call.STOP, task_id)


@pytest.mark.parametrize("new", [NEW, NEW_RELEASE])
def test_a_task_waits_for_one_of_its_slot_that_is_to_stop(new: Assignment) -> None:
    play = running(OLD)
    play.change(new, wanted(OLD, DesiredState.SHUTDOWN))
    play.done(Call.PREPARE, "new")
    play.now = 10.2
    play.due(Call.START, "new")
    assert starts(play) == []
    task = play.core.task(new.task.id)
    assert task is not None
    assert task.status.message == "waiting for task old in the same slot to stop"
    end(play, "old")
    play.now = 10.4
    play.due(Call.START, "new")
    assert starts(play) == ["new"]


def test_a_task_waits_for_one_of_its_slot_that_is_not_assigned_any_more() -> None:
    play = running(OLD)
    play.change(NEW, removed=["old"])
    play.done(Call.PREPARE, "new")
    assert starts(play) == []
    end(play, "old")
    play.now = 10.2
    play.due(Call.START, "new")
    assert starts(play) == ["new"]


def test_a_start_first_update_runs_both() -> None:
    play = running(OLD)
    play.change(NEW_RELEASE)
    play.done(Call.PREPARE, "new")
    assert starts(play) == ["new"]


def test_runs_of_a_job_may_overlap() -> None:
    first, second = (
        replace(given, task=replace(given.task, run=run))
        for run, given in enumerate((OLD, NEW), start=1)
    )
    play = running(first)
    play.change(second)
    play.done(Call.PREPARE, "new")
    assert starts(play) == ["new"]


def test_a_successor_of_the_same_release_waits_also_while_both_are_wanted() -> None:
    """Its node was lost and has returned, and managers have yet to choose between the two tasks."""
    play = running(OLD)
    play.change(NEW)
    play.done(Call.PREPARE, "new")
    assert starts(play) == []


def test_other_slots_and_services_wait_for_nothing() -> None:
    other = assignment("other", slot=1)
    other = replace(other, task=replace(other.task, service_name="db"))
    play = running(OLD)
    play.change(wanted(OLD, DesiredState.SHUTDOWN), assignment("second", slot=2), other)
    play.done(Call.PREPARE, "second")
    play.done(Call.PREPARE, "other")
    assert starts(play) == ["second", "other"]


def test_a_restarted_agent_starts_nothing_beside_what_it_adopts() -> None:
    """The new task was ready when the agent died, and its engine still has both."""
    before = running(OLD)
    before.change(wanted(NEW, DesiredState.RUNNING), wanted(OLD, DesiredState.SHUTDOWN))
    before.done(Call.PREPARE, "new")
    before.flush()
    before.saved()
    play = Play(before.disk)
    play.now = 20.0
    play.begin(existing("new", ExistingState.PREPARED), existing("old", ExistingState.RUNNING))
    assert starts(play) == []
    end(play, "old")
    play.now = 20.2
    play.due(Call.START, "new")
    assert starts(play) == ["new"]


def test_a_start_that_is_tried_again_waits_as_well() -> None:
    play = running(OLD)
    play.change(NEW_RELEASE)
    play.done(Call.PREPARE, "new")
    play.failed(Call.START, "new", "busy", is_retryable=True)
    play.change(wanted(OLD, DesiredState.SHUTDOWN))
    play.now = 10.5
    play.due(Call.START, "new")
    assert starts(play) == ["new"]
    end(play, "old")
    play.now = 10.7
    play.due(Call.START, "new")
    assert starts(play) == ["new", "new"]


def test_a_task_waits_for_an_orphan_of_its_slot() -> None:
    """The agent has lost its state, but engines know the slots of their tasks."""
    play = Play()
    play.begin(replace(existing("old", ExistingState.RUNNING), name="web.1"))
    play.welcome("s1", 1)
    play.saved()
    play.whole(NEW)
    play.done(Call.PREPARE, "new")
    assert starts(play) == []
    end(play, "old")
    play.now = 0.2
    play.due(Call.START, "new")
    assert starts(play) == ["new"]


# ------------------------------------------------------------- tasks that must never run twice


def once(task_id: str) -> Assignment:
    """A task that stops after 30 s without a leader."""
    given = assignment(task_id, is_published=True)
    spec = replace(given.spec.task, stop_after_disconnect_ns=30 * SECOND_NS)
    return replace(given, spec=replace(given.spec, task=spec))


def stops(play: Play) -> list[str]:
    """The tasks with a STOP call."""
    calls = (line.split() for line in play.lines if line.startswith("    stop "))
    return [call[1] for call in calls if len(call) == 2]


def test_a_task_that_must_never_run_twice_stops_when_no_leader_answers() -> None:
    play = running(once("db"), assignment("web"))
    play.lose_session()
    play.silent(29.9)
    assert stops(play) == []
    play.now = 11.0
    play.silent(30.0)
    assert stops(play) == ["db"]
    end(play, "db")
    db = play.core.task(TaskId("db"))
    assert db is not None
    assert (db.status.state, db.status.error) == (
        TaskState.SHUTDOWN,
        "no response from a leader for 30 s",
    )


def test_a_restarted_agent_starts_none_without_a_leader() -> None:
    """Managers may have replaced it on another node."""
    before = running(assignment("web"))
    before.change(once("db"))
    before.done(Call.PREPARE, "db")
    before.flush()
    before.saved()
    play = Play(before.disk)
    play.now = 20.0
    play.begin(existing("db", ExistingState.PREPARED), existing("web", ExistingState.RUNNING))
    assert starts(play) == []
    play.saved()
    play.welcome("s2", 1)
    play.now = 20.2
    play.due(Call.START, "db")
    assert starts(play) == ["db"]


def test_a_restarted_agent_stops_tasks_that_had_no_leader_for_too_long() -> None:
    before = running(once("db"))
    play = Play(before.disk)
    play.now = 50.0
    play.begin(existing("db", ExistingState.RUNNING))
    assert "    look for a leader's answer at 50" in play.lines
    play.silent(40.0)
    assert stops(play) == ["db"]
