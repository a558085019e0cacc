"""Supervises the task of a one-off run.

The task is created with the run and is never replaced, so a command runs at most once. These rules
only decide when to give up on the task, and when to delete the finished run.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.service import RunSpec, TaskSpec
from skep.domain.tasktext import Text
from skep.explain.outages import describe_outage
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.services.runs import NODE_RETURN_LIMIT_NS

# A user is waiting, and must not be surprised by a command that starts hours later.
PLACEMENT_LIMIT_NS = 15 * SECOND_NS
# A client attaches as soon as the task is prepared, unless it has to wait for a new leader.
ATTACH_LIMIT_NS = 60 * SECOND_NS
# Long enough to read the result of an overnight run.
RETENTION_NS = 24 * 3600 * SECOND_NS


def reconcile_one_off(snapshot: Snapshot) -> Plan:
    """Compute the next changes for a run."""
    plan, service = Plan(), snapshot.service
    one_off = service.one_off
    assert one_off is not None, service.id
    task = next(iter(snapshot.tasks), None)
    if task is None:
        # The task was deleted by a user, or was not restored from a backup.
        plan.one_off = replace(service, is_removing=True)
    elif one_off.finished_at_ns is not None:
        if _has_passed(snapshot, one_off.finished_at_ns + RETENTION_NS, plan):
            plan.one_off = replace(service, is_removing=True)
    elif task.is_terminal or not (task.is_wanted or snapshot.is_alive(task)):
        plan.decide().stop(task, "the run has finished")
        failure = one_off.failure or ("" if task.is_terminal else _loss_failure(snapshot, task))
        finished = replace(one_off, failure=failure, finished_at_ns=snapshot.now_ns)
        plan.one_off = replace(_without_resources(service), one_off=finished)
    elif task.is_wanted and (failure := _find_failure(snapshot, task, plan)):
        plan.decide().stop(task, failure)
        plan.one_off = replace(service, one_off=replace(one_off, failure=failure))
    return plan


def _find_failure(snapshot: Snapshot, task: Task, plan: Plan) -> Text:
    """Return why the task must be stopped, or "" if it may continue."""
    if task.node_id is None:
        is_late = _has_passed(snapshot, task.created_at_ns + PLACEMENT_LIMIT_NS, plan)
        return (task.status.error or "it was not scheduled in time") if is_late else ""
    node = snapshot.nodes.get(task.node_id)
    if (loss := snapshot.loss_reason(task)) is not None:
        if node is None or task.desired_state is DesiredState.READY:
            return _loss_failure(snapshot, task)
        if task.lost_at_ns is None:
            plan.decide().mark_lost(task, snapshot.now_ns, loss)
        elif _has_passed(snapshot, task.lost_at_ns + NODE_RETURN_LIMIT_NS, plan):
            return _loss_failure(snapshot, task)
        return ""
    assert node is not None, task.id
    outage = snapshot.find_engine_outage(task)
    is_stuck = outage is not None and order(task.status.state) < order(TaskState.STARTING)
    if outage and is_stuck and _has_passed(snapshot, task.created_at_ns + PLACEMENT_LIMIT_NS, plan):
        return describe_outage(outage, node.name)
    # Like a job, a run may finish on a drained node until the drain deadline.
    if snapshot.is_draining(task) and _has_passed(snapshot, node.jobs_end_at_ns or 0, plan):
        return f"node {node.name} was drained"
    is_waiting = task.desired_state is DesiredState.READY and task.status.state is TaskState.READY
    if is_waiting and _has_passed(snapshot, task.updated_at_ns + ATTACH_LIMIT_NS, plan):
        return "its client did not attach"
    return ""


def _loss_failure(snapshot: Snapshot, task: Task) -> str:
    if snapshot.loss_reason(task) is None:
        return ""
    if task.desired_state is DesiredState.READY:
        return "its node was lost before it started"
    return "its node was lost, so its outcome is unknown"


def _has_passed(snapshot: Snapshot, deadline_ns: int, plan: Plan) -> bool:
    """Return whether a deadline has passed. If it has not, request a pass at that time."""
    if snapshot.now_ns < deadline_ns:
        plan.recheck(deadline_ns)
    return snapshot.now_ns >= deadline_ns


def _without_resources(service: Service) -> Service:
    """Return a finished run that no longer prevents the removal of anything that it used."""
    task = service.spec.task
    run = RunSpec(image=task.run.image, command=task.run.command, args=task.run.args)
    return replace(service, spec=replace(service.spec, task=TaskSpec(run=run, engine=task.engine)))
