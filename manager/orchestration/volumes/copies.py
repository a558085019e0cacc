"""Reads and changes the record of a volume's copies, against which nodes check their disks.

IDs come only from the reports of nodes; see `skep.manager.orchestration.dispatcher.core.copies`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.base import NodeId, replace
from skep.domain.rows.copies import CopyState, ExpectedCopy, RecordedCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume, VolumeLocation
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import StorageKind, normalize_path, storage_of
from skep.domain.volumes import slot_name_of
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of, stack_name


def expect_copy(volume: Volume, node_id: NodeId | None, engine: str = "") -> ExpectedCopy | None:
    """Return the copy that a task or job must find on a node, or None if no slot has one there.

    An empty `engine` matches any engine.
    """
    copy = find_copy(volume, node_id, engine)
    if copy is None or copy.state is CopyState.UNKNOWN:
        return None
    return ExpectedCopy(name=volume.name, id=copy.id)


def find_copy(volume: Volume, node_id: NodeId | None, engine: str = "") -> RecordedCopy | None:
    """Return the record of a node's copy. Without `engine`, prefer the copy that slots use."""
    copies = (c for c in volume.copies if c.node_id == node_id and engine in ("", c.engine))
    return min(copies, key=lambda copy: copy.state is CopyState.UNKNOWN, default=None)


def without_copies(volume: Volume, node_id: NodeId) -> Volume:
    """Return a volume without the records of a node's copies."""
    return replace(volume, copies=tuple(copy for copy in volume.copies if copy.node_id != node_id))


def with_new_copy(
    volume: Volume, node_id: NodeId, engine: str, *, is_adopted: bool = False
) -> Volume:
    """Return a volume that expects the files that an operation has written on a node.

    The node's report supplies their ID.
    """
    copy = RecordedCopy(node_id=node_id, engine=engine, is_adopted=is_adopted)
    volume = without_copies(volume, node_id)
    return replace(volume, copies=(*volume.copies, copy))


def with_moved_copy(volume: Volume, source_id: NodeId, target_id: NodeId) -> Volume:
    """Return a volume that expects its recorded copy on another node, with another ID."""
    copy = find_copy(volume, source_id)
    volume = without_copies(without_copies(volume, source_id), target_id)
    if copy is None:
        return volume
    return with_new_copy(volume, target_id, copy.engine, is_adopted=copy.is_adopted)


def needs_data(view: View, volume: Volume, place: VolumeLocation) -> bool:
    """Return whether a slot needs its data, now or after a later scale-up or deploy.

    Global services have a volume on each node, and movable volumes may start empty. A host path
    that backs a volume is handled together with that volume.
    """
    service = view.named(Service, place.service_name)
    if service is None:
        return True
    is_exempt = any(
        (storage.mount.is_movable or storage.is_behind_volume) and storage.may_be(volume.name)
        for storage in storage_of(service.spec)
    )
    return service.spec.mode.is_counted and not is_exempt


def list_storage_names(spec: ServiceSpec, task: Task, stack: str, node: Node | None) -> list[str]:
    """Return the local volumes and host paths that a task mounts on a node."""
    names = [name for _, name in task.volumes]
    for storage in storage_of(spec):
        if storage.name and storage.kind is not StorageKind.SHARED:
            name = slot_name_of(storage.mount, spec, task, stack, node)
            is_path = bool(name) and storage.kind is StorageKind.BIND
            names.append(normalize_path(name) if is_path else name)
    return list(dict.fromkeys(filter(None, names)))


def find_mounting_tasks(view: View, name: str, node_ids: Iterable[NodeId]) -> Iterator[Task]:
    """Yield the unfinished tasks on these nodes that mount a local volume or host path."""
    for node_id in node_ids:
        node = view.get(Node, node_id)
        for task in view.tasks_of_node(node_id):
            spec = None if task.is_terminal else spec_of(view, task.service_id, task.revision)
            if spec is not None and (spec.task.run.mounts or task.volumes):
                stack = stack_name(view, view.get(Service, task.service_id))
                if name in list_storage_names(spec, task, stack, node):
                    yield task
