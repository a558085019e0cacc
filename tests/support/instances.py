"""Invariants of groups that hold after every commit."""

from __future__ import annotations

from skep.domain.groups import owners_of
from skep.domain.rows.objects import Task
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of


def list_split_tasks(view: View) -> list[str]:
    """Describe the desired tasks that are not bound to, or not placed with, their owners."""
    problems = []
    for task in view.all(Task):
        if not task.is_wanted or task.is_terminal:
            continue
        spec = spec_of(view, task.service_id, task.revision)
        owners = [owner for id_ in task.owner_task_ids if (owner := view.get(Task, id_))]
        if spec is not None and len(task.owner_task_ids) < len(owners_of(spec)):
            problems.append(f"{task.full_name} is not bound to all of its owners")
        problems += (
            f"{task.full_name} on {task.node_id} is bound to {owner.full_name} on {owner.node_id}"
            for owner in owners
            if owner.slot != task.slot or task.node_id not in (None, owner.node_id)
        )
    return problems
