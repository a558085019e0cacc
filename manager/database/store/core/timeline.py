"""Measures elapsed time between the database's timestamps, which follow the leader's wall clock.

Timestamps never decrease, but they can jump forward. The leader compares each one with its
monotonic clock, and records a jump in the first command after it. A manager that has just restarted
cannot tell how long ago the last command was, so it records that interval as a jump too.
"""

from __future__ import annotations

from dataclasses import dataclass

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Cluster
from skep.domain.rows.positions import ClockJump
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

# Smaller differences are ordinary skew and replication delay between two leaders.
MIN_JUMP_NS = SECOND_NS
# A jump matters only until the periods that span it have ended.
JUMPS_LIMIT = 16


@dataclass(frozen=True, slots=True)
class Timeline:
    """The database's time, with the jumps in which no time has elapsed, oldest first."""

    jumps: tuple[ClockJump, ...] = ()

    def add(self, since_ns: int, duration_ns: int) -> int:
        """Return the timestamp at which a duration has elapsed, unless the clock jumps again."""
        due_ns = since_ns + duration_ns
        for jump in self.jumps:
            skipped_from_ns = max(jump.from_ns, since_ns)
            if skipped_from_ns < min(due_ns, jump.to_ns):
                due_ns += jump.to_ns - skipped_from_ns
        return due_ns

    def measure(self, since_ns: int, until_ns: int) -> int:
        """Return the nanoseconds that have elapsed between two timestamps."""
        overlaps = (min(jump.to_ns, until_ns) - max(jump.from_ns, since_ns) for jump in self.jumps)
        return until_ns - since_ns - sum(max(overlap, 0) for overlap in overlaps)


def read_timeline(view: View) -> Timeline:
    """Return the timeline of a view's timestamps."""
    return Timeline(next((cluster.clock_jumps for cluster in view.all(Cluster)), ()))


def record_jump(tx: Transaction, expected_ns: int) -> None:
    """Record a jump if a transaction's time is later than the elapsed time explains."""
    if tx.now_ns - expected_ns < MIN_JUMP_NS:
        return
    jump = ClockJump(from_ns=expected_ns, to_ns=tx.now_ns)
    for cluster in tx.all(Cluster):
        tx.update(replace(cluster, clock_jumps=(*cluster.clock_jumps, jump)[-JUMPS_LIMIT:]))
