"""Selects the tasks in which a service's queue length is read.

A service without replicas gets a *queue watcher* instead: a one-off run that only sleeps, and
provides the service's image, user, secrets and networks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.principal import Principal
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Revision, Service, Task, Volume, revision_id
from skep.domain.spec.service import Resources
from skep.domain.storage import storage_of
from skep.domain.tasktext import Text
from skep.errors import Retryable
from skep.manager.controllers.autoscaler.core.samples import NO_READY_TASK
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.services.principals import revision_principal
from skep.manager.orchestration.services.revisions import latest_revision
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.stacks.core.oneoffs import create_run

_SLEEP = ("/bin/sh", "-c", "trap 'exit 0' TERM; while :; do sleep 3600 & wait $! || exit; done")


class QueueSource(NamedTuple):
    """A task in which the queue length can be read."""

    task: Task
    principal: Principal
    """The author of the command or URL."""


def list_sources(view: View, service: Service, watcher: Service | None) -> list[QueueSource]:
    """Return the ready tasks that may run a service's queue command, oldest first.

    The task's own revision must have that command. Otherwise, a deployer could run a command in an
    outdated task that still has admin-granted privileges.

    Raises:
        Retryable: There is no such task.
    """
    if watcher is not None and _is_obsolete(view, watcher):
        watcher = None
    if watcher is not None and (failure := _find_failure(view, watcher)):
        raise Retryable("its queue watcher, which requires /bin/sh, failed: " + failure[:200])
    tasks = list(filter(is_running, view.tasks_of_service((watcher or service).id)))
    revisions = {
        number: latest_revision(view, service.id, service.task_revision if watcher else number)
        for number in {task.revision for task in tasks}
    }
    sources = [
        QueueSource(task, revision_principal(view, revision))
        for task in sorted(tasks, key=lambda task: (task.created_at_ns, task.id))
        if (revision := revisions[task.revision]) is not None
        and revision.spec.queue_source == service.spec.queue_source
    ]
    if not sources:
        raise Retryable("the ready tasks have other queue settings" if tasks else NO_READY_TASK)
    return sources


def is_suspended(view: View, service: Service) -> bool:
    """Return whether a user or an operation keeps the service's tasks from running."""
    if service.is_stopped or service.is_removing or service.holds or service.heirs:
        return True
    # A backup, move or restore would wait for a watcher that mounts its volume.
    storage = () if service.spec.replicas else storage_of(service.spec)
    return any(
        item.may_reach(volume.name)
        for volume in (view.all(Volume) if storage else ())
        if volume.lock is not None and volume.lock.is_held
        for item in storage
    )


def needs_watcher(view: View, service: Service) -> bool:
    """Return whether a service is asleep, and should wake when its queue is not empty."""
    is_asleep = service.spec.queue_source is not None and not service.spec.replicas
    return is_asleep and not is_suspended(view, service)


def remove_if_obsolete(tx: Transaction, watcher_id: str) -> None:
    """Remove a watcher that is outdated, unneeded, or on a drained or lost node."""
    watcher = tx.get(Service, watcher_id)
    if watcher is not None and not watcher.is_removing and _is_obsolete(tx, watcher):
        mark_removed(tx, watcher)


def _is_obsolete(view: View, watcher: Service) -> bool:
    assert watcher.one_off is not None, watcher.id
    service = view.get(Service, watcher.one_off.origin.service_id)
    if service is None or service.revision != watcher.one_off.watched_revision:
        return True
    for task in view.tasks_of_service(watcher.id):
        node = view.get(Node, task.node_id or "")
        is_drained = node is not None and node.availability is Availability.DRAIN
        if is_drained or task.lost_at_ns is not None:
            return True
    return is_suspended(view, watcher) or not needs_watcher(view, service)


def _find_failure(view: View, watcher: Service) -> Text:
    """Return why a watcher has stopped, or "" if it has not."""
    assert watcher.one_off is not None, watcher.id
    for task in view.tasks_of_service(watcher.id):
        if task.is_terminal or not task.is_wanted:
            return watcher.one_off.failure or task.status.error or "it exited"
    return ""


def start_watcher(tx: Transaction, service_id: str, new_id: Callable[[], str]) -> None:
    """Create a service's watcher if it needs one. Raises CallError if runs are not available.

    It has no owner, because the sleeping service is charged for its task.
    """
    service = tx.get(Service, service_id)
    if service is None or not needs_watcher(tx, service):
        return
    act_for(tx, find(tx, Revision, revision_id(service.id, service.revision)).author)
    request = StartOneOffRequest(request_id="", ref=service.id, spec=OneOffSpec(entrypoint=_SLEEP))
    watcher = create_run(tx, request, new_id)
    task = watcher.service.spec.task
    run = replace(task.run, stop_signal="", stop_grace_ns=SECOND_NS)
    spec = replace(watcher.service.spec, task=replace(task, run=run, reservations=Resources()))
    one_off = replace(watcher.one_off, watched_revision=service.revision)
    tx.update(replace(watcher.service, spec=spec, one_off=one_off))
    tx.update(replace(find(tx, Revision, revision_id(watcher.service.id, 1)), spec=spec))
