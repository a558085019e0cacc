"""Invariants of groups that hold after every commit."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.groups import owners_of
from skep.domain.rows.objects import Task
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of


def list_split_tasks(view: View, tasks: Iterable[Task]) -> Iterator[str]:
    """Describe the desired tasks that are not bound to, or not placed with, their owners."""
    for task in tasks:
        if not task.is_wanted or task.is_terminal:
            continue
        spec = spec_of(view, task.service_id, task.revision)
        if spec is not None and len(task.owner_task_ids) < len(owners_of(spec)):
            yield f"{task.full_name} is not bound to all of its owners"
        for owner in filter(None, (view.get(Task, id_) for id_ in task.owner_task_ids)):
            if owner.slot != task.slot or task.node_id not in (None, owner.node_id):
                yield (
                    f"the group is split: {task.full_name} on {task.node_id} is bound to "
                    f"{owner.full_name} on {owner.node_id}"
                )
