"""Decides when to report OOM kills of a task's processes."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import TaskStatus

# Each report costs a commit on the managers, and a server may lose worker processes continually.
PERIOD_NS = 60 * SECOND_NS
# Older OOM kills no longer count as a problem of the service.
EXPIRY_NS = 3600 * SECOND_NS


def with_kills(status: TaskStatus, count: int, now_ns: int) -> TaskStatus:
    """Return the status of a task that has had `count` processes OOM-killed since it started."""
    since_ns = now_ns - status.memory_killed_at_ns
    if count > status.memory_kills and since_ns >= PERIOD_NS:
        return replace(status, memory_kills=count, memory_killed_at_ns=now_ns)
    if status.memory_killed_at_ns and since_ns >= EXPIRY_NS:
        return replace(status, memory_killed_at_ns=0)
    return status
