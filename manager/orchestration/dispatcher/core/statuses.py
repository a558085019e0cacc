"""Stores the task statuses that workers report.

A status is accepted if it comes from the task's node, has a higher counter than the stored status,
and does not move the task to an earlier state. Late, duplicate and reordered reports therefore have
no effect. If the task's node was lost, a repeated status is accepted, because it confirms that the
task is still running.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from skep.domain.base import SECOND_NS, NodeId, Pairs, SessionId, replace
from skep.domain.members import budget_of
from skep.domain.messages.session import TaskReport
from skep.domain.options.items import VOLUME_NAME
from skep.domain.rows.busy_stops import BusyStops
from skep.domain.rows.listening import Listening
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.rows.states import TaskState, Writer, check_transition, order
from skep.domain.rows.stop_checks import StopCheckResult
from skep.domain.storage import ANONYMOUS_VOLUMES_LIMIT
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.volume_names import display_volumes
from skep.manager.orchestration.services.listening import record_listening
from skep.manager.orchestration.services.oneshots import record_completion

# Statuses are short messages for users, not logs.
TEXT_LIMIT = 1000
# Length of a Docker or Podman container ID.
CONTAINER_ID_BYTES = 32
# About 36 years. Added to a wall time, it still fits in 64 bits.
START_BOUND_LIMIT_NS = 1 << 60
# Only managers may set these codes, because readers rely on the details that come with them.
_MANAGER_CODES = (
    ProblemCode.NO_NODE,
    ProblemCode.NO_ADDRESS,
    ProblemCode.PROCESSES_KILLED,
    ProblemCode.HELD,
    ProblemCode.DATA,
    ProblemCode.DEGRADED,
    ProblemCode.ENGINE_UNAVAILABLE,
)
_TEXT = re.compile(f".{{0,{TEXT_LIMIT}}}")
_FACTS = {
    "image": _TEXT,
    "limit": re.compile("[0-9]{1,19}"),
    "ports": re.compile("[0-9]{1,5}(?:,[0-9]{1,5}){0,99}"),
}

# More than a task can have. It keeps a worker from overflowing the total.
BUSY_CONNECTIONS_LIMIT = 1_000_000
BUSY_NAMES_LIMIT = 3


def store_reports(
    tx: Transaction, node_id: NodeId, session_id: SessionId, reports: Sequence[TaskReport]
) -> list[Task]:
    """Store the accepted reports, and return the previous versions of the changed tasks."""
    changed = []
    for report in reports:
        task = tx.get(Task, report.task_id)
        if task is None or task.node_id != node_id:
            continue
        if not (is_newer(task, report) or _is_confirmed_after_loss(task, report)):
            continue
        container_id = report.status.container_id[:CONTAINER_ID_BYTES]
        if container_id == task.status.container_id:
            # Old statuses stay in memory for a while, so share one copy of the ID.
            container_id = task.status.container_id
        status = replace(
            report.status,
            session_id=session_id,
            message=display_volumes(tx, report.status.message[:TEXT_LIMIT]),
            error=display_volumes(tx, report.status.error[:TEXT_LIMIT]),
            written_file=report.status.written_file[:TEXT_LIMIT],
            check_error=report.status.check_error[:TEXT_LIMIT],
            # Without an error, the worker repeats the managers' verdict (see `outages`).
            is_health_unknown=report.status.is_health_unknown and bool(report.status.check_error),
            stop_check=_bounded_result(report.status.stop_check),
            container_id=container_id,
            start_bound_ns=min(max(report.status.start_bound_ns, 0), START_BOUND_LIMIT_NS),
            cause=_valid_cause(report.status.cause),
            volumes=valid_volumes(report.status.volumes),
        )
        reported = _with_timestamps(_with_status(task, status, tx.now_ns), tx.now_ns)
        was_ready = task.status.is_ready or task.status.state is not TaskState.RUNNING
        if status.state is TaskState.RUNNING and status.is_ready != was_ready:
            reported = replace(reported, ready_changed_at_ns=tx.now_ns)
        if reported.unhealthy_at_ns != task.unhealthy_at_ns:
            reported = replace(reported, kill_delay_ns=choose_kill_delay_ns(tx, task, tx.now_ns))
        tx.update(record_completion(tx, reported) if reported.is_terminal else reported)
        record_listening(tx, reported)
        record_busy_stop(tx, reported)
        changed.append(task)
    return changed


def _with_status(task: Task, status: TaskStatus, now_ns: int) -> Task:
    """Return the task with a reported status, and with the time of its claim to lead."""
    leader_at_ns = task.leader_at_ns if status.is_leader else 0
    if status.is_leader and not task.status.is_leader:
        # A node that was lost may report a claim that predates the current leader's.
        is_delayed = task.lost_at_ns is not None or status.counter == task.status.counter
        leader_at_ns = 0 if is_delayed else now_ns
    return replace(task, status=status, leader_at_ns=leader_at_ns)


def _bounded_result(result: StopCheckResult | None) -> StopCheckResult | None:
    return None if result is None else replace(result, message=result.message[:TEXT_LIMIT])


def _valid_cause(cause: Cause | None) -> Cause | None:
    """Return a worker-reported cause with unknown or malformed details removed."""
    if cause is None or cause.code in _MANAGER_CODES:
        return None
    facts = (
        (name, value)
        for name, value in cause.details
        if name in _FACTS and _FACTS[name].fullmatch(value)
    )
    return Cause(code=cause.code, details=tuple(facts))


def valid_volumes(volumes: Pairs) -> Pairs:
    """Return the anonymous volumes that a worker reported, without malformed entries."""
    if not volumes:
        return ()
    return tuple(
        (target, name)
        for target, name in volumes[:ANONYMOUS_VOLUMES_LIMIT]
        if target.startswith("/") and len(target) <= TEXT_LIMIT and VOLUME_NAME.fullmatch(name)
    )


def as_orphaned(task: Task, reason: str, now_ns: int) -> Task:
    """Return the task in the orphaned state. Used when no worker will report its termination."""
    check_transition(task.id, task.status.state, TaskState.ORPHANED, Writer.DISPATCHER)
    status = replace(task.status, state=TaskState.ORPHANED, since_ns=now_ns, error=reason)
    return replace(task, status=replace(status, is_leader=False))


def _with_timestamps(task: Task, now_ns: int) -> Task:
    """Set a task's first-check, first-healthy, first-unhealthy and finish timestamps.

    A task that is first reported healthy in its terminal status counts as never having been
    healthy.
    """
    status = task.status
    if not task.is_terminal:
        # A terminated task stays marked as lost. It did not fail, so it does not count as an
        # attempt.
        task = replace(task, lost_at_ns=None, is_paced=False)
    is_checked = status.start_bound_ns and status.listening is not Listening.AWAITED
    if is_checked and task.check_started_at_ns is None:
        task = replace(task, check_started_at_ns=now_ns)
    if status.state is TaskState.RUNNING and status.is_healthy and task.healthy_at_ns is None:
        return replace(task, healthy_at_ns=now_ns)
    if status.is_up and not status.is_healthy and task.unhealthy_at_ns is None:
        return replace(task, unhealthy_at_ns=now_ns)
    if task.is_terminal:
        return replace(task, finished_at_ns=now_ns)
    return task


def _is_confirmed_after_loss(task: Task, report: TaskReport) -> bool:
    """Return whether a repeated status confirms a task's state after its node was lost."""
    is_same = report.status.counter == task.status.counter > 0
    # A task that is being stopped is not marked as lost, but its claim to lead is withdrawn.
    was_lost = task.lost_at_ns is not None or (
        report.status.is_leader and not task.status.is_leader
    )
    is_forward = task.lost_at_ns is not None or report.status.state is task.status.state
    return was_lost and not task.is_terminal and is_same and is_forward


def is_newer(task: Task, report: TaskReport) -> bool:
    """Return whether a report is newer than the stored status."""
    return (
        not task.is_terminal
        and report.status.counter > task.status.counter
        and order(report.status.state) >= order(task.status.state)
    )


def record_busy_stop(tx: Transaction, task: Task) -> None:
    """Add a task to its service's record, if the managers stopped it and it was still busy.

    A final status is accepted only once, so no task is counted twice.
    """
    count = min(task.status.busy_connections, BUSY_CONNECTIONS_LIMIT)
    if count <= 0 or task.status.state is not TaskState.SHUTDOWN or task.is_wanted:
        return
    service = tx.get(Service, task.service_id)
    if service is None or service.is_removing:
        return
    before = service.busy_stops or BusyStops()
    record = BusyStops(
        tasks=before.tasks + 1,
        connections=before.connections + count,
        latest_tasks=(*before.latest_tasks, task.name)[-BUSY_NAMES_LIMIT:],
    )
    tx.update(replace(service, busy_stops=record))


class _Pace(NamedTuple):
    """The interval between two kills, and the maximum delay of a kill."""

    interval_ns: int
    max_delay_ns: int


# Unhealthy replicas serve no clients, so they should be replaced soon.
REPLICA_PACE = _Pace(5 * SECOND_NS, 30 * SECOND_NS)
# An unhealthy member may still vote and replicate. The interval covers the default grace period and
# restart delay.
MEMBER_PACE = _Pace(20 * SECOND_NS, 120 * SECOND_NS)


def choose_kill_delay_ns(view: View, task: Task, now_ns: int) -> int:
    """Return the delay before a task that has just become unhealthy is killed.

    Replicas often fail their health checks together, because of overload or a shared dependency.
    Killing all of them at once would lose a cluster's quorum, and make them start at the same time.
    The leader therefore gives each unhealthy task a delay. Kills are never canceled, and a worker
    that does not receive the delay falls back to `skep.worker.core.health.kill_delay_s`.
    """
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
