"""Decides when to report OOM kills of a task's processes."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import TaskStatus

# Each report costs a commit on the managers, and a server may lose worker processes continually.
PERIOD_NS = 60 * SECOND_NS
# OOM kills older than this are no longer reported as a service problem.
EXPIRY_NS = 3600 * SECOND_NS


def with_kills(status: TaskStatus, count: int, now_ns: int) -> TaskStatus:
    """Return a task's status, updated with its total OOM kill count."""
    since_ns = now_ns - status.memory_killed_at_ns
    if count > status.memory_kills and since_ns >= PERIOD_NS:
        return replace(status, memory_kills=count, memory_killed_at_ns=now_ns)
    if status.memory_killed_at_ns and since_ns >= EXPIRY_NS:
        return replace(status, memory_killed_at_ns=0)
    return status
