"""Keeps tasks running while their copy of a volume has diverged.

Every plan passes through `keep_diverged_tasks`, so it does not matter why a task would be stopped.
A dropped decision is made again in a later pass, once an administrator has decided.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Task
from skep.manager.orchestration.orchestrator.core.plan import Decision, Plan
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot

# A change to a volume does not trigger a pass.
RECHECK_NS = SECOND_NS


def keep_diverged_tasks(snapshot: Snapshot, plan: Plan) -> Plan:
    """Drop the decisions that would stop a task that must keep running, and return the plan."""
    if not any(decision.updated for decision in plan.decisions):
        return plan
    tasks = {task.id: task for task in snapshot.tasks}

    def must_keep(task: Task) -> bool:
        dependents = () if task.is_terminal else snapshot.list_dependents(task)
        return snapshot.must_keep(task) or any(member.must_keep(t) for member, t in dependents)

    def is_allowed(decision: Decision) -> bool:
        stopped = (new for new in decision.updated.values() if not new.is_wanted)
        return not any(new.id in tasks and must_keep(tasks[new.id]) for new in stopped)

    allowed = list(filter(is_allowed, plan.decisions))
    if len(allowed) < len(plan.decisions):
        plan.decisions, plan.is_settled = allowed, False
        plan.recheck(snapshot.now_ns + RECHECK_NS)
    return plan
