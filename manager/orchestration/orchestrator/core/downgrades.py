"""Determines which version of a service has had write access to its data.

A new version may migrate its files as soon as it starts, and the previous version may then be
unable to read them. Every automatic rollback, of a service or of a stack, therefore gets its target
from `protected_revision`.

Status reports may be delayed, and a lost node never reports. A task therefore counts as started as
soon as it is assigned to a node with desired state RUNNING, unless its worker has reported that it
never started.
"""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import replace
from skep.domain.releases import is_file_edit, is_same_version
from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import FailureAction, ServiceSpec
from skep.domain.storage import has_writable_storage
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import latest_revision, list_revisions
from skep.manager.orchestration.stops import stop_task
from skep.manager.orchestration.volumes.member_data import separates_from_data


def may_have_started(task: Task) -> bool:
    """Return whether a task has run, is running, or could start without further manager action."""
    if task.node_id is None or task.desired_state is DesiredState.READY or task.is_canceled:
        return False
    status = task.status
    if status.state in (TaskState.SHUTDOWN, TaskState.FAILED):
        return status.reason is not TaskReason.NEVER_STARTED
    return status.state is not TaskState.REJECTED


def allows_downgrade(spec: ServiceSpec) -> bool:
    """Return whether a spec explicitly sets `failure_action: rollback`.

    A canary or blue-green strategy implies it, because both versions use the data at the same time.
    """
    return spec.update.failure_action is FailureAction.ROLLBACK or spec.canary.is_enabled


def protected_revision(view: View, service: Service, target: Revision | None) -> Revision | None:
    """Return the oldest revision that an automatic rollback can safely restore.

    Args:
        view: The cluster state.
        service: The service to roll back.
        target: The revision to restore. None if the rollback would remove the service.

    Returns:
        The latest revision of the version that last started with writable storage, or None if
            restoring `target` downgrades no data or is allowed to. This may be an intermediate
            version, if the current version has not started yet.
    """
    # The policy accepts an older version, but not other volumes or hostnames for members.
    is_allowed = allows_downgrade(service.spec)
    if is_allowed and not (target and separates_from_data(view, service, target.spec)):
        return None
    started = last_started(view, service)
    if started is None or target is None:
        return started
    is_safe = started.number <= target.number or is_same_version(started.spec, target.spec)
    is_safe = is_safe or is_file_edit(target.spec, started.spec, view.tasks_of_service(service.id))
    return None if is_safe else started


def protected_task_revision(view: View, service: Service) -> int | None:
    """Return the task revision for new slots if the pre-update revision would downgrade data.

    Return None if the pre-update revision is safe to use.
    """
    if service.update is None:
        return None
    base = view.get(Revision, revision_id(service.id, service.update.base_revision))
    protected = protected_revision(view, service, base)
    return None if protected is None else protected.task_revision


def last_started(view: View, service: Service) -> Revision | None:
    """Return the latest revision of the last service version that started with writable storage.

    Return None if there is no such version.
    """
    number = _find_started(view, service, tuple(view.tasks_of_service(service.id)))
    started = view.get(Revision, revision_id(service.id, number))
    return None if started is None else latest_revision(view, service.id, started.task_revision)


def record_starts(tx: Transaction, service: Service, deleted: Sequence[Task]) -> Service:
    """Save the latest started revision in the service's row before its tasks are deleted."""
    if not deleted or service.is_removing:
        return service
    if (number := _find_started(tx, service, deleted)) > service.started_revision:
        service = replace(service, started_revision=number)
        tx.update(service)
    return service


def cancel_unstarted(tx: Transaction, service: Service) -> None:
    """Stop the unstarted tasks of the current version, if the service has storage.

    Call this in the transaction that abandons the version. Otherwise the scheduler could place a
    pending task before the orchestrator's next pass stops it.
    """
    tasks = tuple(tx.tasks_of_service(service.id))
    if not has_writable_storage(service.spec, tasks):
        return
    for task in tasks:
        if task.revision == service.task_revision and not may_have_started(task):
            stop_task(tx, task, "rolled back before it started")


def _find_started(view: View, service: Service, tasks: Sequence[Task]) -> int:
    """Return the latest revision with writable storage that has run, or that `tasks` may have."""
    # Keep this cheap: the reaper also calls it for stateless services with thousands of tasks.
    with_volumes = [task for task in view.tasks_of_service(service.id) if task.volumes]
    for row in list_revisions(view, service.id):
        own = (t for t in tasks if t.revision == row.task_revision and may_have_started(t))
        # Task revisions are reused, so a task that exited before this revision doesn't count.
        if has_writable_storage(row.spec, with_volumes) and any(
            not task.is_terminal or (task.finished_at_ns or task.updated_at_ns) >= row.created_at_ns
            for task in own
        ):
            return max(row.number, service.started_revision)
    return service.started_revision
