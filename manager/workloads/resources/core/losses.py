"""Tracks volume data that was lost with a node or cluster, until an operator resolves the loss.

A task never silently starts with an empty volume in place of lost data. Its slot is recorded in
`Volume.lost`, and is not scheduled until an operator restores the files or accepts a node's current
contents.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping

from skep.domain.base import ClusterId, NodeId, VolumeId, replace
from skep.domain.filesystems import Filesystem, filesystem_of
from skep.domain.options.constraints import are_met
from skep.domain.rows.copies import LossCause
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import LostVolume, Service, Task, Volume, VolumeLocation
from skep.domain.rows.operations import Operation
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.storage import SHARED
from skep.domain.storage import StorageKind, writable_storage_of
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.restore import build_restored_database
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.storage import record_storage
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.orchestration.volumes.copies import (
    find_copy,
    needs_data,
    stop_lost_tasks,
    with_abandoned_copies,
    with_new_copy,
    without_copies,
)
from skep.manager.orchestration.volumes.restores import without_node
from skep.manager.workloads.resources.core.checks import NAMES_LIMIT

OLD_COPY_NODES_LIMIT = 8
_LOST_ENTIRELY = (LostVolume(service_name="", slot=0, node_name=""),)


def find_volume_blocker(view: View, node: Node) -> str:
    """Explain which volume data would be lost by removing a node, or return "" if none."""
    users: dict[str, set[str]] = {}
    for volume, place in only_copies_on(view, node):
        users.setdefault(volume.name, set()).add(place.service_name)
    if not users:
        return ""
    names = ", ".join(sorted(users)[:NAMES_LIMIT])
    # A renamed service keeps its entry for a rollback, but its successor has the files.
    owners = (
        {name for name in service_names if view.named(Service, name)} or service_names
        for service_names in users.values()
    )
    services = ", ".join(sorted(set[str]().union(*owners))[:NAMES_LIMIT])
    start = "restart the node and " if node.state is NodeState.DOWN else ""
    advice = (
        "copy the data from the node first"
        if any(name.startswith("/") for name in users)
        else f"move the data first with 'skep node update {node.name} --availability drain "
        f"--move-volumes', or save each volume with 'skep volume export VOLUME FILE --node "
        f"{node.name}'"
    )
    return (
        f"node {node.name!r} has the only copy of volumes {names} (used by {services}); "
        f"{start}{advice}, or use --force to discard it: the tasks then wait until you restore a "
        "backup or accept an empty volume"
    )


def lose_volumes(tx: Transaction, node: Node) -> None:
    """Record the slots that lose their data when a node is removed."""
    lost: dict[str, list[LostVolume]] = {}
    for volume, place in only_copies_on(tx, node):
        lost.setdefault(volume.id, []).append(as_lost(volume, place, node.name))
    for volume in tx.all(Volume):
        places = []
        for place in volume.locations:
            if place.node_id != node.id:
                places.append(place)
            elif (other_node := _other_network_node(tx, volume, place)) is not None:
                places.append(replace(place, node_id=other_node))
        earlier = (_without_node(at) if at.node_name == node.name else at for at in volume.lost)
        changed = replace(
            without_copies(volume, node.id),
            locations=tuple(places),
            former_locations=tuple(
                former for former in volume.former_locations if former.node_id != node.id
            ),
            retained_copies=tuple(
                copy
                for copy in volume.retained_copies
                if copy.node_id != node.id or not volume.is_per_node
            ),
            lost=(*earlier, *lost.get(volume.id, ())),
            partly_restored_on=without_node(volume, node.id),
        )
        if changed != volume:
            tx.update(changed)


def restore_database(old: Database, cluster_id: ClusterId, block: int, now_ns: int) -> Database:
    """Return the database of a new cluster that is restored from a backup.

    The new cluster has none of the old nodes, so all data that slots were pinned to counts as lost.
    So do shared volumes: the new cluster's storage may be empty, and machines of the old cluster
    may still be writing to external storage. `now_ns` is the wall time.
    """
    tx = Transaction(old.tables, old.wall_ns)
    ids = (f"restored-{old.version}-{number}" for number in itertools.count())
    for service in tx.all(Service):
        # The backup may have been taken before the orchestrator recorded a task's volumes.
        record_storage(tx, service.id, ids.__next__)
        _lose_external_volumes(tx, service, ids)
    names = {node.id: node.name for node in tx.all(Node)}
    new = build_restored_database(old, cluster_id, block, now_ns)
    for volume in tx.all(Volume):
        missed = (place for place in volume.locations if needs_data(tx, volume, place))
        lost = (
            *map(_without_node, volume.lost),
            *(as_lost(volume, at, names.get(at.node_id, at.node_id)) for at in missed),
        )
        lost = tuple(_as_restored(tx, volume, entry, names) for entry in lost)
        lost = _LOST_ENTIRELY if volume.driver == SHARED else lost
        restored = replace(volume, locations=(), former_locations=(), copies=(), survivors=())
        restored = replace(restored, lost=lost, version=new.version)
        # An operator must restore or accept the files anyway, and the old nodes cannot finish a
        # restore.
        new.tables.put(replace(restored, partly_restored_on=(), lock=None, retained_copies=()))
    return new


def _as_restored(
    old: Transaction, volume: Volume, lost: LostVolume, names: Mapping[NodeId, str]
) -> LostVolume:
    """Return a loss with what a restored cluster needs to judge the copies that survive."""
    if not lost.node_name:
        return lost
    node_ids = [place.node_id for place in volume.former_locations]
    node_ids += [copy.node_id for copy in volume.retained_copies]
    node_ids += [copy.node_id for copy in volume.copies]
    outdated = {names.get(node_id, "") for node_id in node_ids} - {"", lost.node_name}
    # An operation may have been changing the files, and the rest of it is not restored.
    operation = None if volume.lock is None else old.get(Operation, volume.lock.operation_id)
    is_changing = operation is not None and bool(operation.restore or operation.move)
    return replace(
        lost,
        old_copy_nodes=tuple(sorted(outdated)[:OLD_COPY_NODES_LIMIT]),
        saved_at_ns=old.now_ns,
        uses_survivor=not (is_changing or volume.partly_restored_on),
    )


def resolve_loss(
    tx: Transaction, volume: Volume, node: Node | None, *, is_empty: bool = False
) -> Volume:
    """Unblock slots that have lost a volume, and return the updated row.

    If `node` is given, the slots from one lost node are assigned to the files on `node`. The lost
    node that had those files or the same name is preferred; otherwise the first one is used.
    Slots that had separate
    copies are never assigned the same files. Without a node, all slots can be scheduled anywhere.
    `is_empty` means that `node` has no files yet.
    """
    if node is None or volume.lost == _LOST_ENTIRELY:
        stop_lost_tasks(tx, volume, volume.lost)
        volume = replace(with_abandoned_copies(volume, volume.lost), lost=())
    else:
        names = [place.node_name for place in volume.lost]
        found = {survivor.id for survivor in volume.survivors if survivor.node_id == node.id}
        owners = [at.node_name for at in volume.lost if at.copy_id and at.copy_id in found]
        name = next(iter(owners or ([node.name] if node.name in names else names)), "")
        resolved = [place for place in volume.lost if place.node_name == name]
        stop_lost_tasks(tx, volume, resolved)
        volume = _expect_files(volume, resolved, node, is_empty=is_empty)
        restored = (
            VolumeLocation(service_name=place.service_name, slot=place.slot, node_id=node.id)
            for place in resolved
        )
        remaining = tuple(place for place in volume.lost if place.node_name != name)
        volume = replace(volume, locations=(*volume.locations, *restored), lost=remaining)
        volume = replace(volume, retained_copies=volume.without_old_copy(node.id))
    tx.update(volume)
    return volume


def _expect_files(
    volume: Volume, resolved: list[LostVolume], node: Node, *, is_empty: bool
) -> Volume:
    """Record what takes the place of a copy that was missing or replaced."""
    lost = next((lost for lost in resolved if lost.location), None)
    if lost is None or lost.location is None:
        return volume
    if is_empty:
        return with_abandoned_copies(without_copies(volume, node.id), resolved)
    return with_new_copy(volume, node.id, lost.location.engine, is_adopted=lost.is_adopted)


def is_lost_entirely(volume: Volume) -> bool:
    """Return whether a shared volume is marked as lost after a cluster restore."""
    return volume.lost == _LOST_ENTIRELY


def _lose_external_volumes(tx: Transaction, service: Service, ids: Iterator[str]) -> None:
    """Mark an exclusive service's NFS and plugin volumes as lost, so that its tasks do not start.

    The new cluster cannot tell whether the old cluster's task has stopped.
    """
    for storage in writable_storage_of(service.spec) if service.spec.task.is_exclusive else ():
        if storage.kind is not StorageKind.SHARED or "{{" in storage.name:
            continue
        if (row := tx.named(Volume, storage.name)) is not None:
            tx.update(replace(row, lost=_LOST_ENTIRELY))
            continue
        row = Volume(
            id=VolumeId(next(ids)),
            name=storage.name,
            stack=stack_name(tx, service),
            driver=storage.mount.driver,
            driver_options=storage.mount.driver_options,
            lost=_LOST_ENTIRELY,
        )
        tx.create(row)


def as_lost(volume: Volume, place: VolumeLocation, node_name: str) -> LostVolume:
    """Return the record of a slot that loses its copy along with its node."""
    copy = find_copy(volume, place.node_id, place.engine)
    return LostVolume(
        service_name=place.service_name,
        slot=place.slot,
        node_name=node_name,
        copy_id="" if copy is None else copy.id,
        is_adopted=copy is not None and copy.is_adopted,
        starts=0 if copy is None else copy.starts,
        handover=None if copy is None else copy.handover,
        engine=place.engine,
    )


def _without_node(lost: LostVolume) -> LostVolume:
    """Return a loss as it is once its node has left the cluster."""
    return replace(lost, cause=LossCause.NODE, location=None, moved_to="")


def only_copies_on(view: View, node: Node) -> Iterator[tuple[Volume, VolumeLocation]]:
    """Yield the volume and location for each slot whose data exists only on this node."""
    for volume in view.all(Volume):
        for place in volume.locations:
            if (
                place.node_id == node.id
                and needs_data(view, volume, place)
                and _was_used(view, volume, place)
                and _other_network_node(view, volume, place) is None
            ):
                yield volume, place


def _other_network_node(view: View, volume: Volume, place: VolumeLocation) -> NodeId | None:
    """Return another node that can access a bind mount's files over a network file system."""
    other_nodes = (node for node in view.all(Node) if place.is_network and node.id != place.node_id)
    mounting = [n for n in other_nodes if filesystem_of(n, volume.name) is not Filesystem.LOCAL]
    # Nodes report their own mounts, and the node with the location can read the path's backups.
    service = view.named(Service, place.service_name)
    constraints = () if service is None else service.spec.task.placement.constraints
    node = min(mounting, key=lambda node: not are_met(constraints, node), default=None)
    return None if node is None else node.id


def _was_used(view: View, volume: Volume, place: VolumeLocation) -> bool:
    """Return whether any task of a slot may have started with the volume.

    The task history can rule that out only if it reaches back to the volume's creation.
    """
    service = view.named(Service, place.service_name)
    tasks = () if service is None else view.tasks_of_service(service.id)
    slot_tasks = [task for task in tasks if task.slot == place.slot]
    if not slot_tasks or min(task.created_at_ns for task in slot_tasks) > volume.created_at_ns:
        return True
    if volume.is_moved or volume.is_external:
        return True
    # These rows may have been created later than the data.
    if volume.is_bind or volume.anonymous is not None:
        return True
    return any(_may_have_started(task) for task in slot_tasks if task.node_id == place.node_id)


def _may_have_started(task: Task) -> bool:
    if order(task.status.state) < order(TaskState.STARTING):
        # An isolated node cannot report the start.
        return task.desired_state is not DesiredState.READY
    return task.status.state is not TaskState.REJECTED
