"""The agent's core: which leaders it accepts, what it saves and reports, and what it removes."""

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
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import Play, at, existing, wanted

S1, S2 = SessionId("s1"), SessionId("s2")
T1 = TaskId("t1")


def core_at_term(term: int) -> AgentCore:
    """A worker without tasks that has accepted a leader of `term`."""
    core = AgentCore(AgentState(term=term))
    [save] = core.begin(at(0.0), [])
    assert isinstance(save, SaveChange)
    core.step(at(0.0), ChangeSaved(save.number))
    return core


def whole(
    *of: object,
    sequence: int = 1,
    kind: AssignmentKind = AssignmentKind.COMPLETE,
    is_partial: bool = False,
) -> AssignmentSet:
    return AssignmentSet(kind=kind, sequence=sequence, assignments=of, is_partial=is_partial)  # type: ignore[arg-type]


def kinds(effects: list[AgentEffect]) -> list[type]:
    return [type(effect) for effect in effects]


# ----------------------------------------------------------------------------------- terms


def test_nothing_is_applied_before_its_term_is_on_disk() -> None:
    core = AgentCore(AgentState())
    core.begin(at(0.0), [])
    assert core.step(at(0.0), SessionOpened(S1, 7)) == [SaveChange(1, Change(term=7))]
    assert (
        core.step(at(0.1), MessageReceived(S1, LeaderMessage(assignments=whole(assignment()))))
        == []
    )
    effects = core.step(at(0.2), ChangeSaved(1))
    assert effects[0] == RaiseTerm(7)
    assert StartCall(Call.PREPARE, assignment()) in effects


def test_a_known_term_is_accepted_at_once() -> None:
    core = core_at_term(7)
    core.step(at(0.0), SessionOpened(S1, 7))
    effects = core.step(
        at(0.1), MessageReceived(S1, LeaderMessage(assignments=whole(assignment())))
    )
    assert StartCall(Call.PREPARE, assignment()) in effects


def test_a_lower_term_is_left() -> None:
    core = core_at_term(7)
    assert core.step(at(0.0), SessionOpened(S1, 6)) == [
        LeaveSession(S1, "stale leader term 6: already accepted term 7")
    ]
    assert (
        core.step(at(0.1), MessageReceived(S1, LeaderMessage(assignments=whole(assignment()))))
        == []
    )


def test_a_full_disk_keeps_a_new_leader_waiting() -> None:
    core = core_at_term(7)
    [save] = core.step(at(0.0), SessionOpened(S1, 8))
    assert isinstance(save, SaveChange)
    core.step(at(0.1), MessageReceived(S1, LeaderMessage(assignments=whole(assignment()))))
    assert core.step(at(0.2), ChangeSaved(save.number, "full")) == [ScheduleSave(1.2)]
    [again] = core.step(at(1.2), SaveDue())
    assert again == SaveChange(save.number + 1, Change(term=8))
    effects = core.step(at(1.3), ChangeSaved(save.number + 1))
    assert StartCall(Call.PREPARE, assignment()) in effects


def test_a_leader_that_floods_a_worker_with_a_slow_disk_is_left() -> None:
    core = core_at_term(7)
    core.step(at(0.0), SessionOpened(S1, 8))
    last: list[AgentEffect] = []
    for _ in range(257):
        assert last == []
        last = core.step(
            at(0.1), MessageReceived(S1, LeaderMessage(drained=Drained(task_ids=(T1,))))
        )
    assert last == [LeaveSession(S1, "the disk is too slow to save the leader's term")]


def test_saved_state_is_written_again_before_it_counts() -> None:
    state = AgentState(term=7)
    state.assignments[T1] = assignment()
    state.statuses[T1] = TaskStatus(state=TaskState.RUNNING, counter=5, pid=101)
    core = AgentCore(state)
    effects = core.begin(at(0.0), [existing("t1", ExistingState.RUNNING)])
    report = TaskReport(task_id=T1, status=state.statuses[T1])
    assert effects[-1] == SaveChange(1, Change(term=7, statuses=(report,)))
    assert core.step(at(0.0), SessionOpened(S1, 7)) == []
    sent = TaskReport(task_id=T1, status=replace(report.status, session_id=S1))
    assert core.step(at(0.1), ChangeSaved(1)) == [
        SendBatch(S1, StatusBatch(number=1, reports=(sent,)))
    ]


# ------------------------------------------------------------------------------------ sets


def test_a_gap_ends_the_session() -> None:
    core = core_at_term(1)
    core.step(at(0.0), SessionOpened(S1, 1))
    core.step(at(0.0), MessageReceived(S1, LeaderMessage(assignments=whole())))
    late = whole(sequence=3, kind=AssignmentKind.INCREMENT)
    assert core.step(at(0.1), MessageReceived(S1, LeaderMessage(assignments=late))) == [
        LeaveSession(S1, "expected assignment set 2, got 3")
    ]


def test_a_set_is_applied_once_its_last_frame_has_arrived() -> None:
    core = core_at_term(1)
    core.step(at(0.0), SessionOpened(S1, 1))
    first = whole(assignment("t1"), is_partial=True)
    assert core.step(at(0.0), MessageReceived(S1, LeaderMessage(assignments=first))) == []
    effects = core.step(
        at(0.0), MessageReceived(S1, LeaderMessage(assignments=whole(assignment("t2"))))
    )
    assert [e.assignment.task.id for e in effects if isinstance(e, StartCall)] == ["t1", "t2"]


def test_an_old_sessions_frames_are_ignored() -> None:
    core = core_at_term(1)
    core.step(at(0.0), SessionOpened(S1, 1))
    core.step(at(0.0), SessionClosed())
    core.step(at(0.0), SessionOpened(S2, 1))
    assert (
        core.step(at(0.1), MessageReceived(S1, LeaderMessage(assignments=whole(assignment()))))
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


def test_ended_and_unplaced_tasks_are_not_taken_up() -> None:
    core = core_at_term(1)
    core.step(at(0.0), SessionOpened(S1, 1))
    over = assignment("t1", state=TaskState.FAILED)
    unplaced = assignment("t2", state=TaskState.PENDING)
    assert (
        core.step(at(0.0), MessageReceived(S1, LeaderMessage(assignments=whole(over, unplaced))))
        == []
    )


def test_a_worker_that_lost_its_disk_starts_nothing_a_second_time() -> None:
    core = core_at_term(1)
    core.step(at(0.0), SessionOpened(S1, 1))
    ran = assignment(state=TaskState.RUNNING)
    ran = replace(ran, task=replace(ran.task, status=replace(ran.task.status, counter=40)))
    effects = core.step(at(0.0), MessageReceived(S1, LeaderMessage(assignments=whole(ran))))
    assert effects == [
        LogTransition(T1, TaskState.RUNNING, TaskState.FAILED, "lost"),
        ScheduleSave(0.025),
    ]
    task = core.task(T1)
    assert task is not None
    assert task.status.counter == 41


def test_a_dropped_task_leaves_the_disk_once_its_engine_has_removed_it() -> None:
    play = Play()
    play.quickly_run(assignment())
    play.change(removed=["t1"])
    play.flush()
    play.saved()
    assert play.disk.assignments[T1].task.desired_state is DesiredState.REMOVE
    play.ended("t1", 143)
    play.done(Call.STOP, "t1")
    effects = play.core.step(at(0.0), CallSucceeded(T1, Call.REMOVE))
    assert effects == [
        ForgetTask(T1),
    ]
    play.flush()
    play.saved()
    assert play.disk.assignments == {}
    assert play.disk.statuses == {}


def test_dropped_tasks_are_not_reported() -> None:
    play = Play()
    play.quickly_run(assignment())
    play.change(removed=["t1"])
    play.ended("t1", 143)
    play.done(Call.STOP, "t1")
    play.flush()
    play.saved()
    assert "report" not in play.text


def test_orphans_run_until_the_first_complete_set() -> None:
    core = core_at_term(1)
    core = AgentCore(AgentState())
    orphan = existing("old", ExistingState.RUNNING)
    assert core.begin(at(0.0), [orphan]) == []
    core.step(at(0.0), SessionOpened(S1, 1))
    effects = core.step(at(0.0), ChangeSaved(1))
    assert kinds(effects) == [RaiseTerm]
    effects = core.step(at(0.0), MessageReceived(S1, LeaderMessage(assignments=whole())))
    stops = [e.assignment.task.id for e in effects if isinstance(e, StartCall)]
    assert stops == ["old", "old"]  # a WAIT and a STOP


def test_an_agent_goes_on_removing_what_an_earlier_one_began_to() -> None:
    core, disk = AgentCore(AgentState()), AgentState()
    orphan = existing("old", ExistingState.PREPARED)
    core.begin(at(0.0), [orphan])
    core.step(at(0.0), SessionOpened(S1, 1))
    core.step(at(0.0), ChangeSaved(1))
    core.step(at(0.0), MessageReceived(S1, LeaderMessage(assignments=whole())))
    [save] = core.step(at(0.0), SaveDue())
    assert isinstance(save, SaveChange)
    # Of what was written last, a crash may leave a part.
    disk.apply(replace(save.change, statuses=()))
    core = AgentCore(disk)
    core.begin(at(1.0), [orphan])
    core.step(at(1.0), CallSucceeded(TaskId("old"), Call.STOP))
    assert [task.is_over for task in core.tasks] == [True]


# --------------------------------------------------------------------------- saving, reporting


def test_statuses_are_saved_before_they_are_sent() -> None:
    play = Play()
    play.begin()
    play.welcome("s1", 1)
    play.saved()
    play.whole(assignment())
    play.lines.clear()
    play.flush()
    assert "report" not in play.text
    play.saved()
    assert "report to s1: t1 preparing #2" in play.text


def test_a_new_session_gets_all_statuses_again() -> None:
    play = Play()
    play.quickly_run(assignment("t1"), assignment("t2"))
    play.lose_session()
    play.welcome("s2", 1)
    assert "report to s2: t1 running #5, t2 running #5" in play.text


def test_changes_during_a_save_wait_for_the_next_one() -> None:
    play = Play()
    play.begin()
    play.welcome("s1", 1)
    play.saved()
    play.whole(assignment())
    play.flush()
    play.done(Call.PREPARE, "t1")
    assert play.core.step(at(0.0), SaveDue()) == []
    play.lines.clear()
    play.saved()
    assert play.text.splitlines() == [
        "0 saved",
        "    report to s1: t1 preparing #2",
        "    save at 0.2",
    ]


def test_intermediate_states_are_saved_late_or_with_the_next_one() -> None:
    play = Play()
    play.begin()
    play.welcome("s1", 1)
    play.saved()
    play.whole(assignment())
    play.flush()
    play.saved()
    play.lines.clear()
    play.done(Call.PREPARE, "t1")
    play.started("t1")
    play.flush()
    assert play.text.splitlines() == [
        "0 done: prepare t1",
        "    t1: preparing -> ready, prepared",
        "    t1: ready -> starting, start requested",
        "    start t1",
        "    save at 0.2",
        "0 done: start t1, pid 101",
        "    wait t1",
        "    t1: starting -> running, started",
        "    save at 0.025",
        "0 time to save",
        "    save t1 running #5",
    ]


def test_a_failed_save_is_retried_with_the_newest_state() -> None:
    play = Play()
    play.begin()
    play.welcome("s1", 1)
    play.saved()
    play.whole(assignment())
    play.flush()
    play.done(Call.PREPARE, "t1")
    play.save_failed()
    play.lines.clear()
    play.flush()
    assert play.text.splitlines()[1:] == ["    save t1 (wanted running), t1 starting #4"]


def test_unacknowledged_batches_are_limited() -> None:
    play = Play()
    play.quickly_run(assignment())
    play.change(assignment("t2"))
    for _ in range(10):
        play.core.step(
            at(0.0), CallSucceeded(T1, Call.START, Started(pid=play.core_pid(), started_ns=0))
        )
        play.flush()
        play.saved()
    reports = [line for line in play.lines if line.startswith("    report")]
    assert len(reports) == 4
    play.lines.clear()
    play.stored()
    assert [line for line in play.lines if line.startswith("    report")]


def test_a_task_wanted_removed_stays_until_its_end_is_acknowledged() -> None:
    play = Play()
    web = assignment()
    play.quickly_run(web)
    play.change(wanted(web, DesiredState.REMOVE))
    play.ended("t1", 143)
    play.done(Call.STOP, "t1")
    play.flush()
    play.saved()
    assert "remove t1" not in play.text
    play.stored()
    assert "remove t1" in play.text
