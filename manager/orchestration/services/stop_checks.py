"""Chooses the revision that defines a task's safe-to-stop check."""

from __future__ import annotations

from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.rows.updates import UpdateState
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import latest_revision


def find_check_revision(view: View, service: Service, task: Task) -> Revision | None:
    """Return the revision with the check that gates a task's stop, or None if there is no check.

    The latest check applies, so that a deploy can add, fix or remove it. A task of another revision
    keeps that revision's check in two cases. During a rollback, the restored check may be outdated.
    And a deployer must not get to run commands in tasks that another user has defined.
    """
    latest = view.get(Revision, revision_id(service.id, service.revision))
    if latest is not None and task.revision != service.task_revision:
        own = latest_revision(view, service.id, task.revision)
        is_trusted = latest.principal.is_admin or (own and own.principal == latest.principal)
        is_rollback = service.update and service.update.state is UpdateState.ROLLBACK_STARTED
        if is_rollback or (latest.spec.task.run.safe_to_stop and not is_trusted):
            latest = own
    return latest if latest is not None and latest.spec.task.run.safe_to_stop else None
