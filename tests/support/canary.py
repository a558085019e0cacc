"""Lets the invariants about a slot apply to each revision of a canary or blue-green release."""

from __future__ import annotations

from skep.domain.rows.objects import Service, Task
from skep.manager.database.store.core.tables import View


def track_of(view: View, task: Task) -> int:
    """Return the revision of a task that may run next to another revision, and otherwise 0."""
    service = view.get(Service, task.service_id)
    status = None if service is None else service.update
    if service is None or status is None:
        return 0
    if service.spec.canary.is_enabled:
        return task.revision
    is_canary = status.canary is not None and task.revision == status.canary.revision
    return task.revision if is_canary or task.revision in status.retired_revisions else 0


def is_withheld(view: View, task: Task) -> bool:
    """Return whether a release forbids all traffic to a task, however healthy it is."""
    service = view.get(Service, task.service_id)
    if service is None or service.update is None:
        return False
    has_no_share = service.canary is not None and not service.canary.share
    is_retired = task.revision in service.update.retired_revisions
    return is_retired or (has_no_share and service.is_canary_task(task))
