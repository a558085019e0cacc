"""Reads and changes the record of a volume's copies, against which nodes check their disks.

IDs come only from the reports of nodes; see `skep.manager.orchestration.dispatcher.core.copies`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from skep.domain.base import NodeId, replace
from skep.domain.options.confinement import find_unsafe_mount
from skep.domain.options.templates import may_expand_to
from skep.domain.principal import ADMIN_ONLY
from skep.domain.rows.copies import (
    CopyDecision,
    CopyState,
    ExpectedCopy,
    Handover,
    LocalCopy,
    LossCause,
    RecordedCopy,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import LostVolume, Service, Task, Volume, VolumeLocation
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import MountKind
from skep.domain.storage import StorageKind, list_copies, normalize_path, storage_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import spec_of, stack_name

# Bounds the size of a row. Only the latest recoveries are likely to see their old copy return.
ABANDONED_LIMIT = 32


def expect_copy(volume: Volume, node_id: NodeId | None, engine: str = "") -> ExpectedCopy | None:
    """Return the copy that a task or job must find on a node, or None if no slot has one there.

    An empty `engine` matches any engine.
    """
    copy = find_copy(volume, node_id, engine)
    if copy is None or copy.state is CopyState.UNKNOWN:
        return None
    accepted = copy.directory if copy.decision is CopyDecision.ACCEPT else ""
    return ExpectedCopy(
        name=volume.name,
        id=copy.id,
        accepted_directory=accepted,
        starts=copy.starts,
        handover=copy.handover,
    )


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


def with_reported_backing(volume: Volume, copy: LocalCopy, specs: Iterable[ServiceSpec]) -> Volume:
    """Restrict a volume if its copy is admin-only, and a spec that uses the copy does not show it.

    Authorization reads only specs and rows, so this is how it learns what only the node knows.
    """
    is_hidden = copy.is_admin_only and any(
        mount.kind is MountKind.VOLUME
        and may_expand_to(mount.source, volume.name)
        and not find_unsafe_mount(mount)
        for spec in specs
        for mount in spec.task.run.mounts
    )
    return replace(volume, restriction=ADMIN_ONLY) if is_hidden else volume


def with_moved_copy(volume: Volume, source_id: NodeId, target_id: NodeId) -> Volume:
    """Return a volume that expects its recorded copy on another node, with another ID."""
    copy = find_copy(volume, source_id)
    volume = without_copies(without_copies(volume, source_id), target_id)
    if copy is None:
        return volume
    return with_new_copy(volume, target_id, copy.engine, is_adopted=copy.is_adopted)


def with_handover(volume: Volume, node_id: NodeId, handover: Handover) -> Volume:
    """Return a volume that may use a node's copy even though a move has sent its final pass."""
    copies = (
        replace(copy, handover=handover)
        if copy.node_id == node_id and handover.is_after(copy.handover)
        else copy
        for copy in volume.copies
    )
    return replace(volume, copies=tuple(copies))


def with_abandoned_copies(volume: Volume, losses: Iterable[LostVolume]) -> Volume:
    """Return a volume that starts empty, and does not use these lost copies if they return."""
    # A copy that is still on its node keeps its ID when it is emptied.
    gone = (lost for lost in losses if lost.cause not in (LossCause.OUTDATED, LossCause.MOVED))
    ids = (lost.copy_id for lost in gone if lost.location and lost.copy_id)
    abandoned = tuple(dict.fromkeys((*volume.abandoned_copy_ids, *ids)))
    return replace(volume, abandoned_copy_ids=abandoned[-ABANDONED_LIMIT:])


def stop_lost_tasks(tx: Transaction, volume: Volume, losses: Iterable[LostVolume]) -> None:
    """Stop the tasks that were running when their copy was lost, because it is being replaced."""
    for node_id in sorted({lost.location.node_id for lost in losses if lost.location}):
        for task in find_mounting_tasks(tx, volume.name, node_id):
            tx.update(replace(task, desired_state=DesiredState.SHUTDOWN))


def needs_data(
    view: View, volume: Volume, place: VolumeLocation, *, with_node: bool = True
) -> bool:
    """Return whether a slot needs its data, now or after a later scale-up or deploy.

    Global services have a volume on each node, and movable volumes may start empty. If the data is
    lost `with_node`, a host path that backs a volume is handled together with that volume.
    """
    service = view.named(Service, place.service_name)
    if service is None:
        return True
    is_exempt = any(
        (storage.mount.is_movable or (with_node and storage.is_behind_volume))
        and storage.may_be(volume.name)
        for storage in storage_of(service.spec)
    )
    return service.spec.mode.is_counted and not is_exempt


def is_waiting_for_data(view: View, service: Service) -> bool:
    """Return whether a task of a service waits for lost data, which has no time limit."""
    tasks = (task for task in view.tasks_of_service(service.id) if task.is_wanted)
    return any(task.status.cause and task.status.cause.is_data_lost for task in tasks)


def list_task_copies(view: View, task: Task, node: Node) -> Collection[str]:
    """Return the volumes and host paths with an identity that a task mounts on its node."""
    spec = spec_of(view, task.service_id, task.revision)
    if spec is None or not (spec.task.run.mounts or task.volumes):
        return ()
    stack = stack_name(view, view.get(Service, task.service_id))
    return (*list_copies(spec, task, stack, node), *list_read_paths(spec))


def list_read_paths(spec: ServiceSpec) -> list[str]:
    """Return the host paths that a service only reads.

    Such a path has an identity only if another service stores data in it.
    """
    paths = (at for at in storage_of(spec) if at.kind is StorageKind.BIND and not at.is_writable)
    return [normalize_path(at.name) for at in paths] if spec.mode.is_counted else []


def find_mounting_tasks(view: View, name: str, node_id: NodeId) -> list[Task]:
    """Return a node's desired, unfinished tasks that mount a local volume or host path."""
    node = view.get(Node, node_id)
    tasks = (
        task for task in view.tasks_of_node(node_id) if task.is_wanted and not task.is_terminal
    )
    return [task for task in tasks if node and name in list_task_copies(view, task, node)]
