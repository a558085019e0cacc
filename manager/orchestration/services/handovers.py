"""Finds the tasks that a service's tasks replace in a handover."""

from __future__ import annotations

from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.manager.database.store.core.tables import View


def list_replaced(view: View, service: Service | None) -> list[Service]:
    """Return the pruned services that must exit before a task of this service starts."""
    stack = None if service is None else view.get(Stack, service.stack_id or "")
    if service is None or stack is None or stack.update is None:
        return []
    return [
        old
        for name in stack.update.removed
        if (old := view.named(Service, name)) and old.handover and old.stack_id == stack.id
        if any(new.name == service.name and new.is_stop_first for new in old.handover.successors)
    ]
