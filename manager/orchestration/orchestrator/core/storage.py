"""Records storage that scheduled tasks use but that is not in the store yet.

The scheduler records a task's declared storage at scheduling time. This module records storage
that is discovered later: anonymous volumes that a worker reports, bind mounts of tasks from before
an upgrade, and bind mounts that turn out to be on a network file system. The orchestrator calls it
before each pass, so that no task is replaced while its data is unaccounted for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from skep.domain.base import replace
from skep.domain.filesystems import Filesystem, filesystem_of
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume, VolumeLocation
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.canary import FULL_SHARE
from skep.domain.storage import (
    StorageKind,
    is_named_after_node,
    is_single_replica,
    may_retain_anonymous_volumes,
    storage_of,
)
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.storage import write_locations
from skep.manager.orchestration.services.revisions import spec_of
from skep.manager.orchestration.volumes.anonymous import has_unrecorded_volumes, record_volumes


def may_have_unrecorded_storage(service: Service, tasks: Iterable[Task]) -> bool:
    """Return whether `record_storage` may have anything to write. Cheap for stateless services."""
    if service.is_removing or service.one_off is not None:
        return False
    return _has_bind_mounts(service) or any(_is_unrecorded(service, task) for task in tasks)


def record_storage(tx: Transaction, service_id: str, new_id: Callable[[], str]) -> None:
    """Record the anonymous volumes and bind mounts of a service's tasks."""
    service = tx.get(Service, service_id)
    if service is None or service.is_removing:
        return
    # The oldest task in a slot holds the data.
    tasks = sorted(tx.tasks_of_service(service.id), key=lambda task: (task.created_at_ns, task.id))
    desired = [task for task in tasks if task.is_wanted and task.node_id is not None]
    tasks = [task for task in tasks if _may_own_data(service, task)]
    # After a scale-down, wait until the remaining slot has been determined.
    has_one_slot = len({task.slot for task in desired}) == 1
    unrecorded = [
        task
        for task in desired
        if _is_unrecorded(service, task) and (task.retains_volumes or has_one_slot)
        if _may_own_data(service, task)
    ]
    for task in unrecorded:
        if _adopt_from_predecessor(tx, task, tasks, new_id):
            record_volumes(tx, task, new_id)
    if _has_bind_mounts(service):
        _record_bind_mounts(tx, desired, new_id)


def _may_own_data(service: Service, task: Task) -> bool:
    """Return False for the revision of a canary release that yields to single-writer storage."""
    status, canary = service.update, service.canary
    if status is not None and task.revision in status.retired_revisions:
        return False
    if canary is None or service.spec.update.order is not None:
        return True
    is_new = task.revision == canary.revision
    return not is_new if canary.phase.is_undecided else is_new or canary.share < FULL_SHARE


def _adopt_from_predecessor(
    tx: Transaction, new: Task, tasks: Iterable[Task], new_id: Callable[[], str]
) -> bool:
    """Retain the volumes of the slot's previous task instead of the new task's empty volumes.

    Return False while those volumes are unknown, so that the new task keeps waiting. A task from
    before an upgrade can be replaced before its agent has reported its volumes. In that case it is
    stopped first, because its final status lists them.
    """
    started = (task for task in tasks if task.slot == new.slot and _has_started(task))
    last = max(started, key=lambda task: task.created_at_ns, default=new)
    old = tx.get(Task, last.id)
    if old is None or old.id == new.id or old.retains_volumes or not new.retains_volumes:
        return True
    spec = spec_of(tx, old.service_id, old.revision)
    if spec is None or not may_retain_anonymous_volumes(spec):
        return True
    if old.desired_state is DesiredState.REMOVE or tx.get(Node, old.node_id or "") is None:
        return True
    if old.status.volumes:
        record_volumes(tx, old, new_id)
    elif not old.is_terminal:
        if old.is_wanted and new.desired_state is DesiredState.RUNNING:
            tx.update(replace(old, desired_state=DesiredState.SHUTDOWN))
        return False
    return True


def _has_started(task: Task) -> bool:
    return task.healthy_at_ns is not None or task.status.state is TaskState.STARTING


def _is_unrecorded(service: Service, task: Task) -> bool:
    return has_unrecorded_volumes(task) and (
        task.retains_volumes or is_single_replica(service.spec)
    )


def _has_bind_mounts(service: Service) -> bool:
    """Return whether a service has bind mounts, or volumes named after their node.

    Release 0.2.0 recorded neither.
    """
    spec = service.spec
    return spec.mode.is_counted and any(
        storage.kind is StorageKind.BIND or is_named_after_node(spec, storage)
        for storage in storage_of(spec)
    )


def _record_bind_mounts(tx: Transaction, tasks: Iterable[Task], new_id: Callable[[], str]) -> None:
    reader = RequirementsReader(tx)
    locations: dict[str, dict[tuple[str, int], VolumeLocation]] = {}
    changed: set[str] = set()
    for task in tasks:
        requirements, node = reader.read(task), tx.get(Node, task.node_id or "")
        if requirements is None or node is None or task.lost_at_ns is not None:
            continue
        for use in requirements.volumes:
            if use.kind is not StorageKind.BIND and use.name_on is None:
                continue
            path = use.name
            if path not in locations:
                row = tx.named(Volume, path)
                places = () if row is None else row.locations
                locations[path] = {(place.service_name, place.slot): place for place in places}
            location = VolumeLocation(
                service_name=task.service_name,
                slot=task.slot,
                node_id=node.id,
                engine=requirements.spec.engine,
                is_network=filesystem_of(node, path) is Filesystem.NETWORK,
                is_read_only=use.is_read_only,
            )
            recorded = locations[path].get((task.service_name, task.slot))
            if recorded is None or (
                location.is_network and recorded == replace(location, is_network=False)
            ):
                locations[path][task.service_name, task.slot] = location
                changed.add(path)
    write_locations(tx, {path: tuple(locations[path].values()) for path in sorted(changed)}, new_id)
