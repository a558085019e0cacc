"""Wakes a service, or takes the next step toward putting it to sleep.

A report that a task is idle is outdated when it arrives, so falling asleep takes three commits:

1. DIVERTING: the tasks leave the endpoints, which makes the nodes hold new connections.
2. CONFIRMING: all nodes have applied that. No connection can reach a task anymore, and the tasks'
   nodes measure them again.
3. That measurement has found no connection either, and the count becomes 0.

Anything unexpected cancels the attempt. The tasks are still running, and get the held connections.
"""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.endpoints import is_serving
from skep.domain.messages.sleep import ServiceActivity
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.sleep import SleepStatus, SleepStep, WakeFailure
from skep.domain.rows.stacks import Stack
from skep.domain.sleep import wakes_on_connection
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.storage import storage_of
from skep.manager.controllers.sleep.core.reports import Reports
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.demand import find_demand
from skep.manager.orchestration.volumes.copies import why_must_keep
from skep.manager.workloads.resources.core.scaling import apply_decision

# Time for a connection that a node forwarded just before the switch to arrive at its task.
SETTLE_S = 0.5
# Nodes normally need milliseconds for a step.
STEP_LIMIT_S = 10.0
# Limits the commits of attempts that keep being canceled, and of connections that keep failing.
RETRY_S = 30.0
# A new leader, task or netproxy needs a moment for its first report.
REPORT_GRACE_S = 10.0

_Activity = Sequence[tuple[str, ServiceActivity]]


def advance(
    tx: Transaction, service: Service, reports: Reports, age_s: float, *, is_in_use: bool = False
) -> None:
    """Write the next change of a service, if one is due.

    `age_s` is how long this leader has seen the service with its current `state_key`. `is_in_use`
    is whether it has had an exec session or a forwarded connection within its idle timeout.
    """
    policy = service.spec.autoscale
    if policy is None or not service.spec.can_sleep or service.is_stopped or service.is_removing:
        if service.sleep is not None:
            _write(tx, service, SleepStatus(attempt=service.sleep.attempt))
        return
    activity = reports.activity.get(service.id, ())
    status = _with_failure(service, policy, activity, tx.now_ns)
    if service.is_sleeping:
        service = _write(tx, service, replace(status, step=SleepStep.NONE, blocker=""))
        if not service.holds and (reason := _find_wake_reason(tx, service, reports)):
            apply_decision(tx, service, 1, reason)
        return
    if not wakes_on_connection(service.spec):
        _write(tx, service, SleepStatus(attempt=status.attempt))
        return
    tasks = [task for task in tx.tasks_of_service(service.id, include_extra=True) if task.is_wanted]
    blocker = _find_incapable_node(service, reports) or _find_missing_data(tasks, reports, activity)
    blocker = blocker or next(filter(None, (why_must_keep(tx, task) for task in tasks)), "")
    blocker = blocker or _find_outage(tx, service, tasks)
    status = replace(
        status,
        wake_blocker="",
        blocker=blocker if age_s >= REPORT_GRACE_S or status.blocker else "",
    )
    is_overdue = status.step is not SleepStep.NONE and age_s > STEP_LIMIT_S
    idle_s = policy.idle_timeout_ns / SECOND_NS
    if blocker or is_overdue or is_in_use or not is_idle(tasks, activity) or _is_busy(tx, service):
        status = replace(status, step=SleepStep.NONE)
    elif status.step is SleepStep.NONE and age_s >= min(idle_s, RETRY_S):
        status = replace(status, step=SleepStep.DIVERTING, attempt=status.attempt + 1)
    elif status.step is SleepStep.DIVERTING and is_applied(service, reports) and age_s >= SETTLE_S:
        status = replace(status, step=SleepStep.CONFIRMING)
    elif status.step is SleepStep.CONFIRMING and is_confirmed(status, activity):
        status = replace(status, step=SleepStep.NONE)
        service = apply_decision(tx, service, 0, f"no connections for {idle_s:g} s")
    _write(tx, service, status)


def record_wake_blocker(tx: Transaction, evaluated: Service, reason: str) -> None:
    """Store why a sleeping service could not be scheduled, unless it has changed since."""
    if tx.get(Service, evaluated.id) is evaluated:
        _write(tx, evaluated, replace(evaluated.sleep or SleepStatus(), wake_blocker=reason))


def state_key(service: Service, reports: Reports) -> object:
    """Return a value that changes whenever the age for `advance` must start again."""
    status = service.sleep or SleepStatus()
    is_switched = status.step is SleepStep.DIVERTING and is_applied(service, reports)
    update = service.update and service.update.state
    return status.attempt, status.step, is_switched, service.is_sleeping, update


def is_applied(service: Service, reports: Reports) -> bool:
    """Return whether all nodes have applied the service's current row."""
    return reports.version >= service.version


def is_confirmed(status: SleepStatus, activity: _Activity) -> bool:
    """Return whether all tasks were measured after all nodes had switched to holding."""
    return all(entry.confirmation == status.attempt for _, entry in activity if entry.tasks)


def is_idle(tasks: Sequence[Task], activity: _Activity) -> bool:
    """Return whether all tasks are ready and idle. A failing service stays awake, and visible."""
    if any(entry.needs_task or entry.is_active for _, entry in activity):
        return False
    measured = [task for _, entry in activity for task in entry.tasks]
    is_ready = all(is_serving(task) and not task.steady_after_ns for task in tasks)
    return bool(tasks) and is_ready and all(task.is_idle for task in measured)


def _is_busy(view: View, service: Service) -> bool:
    """Return whether an operation or a queue keeps a service awake."""
    if service.holds or service.queued_at_ns is not None or find_demand(view, service):
        return True
    if service.update is not None and service.update.state.is_paused:
        return True
    stack = view.get(Stack, service.stack_id or "")
    changes = (
        stack.update.services if stack and stack.update and stack.update.state.is_active else ()
    )
    if any(change.name == service.name for change in changes):
        return True
    has_queue = service.spec.autoscale is not None and service.spec.autoscale.queue is not None
    return has_queue and not (service.autoscale and service.autoscale.is_queue_idle)


def _find_wake_reason(view: View, service: Service, reports: Reports) -> str:
    if demand := find_demand(view, service):
        return f"woken by {demand}"
    if not wakes_on_connection(service.spec):
        return ""
    for node, entry in reports.activity.get(service.id, ()):
        if entry.needs_task:
            return f"woken by a connection on node {node}"
    problem = _find_incapable_node(service, reports)
    return f"woken because {problem}" if problem else ""


def _find_incapable_node(service: Service, reports: Reports) -> str:
    failed = [node for node, entry in reports.activity.get(service.id, ()) if entry.cannot_hold]
    return f"node {min(failed)} has failed to prepare for holding connections" if failed else ""


def _find_outage(view: View, service: Service, tasks: Sequence[Task]) -> str:
    """Return why a task could not start again where its data is, or ""."""
    if not storage_of(service.spec) and not any(task.volumes for task in tasks):
        return ""
    nodes = filter(None, (view.get(Node, task.node_id or "") for task in tasks))
    names = [node.name for node in nodes if not node.is_working(service.spec.task.engine)]
    return f"the engine of node {min(names)}, which has its data, is unavailable" if names else ""


def _find_missing_data(tasks: Sequence[Task], reports: Reports, activity: _Activity) -> str:
    if reports.silent_node:
        return f"the netproxy of node {reports.silent_node} does not report its connections"
    measured = {task.task_id for _, entry in activity for task in entry.tasks}
    unknown = [task.name for task in tasks if is_serving(task) and task.id not in measured]
    return f"the connections of {min(unknown)} have not been measured" if unknown else ""


def _with_failure(
    service: Service, policy: AutoscaleSpec, activity: _Activity, now_ns: int
) -> SleepStatus:
    status = service.sleep or SleepStatus()
    if status.failure is not None and now_ns < status.failure.at_ns + RETRY_S * SECOND_NS:
        return status
    for node, entry in activity:
        limit = f"within the wake timeout of {policy.wake_timeout_ns / SECOND_NS:g} s"
        if entry.has_timed_out and entry.refused_port:
            cause = f"no task accepted them on port {entry.refused_port} {limit}"
        elif entry.has_timed_out:
            cause = f"no task was ready {limit}"
        elif entry.has_overflowed:
            cause = "too many were waiting"
        else:
            continue
        message = f"node {node} reset held connections because {cause}"
        failure = WakeFailure(at_ns=now_ns, task_revision=service.task_revision, message=message)
        return replace(status, failure=failure)
    return status


def _write(tx: Transaction, service: Service, status: SleepStatus) -> Service:
    if status != (service.sleep or SleepStatus()):
        service = replace(service, sleep=status)
        tx.update(service)
    return service
