"""The time limits of operations."""

from __future__ import annotations

from skep.domain.rows.objects import Cluster
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase
from skep.domain.rows.positions import ClockJump
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.rolling import is_overdue
from skep.manager.operations.core.step import LeaderFacts, Step


def test_clock_jump_does_not_count_toward_time_limits() -> None:
    tables = Tables()
    tables.put(Cluster(id="c", clock_jumps=(ClockJump(from_ns=10, to_ns=1000),)))
    tables.put(Operation(id="move", kind=OperationKind.MOVE, phase=OperationPhase.COPYING))
    tx = Transaction(tables, 1005)
    step: Step[Operation] = Step(tx, "move", str, LeaderFacts(leading_ns=100))
    assert step.elapsed_ns == 15
    assert [is_overdue(step, timeout_ns, since_ns=5) for timeout_ns in (10, 11)] == [True, False]
