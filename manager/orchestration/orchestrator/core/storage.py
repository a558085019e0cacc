"""Records storage that scheduled tasks use but that is not in the store yet.

The scheduler records a task's declared storage at scheduling time. This module records storage
that is discovered later: anonymous volumes that a worker reports, and bind mounts that turn out to
be on a network file system. The orchestrator calls it before each pass, so that no task is replaced
while its data is unaccounted for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from skep.domain.base import replace
from skep.domain.filesystems import Filesystem, filesystem_of
from skep.domain.groups import owner_of
from skep.domain.rows.ledger import Binding
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.canary import FULL_SHARE
from skep.domain.storage import (
    StorageKind,
    is_single_replica,
    may_retain_anonymous_volumes,
    storage_of,
)
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.scheduler.core.members import name_root
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.volumes import belongs_to_slot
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
    # After a scale-down, wait until the remaining slot has been determined. Other data may give
    # precedence to a slot that is not running.
    has_one_slot = len({t.slot for t in tasks if t.desired_state is not DesiredState.REMOVE}) == 1
    tasks = [task for task in tasks if _may_own_data(tx, service, task)]
    unrecorded = [
        task
        for task in desired
        if _is_unrecorded(service, task) and (task.retains_volumes or has_one_slot)
        if _may_own_data(tx, service, task)
    ]
    for task in unrecorded:
        _adopt_from_predecessor(tx, task, tasks, new_id)
        record_volumes(tx, task, new_id)
    if _has_bind_mounts(service):
        _mark_network_mounts(tx, desired)


def _may_own_data(tx: Transaction, service: Service, task: Task) -> bool:
    """Return False for a task that yields to the data of its new group, or of another revision."""
    is_joining = bool(owner_of(service.spec)) and not task.owner_task_ids
    if is_joining and _has_data_elsewhere(tx, task, tx.all(Volume)):
        return False
    status, canary = service.update, service.canary
    if status is not None and task.revision in status.retired_revisions:
        return False
    if canary is None or service.spec.update.order is not None:
        return True
    is_new = task.revision == canary.revision
    return not is_new if canary.phase.is_undecided else is_new or canary.share < FULL_SHARE


def _adopt_from_predecessor(
    tx: Transaction, new: Task, tasks: Iterable[Task], new_id: Callable[[], str]
) -> None:
    """Retain the volumes of the slot's previous task instead of the new task's empty volumes.

    This applies if a service is updated and scaled down to one replica at the same time.
    """
    started = (task for task in tasks if task.slot == new.slot and _has_started(task))
    last = max(started, key=lambda task: task.created_at_ns, default=new)
    old = tx.get(Task, last.id)
    if old is None or old.id == new.id or old.retains_volumes or not new.retains_volumes:
        return
    spec = spec_of(tx, old.service_id, old.revision)
    if spec is None or not may_retain_anonymous_volumes(spec) or not old.status.volumes:
        return
    is_usable = old.desired_state is not DesiredState.REMOVE and tx.get(Node, old.node_id or "")
    moved = (volume for volume in tx.all(Volume) if volume.is_moved)
    if is_usable and not _has_data_elsewhere(tx, old, moved):
        record_volumes(tx, old, new_id)


def _has_data_elsewhere(tx: Transaction, task: Task, volumes: Iterable[Volume]) -> bool:
    """Return whether a task's slot, in any member of its group, uses `volumes` on another node."""
    root = name_root(tx, task.service_name)
    locations = (at for volume in volumes for at in volume.ledger.usable if not at.is_network)
    return any(
        at.node_id != task.node_id
        and (name_root(tx, at.service_name), at.slot) == (root, task.slot)
        for at in locations
    )


def _has_started(task: Task) -> bool:
    return task.healthy_at_ns is not None or task.status.state is TaskState.STARTING


def _is_unrecorded(service: Service, task: Task) -> bool:
    return has_unrecorded_volumes(task) and (
        task.retains_volumes or is_single_replica(service.spec)
    )


def _has_bind_mounts(service: Service) -> bool:
    spec = service.spec
    return spec.mode.is_counted and any(item.kind is StorageKind.BIND for item in storage_of(spec))


def _mark_network_mounts(tx: Transaction, tasks: Iterable[Task]) -> None:
    reader = RequirementsReader(tx)
    for task in tasks:
        requirements, node = reader.read(task), tx.get(Node, task.node_id or "")
        if requirements is None or node is None or task.lost_at_ns is not None:
            continue
        for use in requirements.volumes:
            row = tx.named(Volume, use.name) if use.kind is StorageKind.BIND else None
            if row is None or filesystem_of(node, use.name) is not Filesystem.NETWORK:
                continue
            is_own = partial(belongs_to_slot, task=task)
            for at in filter(is_own, row.ledger.usable):
                if at.node_id == node.id and not at.is_network:
                    binding = Binding(service_name=at.service_name, slot=at.slot, is_network=True)
                    binding = replace(binding, is_read_only=at.is_read_only)
                    tx.update(ledger.bind(row, binding, node.id, at.copy.engine, is_own))
