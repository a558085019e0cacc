"""Liveness, heartbeats, draining and status reports, tested without streams."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from skep.domain.base import NodeId, SessionId, TaskId, replace
from skep.domain.messages.heartbeats import HeartbeatDatagram, Sender, read_datagram, write_datagram
from skep.domain.messages.session import TaskReport
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import TERMINAL, TaskState
from skep.explain.conditions import describe_status
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.heartbeats import (
    INVITATION_TTL_S,
    MAX_INVITATIONS,
    Heartbeats,
    Invitations,
)
from skep.manager.orchestration.dispatcher.core.liveness import (
    GRACE_S,
    SEEKING_LIMIT_S,
    Liveness,
    ObservedState,
)
from skep.manager.orchestration.dispatcher.core.statuses import TEXT_LIMIT, store_reports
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
    liveness.expect(55.5, N1)  # Already tracked, so the grace period does not restart.
    # n1 gets one extra heartbeat period, as it may first have to detect a stuck leader.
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


def test_leader_pause_does_not_count_as_silence() -> None:
    liveness = Liveness()
    liveness.active(100.0, N1)
    liveness.paused(5.0)
    assert liveness.state_of(110.9, N1) == UP
    assert liveness.state_of(111.0, N1) == DOWN


def test_worker_seeking_the_leader_stays_alive_up_to_a_limit() -> None:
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


def test_worker_is_not_marked_down_while_waiting_to_register() -> None:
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


def test_seeking_does_not_revive_a_down_node() -> None:
    liveness = Liveness()
    liveness.active(100.0, N1)
    liveness.seeking(100.0 + GRACE_S, N1)
    assert liveness.state_of(100.0 + GRACE_S, N1) == DOWN


def test_down_lists_only_nodes_past_their_grace_period() -> None:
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
    # This leader has not heard from the other node yet.
    assert list(liveness.suspicious(3.0)) == [N2]


# ------------------------------------------------------------------------------- heartbeats


def test_only_fresh_authentic_worker_heartbeats_are_accepted() -> None:
    heartbeats = Heartbeats(b"secret")
    session = SessionId("s1")
    key = heartbeats.key(session, N1)
    first = HeartbeatDatagram(sender=Sender.WORKER, session_id=session, node_id=N1, number=1)
    data = write_datagram(key, first)
    assert heartbeats.read(data) == first
    assert read_datagram(heartbeats.build_response(first)) == replace(first, sender=Sender.LEADER)
    assert heartbeats.read(data) is None, "replayed heartbeat"
    for sender in (Sender.LEADER, Sender.BUSY_LEADER):
        response = heartbeats.build_response(replace(first, number=2), sender)
        assert heartbeats.read(response) is None, "a response is not a heartbeat"
    forged = write_datagram(key, replace(first, node_id=N2, number=3))
    assert heartbeats.read(forged) is None, "the session belongs to another node"
    assert heartbeats.read(write_datagram(b"guess", replace(first, number=4))) is None
    assert heartbeats.read(write_datagram(key, replace(first, number=5))) is not None


def test_the_next_leader_reads_the_heartbeats_of_earlier_sessions() -> None:
    session = SessionId("s1")
    key = Heartbeats(b"secret").key(session, N1)
    seeking = HeartbeatDatagram(sender=Sender.SEEKER, session_id=session, node_id=N1, number=9)
    assert Heartbeats(b"secret").read(write_datagram(key, seeking)) == seeking
    assert Heartbeats(b"another cluster's").read(write_datagram(key, seeking)) is None


def test_concurrent_invitations_are_limited() -> None:
    invitations = Invitations[str]()
    nodes = [NodeId(f"w{number}") for number in range(MAX_INVITATIONS + 2)]
    invited = [node for node in nodes if invitations.invite(0.0, node)]
    assert invited == nodes[:MAX_INVITATIONS]
    assert not invitations.invite(1.0, nodes[0]), "already invited"
    assert [node for node in nodes if invitations.has_to_wait(node)] == nodes[MAX_INVITATIONS:]
    invitations.registered(nodes[0])
    assert invitations.invite(1.0, nodes[-1])
    assert not invitations.invite(1.0, nodes[-2])
    assert invitations.invite(INVITATION_TTL_S, nodes[-2]), "the other invitations have expired"


def test_workers_that_ignored_an_invitation_do_not_block_others() -> None:
    invitations = Invitations[str]()
    nodes = [NodeId(f"w{number}") for number in range(MAX_INVITATIONS)]
    assert all([invitations.invite(0.0, node) for node in nodes])
    later = INVITATION_TTL_S
    reinvited = [node for node in nodes if invitations.invite(later, node)]
    assert 0 < len(reinvited) < MAX_INVITATIONS
    assert not invitations.has_to_wait(nodes[-1]), "already had an invitation"
    assert invitations.invite(later, NodeId("new"))


def test_longest_waiting_live_worker_is_invited_next() -> None:
    invitations = Invitations[str]()
    nodes = [NodeId(f"w{number}") for number in range(MAX_INVITATIONS)]
    assert all([invitations.invite(0.0, node) for node in nodes])
    for name in ("dead", "first", "second", "uninvited"):
        invitations.enqueue(0.0, NodeId(name), "old address")
    for name in ("uninvited", "second", "first"):
        invitations.enqueue(2.0, NodeId(name), name)
    assert invitations.invite_next(4.0) is None
    for node in (*nodes[:3], NodeId("uninvited")):
        invitations.registered(node)
    assert [invitations.invite_next(4.0) for _ in range(3)] == ["first", "second", None]


# --------------------------------------------------------------------------------- statuses


def report(state: TaskState, counter: int, **changes: Any) -> TaskReport:
    return TaskReport(
        task_id=TaskId("t1"), status=TaskStatus(state=state, counter=counter, **changes)
    )


def after_reports(row: Task, *reports: TaskReport, reporter: NodeId = N1) -> Task:
    tx = Transaction(Database().tables, 1)
    tx.create(row)
    store_reports(tx, reporter, SESSION, reports)
    updated = tx.get(Task, row.id)
    assert updated is not None
    return replace(updated, version=0, created_at_ns=0, updated_at_ns=0)


HELD = task("t1", TaskState.STARTING, node_id=N1)
HELD = replace(HELD, status=replace(HELD.status, counter=5))


def test_a_newer_status_is_stored_with_its_session() -> None:
    new = after_reports(HELD, report(TaskState.RUNNING, 6, pid=77))
    assert new == replace(
        HELD,
        status=TaskStatus(state=TaskState.RUNNING, counter=6, pid=77, session_id=SESSION),
        healthy_at_ns=1,
    )


def test_current_report_clears_lost_mark() -> None:
    lost = replace(HELD, lost_at_ns=7)
    assert after_reports(lost, report(TaskState.STARTING, 5)).lost_at_ns is None
    assert after_reports(lost, report(TaskState.RUNNING, 6)).lost_at_ns is None
    assert after_reports(lost, report(TaskState.STARTING, 4)) == lost
    assert after_reports(lost, report(TaskState.STARTING, 5), reporter=N2) == lost
    assert after_reports(HELD, report(TaskState.STARTING, 5)) == HELD


def test_task_that_terminated_while_its_node_was_lost_stays_lost() -> None:
    """This tells its successor that the task did not exit on its own."""
    assert after_reports(replace(HELD, lost_at_ns=7), report(TaskState.FAILED, 6)).lost_at_ns == 7


def test_healthy_and_finished_times_are_set_once() -> None:
    unhealthy = after_reports(HELD, report(TaskState.RUNNING, 6, is_healthy=False))
    assert (unhealthy.healthy_at_ns, unhealthy.finished_at_ns) == (None, None)
    healthy = replace(HELD, healthy_at_ns=7)
    assert after_reports(healthy, report(TaskState.RUNNING, 6)).healthy_at_ns == 7
    failed = after_reports(healthy, report(TaskState.FAILED, 6))
    assert (failed.healthy_at_ns, failed.finished_at_ns) == (7, 1)


@pytest.mark.parametrize(
    "stale",
    [
        report(TaskState.STARTING, 5),
        report(TaskState.RUNNING, 5),
        report(TaskState.RUNNING, 4),
        report(TaskState.READY, 6),
        TaskReport(task_id=TaskId("t9"), status=TaskStatus(state=TaskState.RUNNING, counter=9)),
    ],
    ids=["doubled", "same counter", "lower counter", "lower state", "unknown task"],
)
def test_stale_reports_are_ignored(stale: TaskReport) -> None:
    assert after_reports(HELD, stale) == HELD


def test_only_the_node_of_a_task_can_report_its_status() -> None:
    assert after_reports(HELD, report(TaskState.RUNNING, 6), reporter=N2) == HELD
    nowhere = replace(HELD, node_id=None)
    assert after_reports(nowhere, report(TaskState.RUNNING, 6)) == nowhere


@pytest.mark.parametrize("state", [state for state in TaskState if state in TERMINAL])
def test_reports_for_terminal_task_are_ignored(state: TaskState) -> None:
    terminal = replace(HELD, status=replace(HELD.status, state=state))
    assert after_reports(terminal, report(TaskState.ORPHANED, 99)) == terminal


def test_health_change_is_stored_without_state_change() -> None:
    unhealthy = after_reports(HELD, report(TaskState.STARTING, 6, is_healthy=False))
    assert not unhealthy.status.is_healthy


def test_reports_for_one_task_in_a_batch_are_applied_in_order() -> None:
    new = after_reports(
        HELD, report(TaskState.RUNNING, 6), report(TaskState.FAILED, 7, exit_code=2)
    )
    assert (new.status.state, new.status.counter) == (TaskState.FAILED, 7)


def test_long_messages_are_truncated() -> None:
    new = after_reports(HELD, report(TaskState.FAILED, 6, error="e" * 5000, message="m" * 5000))
    assert (len(new.status.error), len(describe_status(new.status))) == (TEXT_LIMIT, TEXT_LIMIT)


def test_statuses_of_a_task_share_one_container_id_object() -> None:
    """Managers retain previous statuses for a while, for tens of thousands of tasks."""
    first = after_reports(HELD, report(TaskState.RUNNING, 6, container_id=bytes(range(40))))
    assert first.status.container_id == bytes(range(32))
    second = after_reports(first, report(TaskState.FAILED, 7, container_id=bytes(range(32))))
    assert second.status.container_id is first.status.container_id


@pytest.mark.parametrize("seed", range(3))
def test_latest_report_wins_in_any_order(seed: int) -> None:
    reports = [
        report(state, number)
        for number, state in enumerate(
            (TaskState.ACCEPTED, TaskState.READY, TaskState.RUNNING, TaskState.FAILED), start=1
        )
    ]
    assigned = task("t1", TaskState.ASSIGNED, node_id=N1)
    for shuffled in itertools.permutations((*reports, reports[seed])):
        assert after_reports(assigned, *shuffled).status.counter == 4
