"""Tracks volume data that was lost with a node or cluster, until an operator resolves the loss.

A task never silently starts with an empty volume in place of lost data. This module decides which
slots need their data, and the ledger keeps them waiting.
"""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterator, Mapping
from functools import partial

from skep.domain.base import ClusterId, NodeId, VolumeId, replace
from skep.domain.filesystems import Filesystem, filesystem_of
from skep.domain.options.constraints import are_met
from skep.domain.rows.ledger import Location, SurvivorPolicy
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.service import ServiceMode
from skep.domain.spec.storage import SHARED
from skep.domain.storage import StorageKind, writable_storage_of
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.restore import build_restored_database
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.orchestrator.core.storage import record_storage
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.orchestration.volumes.copies import stop_lost_tasks
from skep.manager.workloads.resources.core.checks import NAMES_LIMIT


def find_volume_blocker(view: View, node: Node) -> str:
    """Explain which volume data would be lost by removing a node, or return "" if none."""
    users: dict[str, set[str]] = {}
    # A missing copy may be on a disk that is not mounted.
    lost = ((row, at) for row in view.all(Volume) for at in row.ledger.waiting)
    local = ((row, at) for row, at in lost if at.node_id == node.id)
    for volume, place in (*only_copies_on(view, node), *local):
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
    for volume in tx.all(Volume):
        changed = ledger.forget_node(volume, node, partial(_has_only_copy, tx, volume))
        for copy in volume.ledger.held_on(node.id):
            for binding, place in zip(copy.bindings, copy.locations, strict=True):
                if other_id := _other_network_node(tx, volume, place):
                    changed = ledger.bind(changed, binding, other_id, copy.engine)
        if changed != volume:
            tx.update(changed)


def restore_database(
    old: Database, cluster_id: ClusterId, block: int, now_ns: int, backed_up: Container[str] = ()
) -> Database:
    """Return the database of a new cluster that is restored from a backup.

    The new cluster has none of the old nodes, so all data that slots were pinned to counts as lost.
    So do shared volumes: the new cluster's storage may be empty, and machines of the old cluster
    may still be writing to external storage. `now_ns` is the wall time. Global services wait only
    for the volumes that are named in `backed_up`.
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
        restored = _lose_with_cluster(tx, volume, names, has_backup=volume.name in backed_up)
        new.tables.put(replace(restored, lock=None, version=new.version))
    return new


def _lose_with_cluster(
    old: Transaction, volume: Volume, names: Mapping[NodeId, str], *, has_backup: bool
) -> Volume:
    def is_needed(place: Location) -> bool:
        service = old.named(Service, place.service_name)
        is_global = service is not None and service.spec.mode is ServiceMode.GLOBAL
        return (is_global and has_backup) or ledger.needs_data(old, volume, place)

    # An operation may have been changing the files, and the rest of it is not restored.
    operation = None if volume.lock is None else old.get(Operation, volume.lock.operation_id)
    is_changing = operation is not None and bool(operation.restore or operation.move)
    is_intact = not (is_changing or volume.ledger.partial_nodes)
    policy = SurvivorPolicy(saved_at_ns=old.now_ns, is_automatic=is_intact)
    lost = ledger.forget_cluster(volume, names, is_needed, policy)
    return ledger.await_data(lost) if volume.driver == SHARED else lost


def resolve_loss(tx: Transaction, volume: Volume, lost_node: str, node: Node | None) -> Volume:
    """Continue the slots that lost their data on `lost_node`, and return the updated row.

    They use the files on `node` or, without one, start empty on any node.
    """
    stop_lost_tasks(tx, volume, volume.ledger.lost_on(lost_node))
    if node is None:
        volume = ledger.choose_empty(volume, lost_node)
    else:
        volume = ledger.choose(volume, lost_node, node.id, has_files=True)
    tx.update(volume)
    return volume


def _lose_external_volumes(tx: Transaction, service: Service, ids: Iterator[str]) -> None:
    """Mark an exclusive service's NFS and plugin volumes as lost, so that its tasks do not start.

    The new cluster cannot tell whether the old cluster's task has stopped.
    """
    for storage in writable_storage_of(service.spec) if service.spec.task.is_exclusive else ():
        if storage.kind is not StorageKind.SHARED or "{{" in storage.name:
            continue
        if (row := tx.named(Volume, storage.name)) is not None:
            tx.update(ledger.await_data(row))
            continue
        row = Volume(
            id=VolumeId(next(ids)),
            name=storage.name,
            stack=stack_name(tx, service),
            driver=storage.mount.driver,
            driver_options=storage.mount.driver_options,
        )
        tx.create(ledger.await_data(row))


def only_copies_on(view: View, node: Node) -> Iterator[tuple[Volume, Location]]:
    """Yield the volume and location for each slot whose data exists only on this node."""
    for volume in view.all(Volume):
        for place in volume.ledger.usable:
            if place.node_id == node.id and _has_only_copy(view, volume, place):
                yield volume, place


def _has_only_copy(view: View, volume: Volume, place: Location) -> bool:
    is_needed = ledger.needs_data(view, volume, place) and _was_used(view, volume, place)
    return is_needed and _other_network_node(view, volume, place) is None


def _other_network_node(view: View, volume: Volume, place: Location) -> NodeId | None:
    """Return another node that can access a bind mount's files over a network file system."""
    other_nodes = (node for node in view.all(Node) if place.is_network and node.id != place.node_id)
    mounting = [n for n in other_nodes if filesystem_of(n, volume.name) is not Filesystem.LOCAL]
    # Nodes report their own mounts, and the node with the location can read the path's backups.
    service = view.named(Service, place.service_name)
    constraints = () if service is None else service.spec.task.placement.constraints
    node = min(mounting, key=lambda node: not are_met(constraints, node), default=None)
    return None if node is None else node.id


def _was_used(view: View, volume: Volume, place: Location) -> bool:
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
