"""Makes tasks wait for their dependencies after a boot.

Agents never start a task twice, so after a boot every task is a successor that the orchestrator has
created. If a node returns late, its tasks have been replaced elsewhere by then, and managers cannot
tell its boot from its loss. One rule therefore covers both: the successor of an *interrupted* task
starts once the service's dependencies are met, or after its healthy deadline. A task that has
failed by itself is restarted without waiting, as in Compose.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.objects import Task
from skep.domain.rows.problems import ProblemCode
from skep.domain.rows.states import DesiredState
from skep.manager.orchestration.orchestrator.core.plan import Decision, Plan
from skep.manager.orchestration.orchestrator.core.restart import OTHER_SERVICE_RECHECK_NS
from skep.manager.orchestration.orchestrator.core.slots import sort_by_age
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot


def await_dependencies(snapshot: Snapshot, plan: Plan) -> Plan:
    """Hold back the tasks of a plan that must wait for a dependency, and return the plan."""
    decisions = []
    for decision in plan.decisions:
        decision.created = [_hold_successor(snapshot, new, plan) for new in decision.created]
        started = (task for task in decision.updated.values() if _is_being_started(task))
        task = next(started, None)
        decisions.append(decision if task is None else _check_start(snapshot, task, decision, plan))
    plan.decisions = [item for item in decisions if item.created or item.updated]
    return plan


def _hold_successor(snapshot: Snapshot, new: Task, plan: Plan) -> Task:
    earlier = sort_by_age(
        old
        for old in snapshot.tasks_in_slot(new.slot)
        if (old.revision, old.run) == (new.revision, new.run)
        if old.desired_state is not DesiredState.REMOVE
    )
    if not earlier or not is_interrupted(snapshot, earlier[-1]):
        return new
    if new.desired_state is DesiredState.RUNNING and not snapshot.unmet_dependency():
        return new
    plan.is_settled = False
    return replace(new, desired_state=DesiredState.READY, awaited_dependency="")


def is_interrupted(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task went down with its node or its engine, or still waits after that."""
    cause = task.status.cause
    return (
        task.status.is_exit_unobserved
        or (cause is not None and cause.code is ProblemCode.INTERRUPTED)
        or snapshot.loss_reason(task) is not None
        or task.awaited_dependency is not None
    )


def _is_being_started(task: Task) -> bool:
    return task.awaited_dependency is not None and task.desired_state is DesiredState.RUNNING


def _check_start(snapshot: Snapshot, task: Task, start: Decision, plan: Plan) -> Decision:
    """Return the decision that starts a task, or one that records what it has to wait for."""
    name, timeout_ns = snapshot.unmet_dependency(), snapshot.spec.update.healthy_deadline_ns
    if not name or snapshot.now_ns >= snapshot.timeline.add(task.created_at_ns, timeout_ns):
        start.updated[task.id] = replace(task, awaited_dependency=None)
        if name:
            start.notes.append(f"task={task.id} slot={task.name} why=timed out waiting for {name}")
        return start
    plan.is_settled = False
    plan.recheck(snapshot.now_ns + OTHER_SERVICE_RECHECK_NS)
    if name == task.awaited_dependency:
        return Decision()
    waiting = replace(task, desired_state=DesiredState.READY, awaited_dependency=name)
    note = f"task={task.id} slot={task.name} to=waiting why=depends on {name}"
    return Decision(updated={task.id: waiting}, notes=[note])
