"""Tests for the agent core: leader terms, saving, status reporting, and task removal."""

from __future__ import annotations

from skep.domain.base import SessionId, TaskId, replace
from skep.domain.messages.session import (
    AssignmentKind,
    AssignmentSet,
    Drained,
    LeaderMessage,
    StatusBatch,
    StatusesStored,
    TaskReport,
)
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.worker.core.agent import AgentCore
from skep.worker.core.events import (
    AgentEffect,
    Call,
    CallSucceeded,
    ChangeSaved,
    ForgetTask,
    LeaveSession,
    LogTransition,
    MessageReceived,
    RaiseTerm,
    SaveChange,
    SaveDue,
    ScheduleSave,
    SendBatch,
    SessionClosed,
    SessionOpened,
    StartCall,
)
from skep.worker.core.state import AgentState, Change
from skep.worker.engine.protocol import ExistingState, Started
from tests.unit.worker.fakes import HEALTH, assignment
from tests.unit.worker.play import AgentDriver, at, existing, with_desired_state

S1, S2 = SessionId("s1"), SessionId("s2")
T1 = TaskId("t1")


def core_at_term(term: int) -> AgentCore:
    """Return a core with no tasks that has accepted a leader at `term`."""
    core = AgentCore(AgentState(term=term))
    [save] = core.start(at(0.0), [])
    assert isinstance(save, SaveChange)
    core.step(at(0.0), ChangeSaved(save.number))
    return core


def assignment_set(
    *assignments: object,
    sequence: int = 1,
    kind: AssignmentKind = AssignmentKind.COMPLETE,
    is_partial: bool = False,
) -> AssignmentSet:
    return AssignmentSet(
        kind=kind,
        sequence=sequence,
        assignments=assignments,  # type: ignore[arg-type]
        is_partial=is_partial,
    )


def kinds(effects: list[AgentEffect]) -> list[type]:
    return [type(effect) for effect in effects]


# ----------------------------------------------------------------------------------- terms


def test_nothing_is_applied_before_its_term_is_on_disk() -> None:
    core = AgentCore(AgentState())
    core.start(at(0.0), [])
    assert core.step(at(0.0), SessionOpened(S1, 7)) == [SaveChange(1, Change(term=7))]
    assert (
        core.step(
            at(0.1), MessageReceived(S1, LeaderMessage(assignments=assignment_set(assignment())))
        )
        == []
    )
    effects = core.step(at(0.2), ChangeSaved(1))
    assert effects[0] == RaiseTerm(7)
    assert StartCall(Call.PREPARE, assignment()) in effects


def test_a_known_term_is_accepted_at_once() -> None:
    core = core_at_term(7)
    core.step(at(0.0), SessionOpened(S1, 7))
    effects = core.step(
        at(0.1), MessageReceived(S1, LeaderMessage(assignments=assignment_set(assignment())))
    )
    assert StartCall(Call.PREPARE, assignment()) in effects


def test_session_with_lower_term_is_closed() -> None:
    core = core_at_term(7)
    assert core.step(at(0.0), SessionOpened(S1, 6)) == [
        LeaveSession(S1, "stale leader term 6: already accepted term 7")
    ]
    assert (
        core.step(
            at(0.1), MessageReceived(S1, LeaderMessage(assignments=assignment_set(assignment())))
        )
        == []
    )


def test_a_full_disk_keeps_a_new_leader_waiting() -> None:
    core = core_at_term(7)
    [save] = core.step(at(0.0), SessionOpened(S1, 8))
    assert isinstance(save, SaveChange)
    core.step(at(0.1), MessageReceived(S1, LeaderMessage(assignments=assignment_set(assignment()))))
    assert core.step(at(0.2), ChangeSaved(save.number, "full")) == [ScheduleSave(1.2)]
    [retry] = core.step(at(1.2), SaveDue())
    assert retry == SaveChange(save.number + 1, Change(term=8))
    effects = core.step(at(1.3), ChangeSaved(save.number + 1))
    assert StartCall(Call.PREPARE, assignment()) in effects


def test_session_is_closed_when_messages_pile_up_during_slow_save() -> None:
    core = core_at_term(7)
    core.step(at(0.0), SessionOpened(S1, 8))
    last: list[AgentEffect] = []
    for _ in range(257):
        assert last == []
        last = core.step(
            at(0.1), MessageReceived(S1, LeaderMessage(drained=Drained(task_ids=(T1,))))
        )
    assert last == [LeaveSession(S1, "the disk is too slow to save the leader's term")]


def test_loaded_state_is_saved_again_before_it_is_reported() -> None:
    state = AgentState(term=7)
    state.assignments[T1] = assignment()
    state.statuses[T1] = TaskStatus(state=TaskState.RUNNING, counter=5, pid=101)
    core = AgentCore(state)
    effects = core.start(at(0.0), [existing("t1", ExistingState.RUNNING)])
    report = TaskReport(task_id=T1, status=state.statuses[T1])
    assert effects[-1] == SaveChange(1, Change(term=7, statuses=(report,)))
    assert core.step(at(0.0), SessionOpened(S1, 7)) == []
    sent = TaskReport(task_id=T1, status=replace(report.status, session_id=S1))
    assert core.step(at(0.1), ChangeSaved(1)) == [
        SendBatch(S1, StatusBatch(number=1, reports=(sent,)))
    ]


# ------------------------------------------------------------------------------------ sets


def test_sequence_gap_closes_session() -> None:
    core = core_at_term(1)
    core.step(at(0.0), SessionOpened(S1, 1))
    core.step(at(0.0), MessageReceived(S1, LeaderMessage(assignments=assignment_set())))
    late = assignment_set(sequence=3, kind=AssignmentKind.INCREMENT)
    assert core.step(at(0.1), MessageReceived(S1, LeaderMessage(assignments=late))) == [
        LeaveSession(S1, "expected assignment set 2, got 3")
    ]


def test_a_set_is_applied_once_its_last_frame_has_arrived() -> None:
    core = core_at_term(1)
    core.step(at(0.0), SessionOpened(S1, 1))
    first = assignment_set(assignment("t1"), is_partial=True)
    assert core.step(at(0.0), MessageReceived(S1, LeaderMessage(assignments=first))) == []
    effects = core.step(
        at(0.0), MessageReceived(S1, LeaderMessage(assignments=assignment_set(assignment("t2"))))
    )
    assert [e.assignment.task.id for e in effects if isinstance(e, StartCall)] == ["t1", "t2"]


def test_frames_from_previous_session_are_ignored() -> None:
    core = core_at_term(1)
    core.step(at(0.0), SessionOpened(S1, 1))
    core.step(at(0.0), SessionClosed())
    core.step(at(0.0), SessionOpened(S2, 1))
    assert (
        core.step(
            at(0.1), MessageReceived(S1, LeaderMessage(assignments=assignment_set(assignment())))
        )
        == []
    )
    assert (
        core.step(at(0.1), MessageReceived(S1, LeaderMessage(stored=StatusesStored(number=1))))
        == []
    )
    assert (
        core.step(at(0.1), MessageReceived(S1, LeaderMessage(drained=Drained(task_ids=(T1,)))))
        == []
    )


def test_finished_and_unscheduled_tasks_are_ignored() -> None:
    core = core_at_term(1)
    core.step(at(0.0), SessionOpened(S1, 1))
    finished = assignment("t1", state=TaskState.FAILED)
    unscheduled = assignment("t2", state=TaskState.PENDING)
    assert (
        core.step(
            at(0.0),
            MessageReceived(S1, LeaderMessage(assignments=assignment_set(finished, unscheduled))),
        )
        == []
    )


def test_worker_that_lost_its_disk_does_not_restart_tasks() -> None:
    core = core_at_term(1)
    core.step(at(0.0), SessionOpened(S1, 1))
    running = assignment(state=TaskState.RUNNING)
    running = replace(
        running, task=replace(running.task, status=replace(running.task.status, counter=40))
    )
    effects = core.step(
        at(0.0), MessageReceived(S1, LeaderMessage(assignments=assignment_set(running)))
    )
    assert effects == [
        LogTransition(T1, TaskState.RUNNING, TaskState.FAILED, "lost"),
        ScheduleSave(0.025),
    ]
    task = core.task(T1)
    assert task is not None
    assert task.status.counter == 41


def test_unassigned_task_is_deleted_from_disk_after_engine_removes_it() -> None:
    driver = AgentDriver()
    driver.quickly_run(assignment())
    driver.change(removed=["t1"])
    driver.flush()
    driver.saved()
    assert driver.disk.assignments[T1].task.desired_state is DesiredState.REMOVE
    driver.ended("t1", 143)
    driver.done(Call.STOP, "t1")
    effects = driver.core.step(at(0.0), CallSucceeded(T1, Call.REMOVE))
    assert effects == [
        ForgetTask(T1),
    ]
    driver.flush()
    driver.saved()
    assert driver.disk.assignments == {}
    assert driver.disk.statuses == {}


def test_unassigned_tasks_are_not_reported() -> None:
    driver = AgentDriver()
    driver.quickly_run(assignment())
    driver.change(removed=["t1"])
    driver.ended("t1", 143)
    driver.done(Call.STOP, "t1")
    driver.flush()
    driver.saved()
    assert "report" not in driver.text


def test_orphans_run_until_the_first_complete_set() -> None:
    core = core_at_term(1)
    core = AgentCore(AgentState())
    orphan = existing("old", ExistingState.RUNNING)
    assert core.start(at(0.0), [orphan]) == []
    core.step(at(0.0), SessionOpened(S1, 1))
    effects = core.step(at(0.0), ChangeSaved(1))
    assert kinds(effects) == [RaiseTerm]
    effects = core.step(at(0.0), MessageReceived(S1, LeaderMessage(assignments=assignment_set())))
    stops = [e.assignment.task.id for e in effects if isinstance(e, StartCall)]
    assert stops == ["old", "old"]  # a WAIT and a STOP


def test_restarted_agent_resumes_orphan_removal() -> None:
    core, disk = AgentCore(AgentState()), AgentState()
    orphan = existing("old", ExistingState.PREPARED)
    core.start(at(0.0), [orphan])
    core.step(at(0.0), SessionOpened(S1, 1))
    core.step(at(0.0), ChangeSaved(1))
    core.step(at(0.0), MessageReceived(S1, LeaderMessage(assignments=assignment_set())))
    [save] = core.step(at(0.0), SaveDue())
    assert isinstance(save, SaveChange)
    # A crash may persist only part of the last write.
    disk.apply(replace(save.change, statuses=()))
    core = AgentCore(disk)
    core.start(at(1.0), [orphan])
    core.step(at(1.0), CallSucceeded(TaskId("old"), Call.STOP))
    assert [task.is_finished for task in core.tasks] == [True]


# --------------------------------------------------------------------------- saving, reporting


def test_statuses_are_saved_before_they_are_sent() -> None:
    driver = AgentDriver()
    driver.begin()
    driver.open_session("s1", 1)
    driver.saved()
    driver.assign_all(assignment())
    driver.lines.clear()
    driver.flush()
    assert "report" not in driver.text
    driver.saved()
    assert "report to s1: t1 preparing #2" in driver.text


def test_all_statuses_are_resent_in_new_session() -> None:
    driver = AgentDriver()
    driver.quickly_run(assignment("t1"), assignment("t2"))
    driver.lose_session()
    driver.open_session("s2", 1)
    assert "report to s2: t1 running #5, t2 running #5" in driver.text


def test_changes_during_a_save_wait_for_the_next_one() -> None:
    driver = AgentDriver()
    driver.begin()
    driver.open_session("s1", 1)
    driver.saved()
    driver.assign_all(assignment())
    driver.flush()
    driver.done(Call.PREPARE, "t1")
    assert driver.core.step(at(0.0), SaveDue()) == []
    driver.lines.clear()
    driver.saved()
    assert driver.text.splitlines() == [
        "0 saved",
        "    report to s1: t1 preparing #2",
        "    save at 0.2",
    ]


def test_intermediate_states_are_saved_lazily() -> None:
    driver = AgentDriver()
    driver.begin()
    driver.open_session("s1", 1)
    driver.saved()
    driver.assign_all(assignment())
    driver.flush()
    driver.saved()
    driver.lines.clear()
    driver.done(Call.PREPARE, "t1")
    driver.started("t1")
    driver.flush()
    assert driver.text.splitlines() == [
        "0 done: prepare t1",
        "    t1: preparing -> ready, prepared",
        "    t1: ready -> starting, start requested",
        "    start t1",
        "    save at 0.2",
        "0 done: start t1, pid 101",
        "    wait t1",
        "    t1: starting -> running, started",
        "    save at 0",
        "0 time to save",
        "    save t1 running #5",
    ]


def test_start_is_saved_at_once_but_the_rest_of_a_burst_is_coalesced() -> None:
    driver = AgentDriver()
    driver.begin()
    driver.open_session("s1", 1)
    driver.saved()
    driver.assign_all(assignment(health=HEALTH), assignment("t2"))
    for task_id, due in (("t1", "0"), ("t2", "0.025")):
        driver.flush()
        driver.saved()
        driver.done(Call.PREPARE, task_id)
        driver.started(task_id)
        assert driver.text.endswith(f"save at {due}")


def test_failed_save_is_retried_with_latest_state() -> None:
    driver = AgentDriver()
    driver.begin()
    driver.open_session("s1", 1)
    driver.saved()
    driver.assign_all(assignment())
    driver.flush()
    driver.done(Call.PREPARE, "t1")
    driver.save_failed()
    driver.lines.clear()
    driver.flush()
    assert driver.text.splitlines()[1:] == ["    save t1 (wanted running), t1 starting #4"]


def test_unacknowledged_batches_are_limited() -> None:
    driver = AgentDriver()
    driver.quickly_run(assignment())
    driver.change(assignment("t2"))
    for _ in range(10):
        driver.core.step(
            at(0.0), CallSucceeded(T1, Call.START, Started(pid=driver.new_pid(), started_at_ns=0))
        )
        driver.flush()
        driver.saved()
    reports = [line for line in driver.lines if line.startswith("    report")]
    assert len(reports) == 4
    driver.lines.clear()
    driver.stored()
    assert [line for line in driver.lines if line.startswith("    report")]


def test_task_is_removed_only_after_final_status_is_acknowledged() -> None:
    driver = AgentDriver()
    web = assignment()
    driver.quickly_run(web)
    driver.change(with_desired_state(web, DesiredState.REMOVE))
    driver.ended("t1", 143)
    driver.done(Call.STOP, "t1")
    driver.flush()
    driver.saved()
    assert "remove t1" not in driver.text
    driver.stored()
    assert "remove t1" in driver.text
