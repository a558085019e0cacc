"""Tests of deadlines across jumps of the leader's clock."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Cluster
from skep.domain.rows.positions import ClockJump
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.timeline import (
    JUMPS_LIMIT,
    Timeline,
    read_timeline,
    record_jump,
)
from skep.manager.database.store.core.transaction import Transaction


@pytest.mark.parametrize(
    ("since_ns", "duration_ns", "due_ns"),
    [(0, 10, 10), (0, 11, 101), (0, 21, 201), (50, 5, 105), (50, 0, 50), (200, 5, 205)],
)
def test_period_is_extended_by_the_jumps_in_it(
    since_ns: int, duration_ns: int, due_ns: int
) -> None:
    timeline = Timeline((ClockJump(from_ns=10, to_ns=100), ClockJump(from_ns=110, to_ns=200)))
    assert timeline.add(since_ns, duration_ns) == due_ns
    assert timeline.measure(since_ns, due_ns) == duration_ns


def test_only_the_latest_real_jumps_are_recorded() -> None:
    old = tuple(ClockJump(from_ns=n, to_ns=n + 1) for n in range(JUMPS_LIMIT))
    tables = Tables()
    tables.put(Cluster(id="c", clock_jumps=old))
    tx = Transaction(tables, 60 * SECOND_NS)
    record_jump(tx, tx.now_ns - SECOND_NS // 10)
    assert tx.is_empty
    record_jump(tx, SECOND_NS)
    assert read_timeline(tx).jumps == (*old[1:], ClockJump(from_ns=SECOND_NS, to_ns=tx.now_ns))
