"""Staggers the kills of a service's unhealthy tasks.

Replicas often fail their health checks together, because of overload or a shared dependency.
Killing all of them at once would lose a cluster's quorum, and make them start at the same time. The
leader therefore gives each unhealthy task a delay. Kills are never canceled, and a worker that does
not receive the delay falls back to `skep.worker.core.health.kill_delay_s`.
"""

from __future__ import annotations

from typing import NamedTuple

from skep.domain.base import SECOND_NS
from skep.domain.members import budget_of
from skep.domain.rows.objects import Service, Task
from skep.manager.database.store.core.tables import View


class Pace(NamedTuple):
    """The interval between two kills, and the maximum delay of a kill."""

    interval_ns: int
    max_delay_ns: int


# Unhealthy replicas serve no clients, so they should be replaced soon.
REPLICA_PACE = Pace(5 * SECOND_NS, 30 * SECOND_NS)
# An unhealthy member may still vote and replicate. The interval covers the default grace period and
# restart delay.
MEMBER_PACE = Pace(20 * SECOND_NS, 120 * SECOND_NS)


def choose_kill_delay_ns(view: View, task: Task, now_ns: int) -> int:
    """Return the delay before a task that has just become unhealthy is killed."""
    service = view.get(Service, task.service_id)
    if service is None or service.spec.mode.is_job:
        return 0
    others = [
        other
        for other in view.tasks_of_service(task.service_id)
        if other.slot_name != task.slot_name
    ]
    last_kill_ns = max(map(_killed_at_ns, others), default=0)
    if not last_kill_ns:
        return 0
    pace = REPLICA_PACE if budget_of(service.spec) is None else MEMBER_PACE
    other_slots = len({other.slot_name for other in others if other.is_wanted})
    interval_ns = min(pace.interval_ns, pace.max_delay_ns // max(other_slots, 1))
    # The upper bound also covers times that a leader with a different clock recorded.
    return min(max(last_kill_ns + interval_ns - now_ns, 0), pace.max_delay_ns)


def _killed_at_ns(task: Task) -> int:
    """Return when an unhealthy task was or will be killed, or 0 for other tasks."""
    if task.kill_at_ns is None:
        return 0
    return min(task.kill_at_ns, task.finished_at_ns or task.kill_at_ns)
