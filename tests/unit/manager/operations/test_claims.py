"""The rules that decide which operation gets a resource. They do not depend on its kind."""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import SECOND_NS, NodeId, VolumeId
from skep.domain.rows.moves import Evacuation
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    Operation,
    OperationClaim,
    OperationKind,
    OperationPhase,
    OperationPriority,
    OperationWait,
    WaitReason,
)
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims, history
from skep.manager.operations.core.step import Step, create

USE_N1, TAKE_N1 = claims.on_node("n1"), claims.on_node("n1", exclusive=True)
USE_N2, TAKE_N2 = claims.on_node("n2"), claims.on_node("n2", exclusive=True)
DATA, MAINTENANCE = claims.on_volume("data"), claims.on_maintenance(exclusive=True)
PROTECTIVE = OperationPriority.PROTECTIVE
BUDGET = OperationWait(reason=WaitReason.BUDGET, is_preemptible=True)
LOST_NODE = OperationWait(reason=WaitReason.NODE)


class Cluster:
    """Operations that only make claims, each one second younger than the previous one."""

    def __init__(self) -> None:
        self.tx = Transaction(Tables(), 0)
        self.tx.create(Volume(id=VolumeId("v"), name="data"))

    def start(self, name: str, *wanted: OperationClaim, **fields: Any) -> Step[Evacuation]:
        self.tx.now_ns += SECOND_NS
        state = Evacuation(node_id=NodeId("n1"))
        row = Operation(id=name, kind=OperationKind.EVACUATION, evacuation=state, **fields)
        step: Step[Evacuation] = create(self.tx, row, str)
        step.claim(wanted)
        return step

    def admitted(self) -> set[str]:
        """Grant claims repeatedly, youngest first, and return the operations that run."""
        for _ in range(len(claims.list_active(self.tx)) + 1):
            for operation in reversed(claims.list_active(self.tx)):
                claims.grant(self.tx, Step(self.tx, operation.id, str).operation, preempt=True)
        return {row.id for row in claims.list_active(self.tx) if row.is_admitted}

    def lock_owner(self) -> str:
        volume = self.tx.named(Volume, "data")
        return volume.lock.operation_id if volume and volume.lock else ""


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def test_a_waiting_operation_is_not_overtaken_and_names_its_blocker(cluster: Cluster) -> None:
    first = cluster.start("first", USE_N1)
    reboot = cluster.start("reboot", TAKE_N1)
    second = cluster.start("second", USE_N1)
    cluster.start("elsewhere", USE_N2)
    assert cluster.admitted() == {"first", "elsewhere"}
    waits = (step.operation.waiting_for for step in (reboot, second))
    assert [wait and wait.operation_id for wait in waits] == ["first", "reboot"]
    first.finish()
    assert cluster.admitted() == {"reboot", "elsewhere"}


def test_an_operation_holds_nothing_while_it_waits(cluster: Cluster) -> None:
    cluster.start("reboot", TAKE_N2)
    move = cluster.start("move", USE_N1, DATA)
    assert cluster.lock_owner() == "move"
    assert not move.claim([USE_N1, DATA, USE_N2])
    assert not any(claim.is_granted for claim in move.operation.claims)
    assert cluster.lock_owner() == ""


def test_dropping_a_claim_keeps_the_others(cluster: Cluster) -> None:
    reboot = cluster.start("reboot", TAKE_N1, MAINTENANCE)
    cluster.start("upgrade", TAKE_N2, MAINTENANCE)
    cluster.start("move", USE_N1)
    assert reboot.claim([MAINTENANCE])
    assert cluster.admitted() == {"reboot", "move"}


def test_a_child_shares_the_claims_and_the_age_of_its_parent(cluster: Cluster) -> None:
    cluster.start("parent", TAKE_N1, DATA)
    cluster.start("rival", TAKE_N1, USE_N2)
    child = cluster.start("child", USE_N1, TAKE_N2, DATA, parent_id="parent")
    cluster.start("sibling", DATA, parent_id="parent").finish()
    assert (cluster.admitted(), cluster.lock_owner()) == ({"parent", "child"}, "child")
    child.finish()
    assert cluster.lock_owner() == "parent"


def test_backups_cannot_starve_a_reboot(cluster: Cluster) -> None:
    first = cluster.start("first", USE_N1, priority=PROTECTIVE)
    cluster.start("reboot", TAKE_N1)
    cluster.start("second", USE_N1, priority=PROTECTIVE)
    assert cluster.admitted() == {"first"}
    first.finish()
    assert cluster.admitted() == {"reboot"}


@pytest.mark.parametrize("priority", list(OperationPriority))
def test_a_backup_overtakes_the_queue_behind_a_stalled_operation(
    cluster: Cluster, priority: OperationPriority
) -> None:
    cluster.start("stalled", USE_N1, priority=priority).wait(LOST_NODE)
    cluster.start("reboot", TAKE_N1)
    cluster.start("move", USE_N1, DATA)
    cluster.start("backup", USE_N1, DATA, priority=PROTECTIVE)
    assert cluster.admitted() == {"stalled", "backup"}


def test_a_preempted_operation_gets_its_claims_back_first(cluster: Cluster) -> None:
    blocker = cluster.start("blocker", TAKE_N2)
    cluster.start("older", USE_N2)
    stalled = cluster.start("stalled", TAKE_N1, DATA, MAINTENANCE)
    stalled.wait(BUDGET)
    cluster.start("move", USE_N1)
    backup = cluster.start("backup", USE_N1, DATA, priority=PROTECTIVE)
    # A request does not preempt, because it must not write other users' operations.
    assert not backup.operation.is_admitted
    blocker.finish()
    assert (cluster.admitted(), cluster.lock_owner()) == ({"older", "backup"}, "backup")
    backup.finish()
    assert (cluster.admitted(), cluster.lock_owner()) == ({"older", "stalled"}, "stalled")


def test_a_wait_does_not_name_the_objects_of_another_stack(cluster: Cluster) -> None:
    cluster.start("bank", TAKE_N1, stack="bank", subject="bank_data")
    wait = cluster.start("shop", USE_N1, stack="shop").operation.waiting_for
    assert wait is not None
    assert "bank_data" not in wait.subject


_REQUESTS = st.tuples(
    st.lists(st.sampled_from([USE_N1, TAKE_N1, USE_N2, TAKE_N2, DATA, MAINTENANCE]), max_size=3),
    st.sampled_from(OperationPriority),
    st.booleans(),
)


@pytest.mark.slow
@given(st.lists(_REQUESTS, max_size=8))
def test_any_requests_end_without_a_conflict(
    requests: list[tuple[list[OperationClaim], OperationPriority, bool]],
) -> None:
    cluster, steps = Cluster(), []
    for number, (wanted, priority, stalls) in enumerate(requests):
        steps.append(cluster.start(str(number), *wanted, priority=priority))
        if str(number) in cluster.admitted() and stalls:
            steps[-1].wait(BUDGET)
    while claims.list_active(cluster.tx):
        admitted = cluster.admitted()
        assert admitted, "deadlock"
        for first, second in itertools.combinations(claims.list_active(cluster.tx), 2):
            for mine, theirs in itertools.product(first.claims, second.claims):
                assert not (
                    mine.is_granted and theirs.is_granted and claims.is_conflict(mine, theirs)
                )
        steps[int(max(admitted))].finish()
    assert cluster.lock_owner() == ""


def test_frequent_operations_do_not_displace_rare_ones(cluster: Cluster) -> None:
    cluster.start("rare", stack="bank").finish()
    cluster.start("parent")
    cluster.start("child", parent_id="parent", stack="shop").finish("failed")
    for number in range(2 * history.HISTORY_LIMIT):
        cluster.start(f"frequent{number}", stack="shop").finish()
    history.trim(cluster.tx)
    assert cluster.tx.count(Operation) == 2 * history.HISTORY_LIMIT + 3
    cluster.tx.now_ns += history.RECENT_NS
    history.trim(cluster.tx)
    assert Counter((row.stack, row.phase) for row in cluster.tx.all(Operation)) == {
        ("bank", OperationPhase.COMPLETED): 1,
        ("", OperationPhase.QUEUED): 1,
        ("shop", OperationPhase.FAILED): 1,
        ("shop", OperationPhase.COMPLETED): history.HISTORY_LIMIT - 1,
    }
    assert cluster.tx.get(Operation, "frequent0") is None
