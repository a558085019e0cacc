"""Which member leads a service, given the claims that nodes report."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, SessionId, TaskId, replace
from skep.domain.members import find_leader
from skep.domain.messages.session import TaskReport
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.nodes import set_state
from skep.manager.orchestration.dispatcher.core.statuses import store_reports
from skep.manager.workloads.resources.core.status import service_view
from tests.unit.manager.build import node, service, task
from tests.unit.manager.states import begin


class Members:
    """Three running members, each on a separate node."""

    def __init__(self) -> None:
        slots = (1, 2, 3)
        tasks = (task(f"t{n}", TaskState.RUNNING, slot=n, node_id=f"n{n}") for n in slots)
        self.tx = begin(service(), *(node(f"n{slot}") for slot in slots), *tasks)

    def get(self, slot: int) -> Task:
        row = self.tx.get(Task, f"t{slot}")
        assert row is not None
        return row

    def report(
        self, slot: int, counter: int, *, is_leader: bool, state: TaskState = TaskState.RUNNING
    ) -> None:
        """Store a status. The workers' clocks disagree with the order of their reports."""
        self.tx = Transaction(self.tx, self.tx.now_ns + 1)
        status = TaskStatus(state=state, counter=counter, is_leader=is_leader, since_ns=10 - slot)
        report = TaskReport(task_id=TaskId(f"t{slot}"), status=status)
        store_reports(self.tx, NodeId(f"n{slot}"), SessionId("s"), [report])

    def set_node(self, slot: int, state: NodeState) -> None:
        set_state(self.tx, NodeId(f"n{slot}"), state, "")

    @property
    def leader(self) -> int | None:
        leader = find_leader(self.tx.all(Task))
        slot = None if leader is None else leader.slot
        assert service_view(self.tx, service()).leader_slot == slot
        return slot


@pytest.mark.parametrize(("old", "new"), [(1, 2), (2, 1)])
def test_latest_claim_wins_even_if_the_old_one_is_repeated(old: int, new: int) -> None:
    members = Members()
    members.report(old, 1, is_leader=True)
    assert members.leader == old
    members.report(new, 1, is_leader=True)
    members.report(old, 2, is_leader=True)
    assert members.leader == new


def test_terminal_task_does_not_lead() -> None:
    members = Members()
    members.report(1, 1, is_leader=True)
    members.report(1, 2, is_leader=True, state=TaskState.FAILED)
    assert members.leader is None


@pytest.mark.parametrize("is_stopping", [False, True])
def test_claim_is_suspended_while_its_node_is_lost(is_stopping: bool) -> None:
    members = Members()
    members.report(1, 1, is_leader=True)
    members.set_node(1, NodeState.DOWN)
    assert members.leader is None
    if is_stopping:
        members.tx.update(replace(members.get(1), desired_state=DesiredState.SHUTDOWN))
    else:
        members.tx.update(replace(members.get(1), lost_at_ns=1))
    members.set_node(1, NodeState.READY)
    assert members.leader is None
    members.report(1, 1, is_leader=True)
    assert members.leader == 1


@pytest.mark.parametrize(("counter", "lost_at_ns"), [(1, None), (1, 1), (2, 1)])
def test_reconnecting_leader_does_not_displace_its_successor(
    counter: int, lost_at_ns: int | None
) -> None:
    members = Members()
    members.report(1, 1, is_leader=True)
    members.set_node(1, NodeState.DOWN)
    members.tx.update(replace(members.get(1), lost_at_ns=lost_at_ns))
    members.report(2, 1, is_leader=True)
    members.set_node(1, NodeState.READY)
    members.report(1, counter, is_leader=True)
    assert members.leader == 2
    members.report(1, 3, is_leader=False)
    members.report(1, 4, is_leader=True)
    assert members.leader == 1
