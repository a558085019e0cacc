"""Assignments, liveness, drains and statuses, without streams."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from skep.domain.base import NodeId, SessionId, TaskId, replace
from skep.domain.messages.heartbeats import HeartbeatDatagram, Sender, read_datagram, write_datagram
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.messages.session import TaskReport
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import TERMINAL, TaskState
from skep.manager.dispatcher.core.drain import REPORT_VALID_S, SILENT_GRACE_S, DrainTracker
from skep.manager.dispatcher.core.heartbeats import (
    INVITATION_TTL_S,
    MAX_INVITATIONS,
    Heartbeats,
    Invitations,
)
from skep.manager.dispatcher.core.liveness import (
    GRACE_S,
    SEEKING_LIMIT_S,
    Liveness,
    ObservedState,
)
from skep.manager.dispatcher.core.statuses import TEXT_LIMIT, store_reports
from skep.manager.store.core.command import Database
from skep.manager.store.core.transaction import Transaction
from tests.unit.manager.build import task

N1, N2, M1, M2 = NodeId("n1"), NodeId("n2"), NodeId("m1"), NodeId("m2")
SESSION = SessionId("session")
UP, DOWN = (
    ObservedState(NodeState.READY, "heartbeat"),
    ObservedState(NodeState.DOWN, "silent for 6.0 s"),
)


# --------------------------------------------------------------------------------- liveness


def test_a_node_is_up_while_it_is_active_and_down_after_a_grace_period_of_silence() -> None:
    liveness = Liveness()
    liveness.active(100.0, N1)
    assert liveness.state_of(100.0, N1) == UP
    assert liveness.state_of(100.0 + GRACE_S - 0.1, N1) == UP
    assert liveness.state_of(100.0 + GRACE_S, N1) == DOWN
    assert liveness.state_of(100.0 + GRACE_S, N1) == DOWN
    liveness.active(201.0, N1)
    assert liveness.state_of(201.0, N1) == UP


def test_a_new_leader_gives_every_node_a_full_grace_period() -> None:
    liveness = Liveness()
    for node_id in (N1, N2):
        liveness.expect(50.0, node_id)
    assert liveness.state_of(55.0, N2) is None
    liveness.active(55.0, N2)
    liveness.expect(55.5, N1)  # It is known already: no second grace.
    # One period more than the grace period: n1 may first have to notice that its leader is stuck.
    assert liveness.state_of(57.9, N1) is None
    assert liveness.state_of(58.0, N1) == DOWN
    assert liveness.state_of(60.9, N2) == UP
    assert liveness.state_of(61.0, N2) == DOWN


def test_a_removed_node_has_no_state() -> None:
    liveness = Liveness()
    liveness.expect(0.0, N1)
    liveness.forget(N1)
    liveness.forget(N2)
    assert liveness.state_of(100.0, N1) is None


def test_time_in_which_the_leader_did_not_run_is_no_silence() -> None:
    liveness = Liveness()
    liveness.active(100.0, N1)
    liveness.paused(5.0)
    assert liveness.state_of(110.9, N1) == UP
    assert liveness.state_of(111.0, N1) == DOWN


def test_a_worker_that_looks_for_the_leader_is_alive_for_a_while() -> None:
    liveness = Liveness()
    liveness.expect(0.0, N1)
    for second in range(int(SEEKING_LIMIT_S) + 1):
        liveness.seeking(float(second), N1)
        assert liveness.state_of(float(second), N1) is None
    for second in range(int(SEEKING_LIMIT_S) + 1, int(SEEKING_LIMIT_S + GRACE_S) + 3):
        liveness.seeking(float(second), N1)
    assert liveness.state_of(SEEKING_LIMIT_S + GRACE_S + 3.0, N1) == ObservedState(
        NodeState.DOWN, "silent for 8.0 s"
    )


def test_a_worker_is_not_lost_because_the_leader_registers_others_first() -> None:
    liveness = Liveness()
    liveness.expect(0.0, N1)
    liveness.active(0.0, N2)
    waited = int(3 * SEEKING_LIMIT_S)
    for second in range(waited):
        liveness.seeking(float(second), N1, has_to_wait=True)
        liveness.seeking(float(second), N2, has_to_wait=True)
    assert liveness.state_of(float(waited), N1) is None
    assert list(liveness.down(float(waited))) == []
    for second in range(waited, waited + int(SEEKING_LIMIT_S + GRACE_S) + 3):
        liveness.seeking(float(second), N1)
    assert liveness.state_of(waited + SEEKING_LIMIT_S + GRACE_S + 3.0, N1) != UP


def test_looking_for_the_leader_brings_no_lost_node_back() -> None:
    liveness = Liveness()
    liveness.active(100.0, N1)
    liveness.seeking(100.0 + GRACE_S, N1)
    assert liveness.state_of(100.0 + GRACE_S, N1) == DOWN


def test_nodes_that_are_down_are_found_without_looking_at_the_others() -> None:
    liveness = Liveness()
    liveness.expect(0.0, N1)
    liveness.active(0.0, N2)
    assert list(liveness.down(1.0)) == []
    assert list(liveness.down(8.0)) == [N1, N2]
    liveness.active(4.0, N1)
    assert list(liveness.down(5.9)) == []
    assert list(liveness.down(6.0)) == [N2]


def test_a_node_that_misses_a_heartbeat_is_suspicious() -> None:
    liveness = Liveness()
    liveness.expect(0.0, N1)
    liveness.active(0.0, N2)
    assert list(liveness.suspicious(2.9)) == []
    # Of the other node, this leader knows nothing yet.
    assert list(liveness.suspicious(3.0)) == [N2]


# ------------------------------------------------------------------------------- heartbeats


def test_only_new_and_genuine_heartbeats_of_workers_are_read() -> None:
    heartbeats = Heartbeats(b"secret")
    session = SessionId("s1")
    key = heartbeats.key(session, N1)
    first = HeartbeatDatagram(sender=Sender.WORKER, session_id=session, node_id=N1, number=1)
    data = write_datagram(key, first)
    assert heartbeats.read(data) == first
    assert read_datagram(heartbeats.build_response(first)) == replace(first, sender=Sender.LEADER)
    assert heartbeats.read(data) is None, "it is repeated"
    for sender in (Sender.LEADER, Sender.BUSY_LEADER):
        answer = heartbeats.build_response(replace(first, number=2), sender)
        assert heartbeats.read(answer) is None, "it is an answer"
    other = write_datagram(key, replace(first, node_id=N2, number=3))
    assert heartbeats.read(other) is None, "the session is of another node"
    assert heartbeats.read(write_datagram(b"guess", replace(first, number=4))) is None
    assert heartbeats.read(write_datagram(key, replace(first, number=5))) is not None


def test_the_next_leader_reads_the_heartbeats_of_earlier_sessions() -> None:
    session = SessionId("s1")
    key = Heartbeats(b"secret").key(session, N1)
    seeking = HeartbeatDatagram(sender=Sender.SEEKER, session_id=session, node_id=N1, number=9)
    assert Heartbeats(b"secret").read(write_datagram(key, seeking)) == seeking
    assert Heartbeats(b"another cluster's").read(write_datagram(key, seeking)) is None


def test_a_few_workers_at_a_time_are_invited() -> None:
    invitations = Invitations[str]()
    nodes = [NodeId(f"w{number}") for number in range(MAX_INVITATIONS + 2)]
    invited = [node for node in nodes if invitations.invite(0.0, node)]
    assert invited == nodes[:MAX_INVITATIONS]
    assert not invitations.invite(1.0, nodes[0]), "it is on its way"
    assert [node for node in nodes if invitations.has_to_wait(node)] == nodes[MAX_INVITATIONS:]
    invitations.registered(nodes[0])
    assert invitations.invite(1.0, nodes[-1])
    assert not invitations.invite(1.0, nodes[-2])
    assert invitations.invite(INVITATION_TTL_S, nodes[-2]), "the others didn't come"


def test_workers_that_did_not_come_keep_no_others_waiting() -> None:
    invitations = Invitations[str]()
    nodes = [NodeId(f"w{number}") for number in range(MAX_INVITATIONS)]
    assert all([invitations.invite(0.0, node) for node in nodes])
    later = INVITATION_TTL_S
    again = [node for node in nodes if invitations.invite(later, node)]
    assert 0 < len(again) < MAX_INVITATIONS
    assert not invitations.has_to_wait(nodes[-1]), "it had its turn"
    assert invitations.invite(later, NodeId("new"))


def test_who_has_waited_longest_and_still_lives_is_invited_when_another_has_registered() -> None:
    invitations = Invitations[str]()
    nodes = [NodeId(f"w{number}") for number in range(MAX_INVITATIONS)]
    assert all([invitations.invite(0.0, node) for node in nodes])
    for name in ("dead", "first", "second", "by itself"):
        invitations.enqueue(0.0, NodeId(name), "an old way")
    for name in ("by itself", "second", "first"):
        invitations.enqueue(2.0, NodeId(name), name)
    assert invitations.invite_next(4.0) is None
    for node in (*nodes[:3], NodeId("by itself")):
        invitations.registered(node)
    assert [invitations.invite_next(4.0) for _ in range(3)] == ["first", "second", None]


# ------------------------------------------------------------------------------------ drain


def at(node_id: NodeId, version: int, *, is_connected: bool = True) -> NetproxyProgress:
    return NetproxyProgress(node_id=node_id, version=version, is_connected=is_connected)


def test_a_version_is_everywhere_once_the_slowest_has_it() -> None:
    drain = DrainTracker(started=0.0)
    drain.reported(1.0, M1, [at(N1, 7)])
    drain.reported(1.0, M2, [at(N2, 5)])
    assert drain.applied_everywhere(1.5, [N1, N2], 5)
    assert not drain.applied_everywhere(1.5, [N1, N2], 6)
    drain.reported(2.0, M2, [at(N2, 6)])
    assert drain.applied_everywhere(2.0, [N1, N2], 6)
    # A netproxy counts even if its node hasn't registered yet.
    assert drain.applied_everywhere(2.0, [N1], 6)
    assert not drain.applied_everywhere(2.0, [N1], 7)
    assert DrainTracker(started=0.0).applied_everywhere(2.0, [], 99)


def test_what_a_netproxy_cannot_open_is_a_problem_of_that_service_alone() -> None:
    drain = DrainTracker(started=0.0)
    errors = ("web: port 80: taken", "webshop: port 81: taken")
    drain.reported(1.0, M1, [replace(at(N1, 7), errors=errors), at(N2, 7)])
    assert drain.errors_about(1.0, "web") == {N1: ("port 80: taken",)}
    assert drain.errors_about(1.0, "other") == {}
    # The reports of a silent manager expire.
    assert drain.errors_about(10.0, "web") == {}


def test_of_a_netproxy_that_two_managers_report_the_lower_version_counts() -> None:
    drain = DrainTracker(started=0.0)
    drain.reported(1.0, M1, [at(N1, 5)])
    drain.reported(2.0, M2, [at(N1, 9)])
    assert drain.versions(2.0) == {N1: 5}
    drain.reported(2.5, M1, [])
    assert drain.versions(2.5) == {N1: 9}


def test_reports_of_a_silent_manager_expire() -> None:
    drain = DrainTracker(started=0.0)
    drain.reported(1.0, M1, [at(N1, 5)])
    drain.reported(3.0, M2, [at(N1, 9)])
    assert drain.versions(1.0 + REPORT_VALID_S) == {N1: 5}
    assert drain.versions(1.1 + REPORT_VALID_S) == {N1: 9}


def test_a_silent_netproxy_holds_tasks_up_for_one_grace_period() -> None:
    drain = DrainTracker(started=10.0)
    # A new leader has no reports yet, which must not count as "applied everywhere".
    assert not drain.applied_everywhere(10.0 + SILENT_GRACE_S, [N1], 1)
    assert drain.applied_everywhere(10.1 + SILENT_GRACE_S, [N1], 1)
    drain.reported(20.0, M1, [at(N1, 5)])
    drain.reported(21.0, M1, [at(N1, 5, is_connected=False)])
    assert not drain.applied_everywhere(20.0 + SILENT_GRACE_S, [N1], 6)
    assert drain.applied_everywhere(20.1 + SILENT_GRACE_S, [N1], 6)


def test_what_is_known_of_the_same_nodes_ends_with_the_reports_and_the_grace_period() -> None:
    drain, nodes = DrainTracker(started=0.0), (N1, N2)
    drain.reported(1.0, M1, [at(N1, 5)])
    drain.reported(2.0, M2, [at(N2, 9)])
    assert drain.applied_everywhere(2.0, nodes, 5)
    # Without M1's report, N1 is missing: first it is awaited, then given up.
    assert not drain.applied_everywhere(1.1 + REPORT_VALID_S, nodes, 5)
    assert not drain.applied_everywhere(1.0 + SILENT_GRACE_S, nodes, 5)
    drain.reported(7.0, M2, [at(N2, 9)])
    assert drain.applied_everywhere(7.1, nodes, 9)
    assert not drain.applied_everywhere(7.1, (*nodes, M1), 10)


# --------------------------------------------------------------------------------- statuses


def report(state: TaskState, counter: int, **changes: Any) -> TaskReport:
    return TaskReport(
        task_id=TaskId("t1"), status=TaskStatus(state=state, counter=counter, **changes)
    )


def stored(row: Task, *reports: TaskReport, by: NodeId = N1) -> Task:
    tx = Transaction(Database().tables, 1)
    tx.create(row)
    store_reports(tx, by, SESSION, reports)
    found = tx.get(Task, row.id)
    assert found is not None
    return replace(found, version=0, created_at_ns=0, updated_at_ns=0)


HELD = task("t1", TaskState.STARTING, node_id=N1)
HELD = replace(HELD, status=replace(HELD.status, counter=5))


def test_a_newer_status_is_stored_with_its_session() -> None:
    new = stored(HELD, report(TaskState.RUNNING, 6, pid=77))
    assert new == replace(
        HELD,
        status=TaskStatus(state=TaskState.RUNNING, counter=6, pid=77, session_id=SESSION),
        healthy_at_ns=1,
    )


def test_a_task_that_was_lost_with_its_node_is_found_by_any_report_of_it() -> None:
    lost = replace(HELD, lost_at_ns=7)
    assert stored(lost, report(TaskState.STARTING, 5)).lost_at_ns is None
    assert stored(lost, report(TaskState.RUNNING, 6)).lost_at_ns is None
    assert stored(lost, report(TaskState.STARTING, 4)) == lost
    assert stored(lost, report(TaskState.STARTING, 5), by=N2) == lost
    assert stored(HELD, report(TaskState.STARTING, 5)) == HELD


def test_a_task_that_ended_while_its_node_was_lost_stays_lost() -> None:
    """Its successor then knows that it didn't end by itself."""
    assert stored(replace(HELD, lost_at_ns=7), report(TaskState.FAILED, 6)).lost_at_ns == 7


def test_the_first_good_status_and_the_end_are_stamped_once() -> None:
    sick = stored(HELD, report(TaskState.RUNNING, 6, is_healthy=False))
    assert (sick.healthy_at_ns, sick.finished_at_ns) == (None, None)
    known = replace(HELD, healthy_at_ns=7)
    assert stored(known, report(TaskState.RUNNING, 6)).healthy_at_ns == 7
    dead = stored(known, report(TaskState.FAILED, 6))
    assert (dead.healthy_at_ns, dead.finished_at_ns) == (7, 1)


@pytest.mark.parametrize(
    "late",
    [
        report(TaskState.STARTING, 5),
        report(TaskState.RUNNING, 5),
        report(TaskState.RUNNING, 4),
        report(TaskState.READY, 6),
        TaskReport(task_id=TaskId("t9"), status=TaskStatus(state=TaskState.RUNNING, counter=9)),
    ],
    ids=["doubled", "same counter", "lower counter", "lower state", "unknown task"],
)
def test_old_statuses_change_nothing(late: TaskReport) -> None:
    assert stored(HELD, late) == HELD


def test_only_the_node_of_a_task_can_report_its_status() -> None:
    assert stored(HELD, report(TaskState.RUNNING, 6), by=N2) == HELD
    nowhere = replace(HELD, node_id=None)
    assert stored(nowhere, report(TaskState.RUNNING, 6)) == nowhere


@pytest.mark.parametrize("state", [state for state in TaskState if state in TERMINAL])
def test_reports_of_an_ended_task_are_ignored(state: TaskState) -> None:
    over = replace(HELD, status=replace(HELD.status, state=state))
    assert stored(over, report(TaskState.ORPHANED, 99)) == over


def test_a_task_that_becomes_unhealthy_is_reported_in_the_same_state() -> None:
    ill = stored(HELD, report(TaskState.STARTING, 6, is_healthy=False))
    assert not ill.status.is_healthy


def test_several_reports_of_one_task_in_one_batch_are_taken_in_turn() -> None:
    new = stored(HELD, report(TaskState.RUNNING, 6), report(TaskState.FAILED, 7, exit_code=2))
    assert (new.status.state, new.status.counter) == (TaskState.FAILED, 7)


def test_long_texts_are_cut() -> None:
    new = stored(HELD, report(TaskState.FAILED, 6, error="e" * 5000, message="m" * 5000))
    assert (len(new.status.error), len(new.status.message)) == (TEXT_LIMIT, TEXT_LIMIT)


def test_all_statuses_of_a_task_share_one_copy_of_its_containers_id() -> None:
    """Managers keep former statuses for a while, and there are tens of thousands of tasks."""
    first = stored(HELD, report(TaskState.RUNNING, 6, container_id=bytes(range(40))))
    assert first.status.container_id == bytes(range(32))
    again = stored(first, report(TaskState.FAILED, 7, container_id=bytes(range(32))))
    assert again.status.container_id is first.status.container_id


@pytest.mark.parametrize("seed", range(3))
def test_any_order_of_reports_ends_at_the_newest(seed: int) -> None:
    reports = [
        report(state, number)
        for number, state in enumerate(
            (TaskState.ACCEPTED, TaskState.READY, TaskState.RUNNING, TaskState.FAILED), start=1
        )
    ]
    assigned = task("t1", TaskState.ASSIGNED, node_id=N1)
    for mixed in itertools.permutations((*reports, reports[seed])):
        assert stored(assigned, *mixed).status.counter == 4
