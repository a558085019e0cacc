"""Compares the copies that a node reports with the cluster's record of them.

A slot's location takes the ID that its node reports first. From then on, a copy that is missing or
has another ID is lost, until the same copy returns or an operator decides. So is a copy that has
been reverted, or moved without the managers' knowledge. A report changes only the records,
locations and tasks of its own node.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from skep.domain.base import NodeId, replace
from skep.domain.rows.copies import (
    CopyReport,
    CopyState,
    LocalCopy,
    LossCause,
    RecordedCopy,
    Survivor,
)
from skep.domain.rows.nodes import Node, share_engine
from skep.domain.rows.objects import LostVolume, Service, Volume, VolumeLocation
from skep.domain.rows.operations import Operation, OperationKind
from skep.domain.rows.restores import RestoreTarget
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import LOCAL
from skep.explain.text import printable
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.volumes.copies import (
    find_copy,
    find_mounting_tasks,
    needs_data,
    with_reported_backing,
)
from skep.manager.orchestration.volumes.survivors import is_candidate, with_used_survivors

# These bound what one node can add to a volume's row.
ID_LIMIT = 64
DIRECTORY_LIMIT = 300
BACKUP_IDS_LIMIT = 16
# Each lost copy has few candidates, unless many nodes share one engine.
EXTRA_SURVIVORS_LIMIT = 16


@dataclass(frozen=True)
class Disk:
    """The latest report of a node's engine, with its copies by name."""

    node_id: NodeId
    engine: str
    copies: Mapping[str, LocalCopy]


def read_report(node_id: NodeId, report: CopyReport) -> Disk:
    """Return the parts of a report that are compared, within their limits."""
    copies = {
        copy.name: replace(
            copy,
            id=copy.id[:ID_LIMIT],
            directory=printable(copy.directory[:DIRECTORY_LIMIT]),
            live_directory=printable(copy.live_directory[:DIRECTORY_LIMIT]),
            handover=copy.handover
            and replace(copy.handover, node_name=printable(copy.handover.node_name[:ID_LIMIT])),
        )
        for copy in report.copies
    }
    return Disk(node_id, report.engine, copies)


def compare(view: View, disk: Disk, volume: Volume, *, is_new_report: bool) -> Volume:
    """Return a volume's row as it should be, given a node's disk. It may be unchanged.

    A report that is not new may predate a record without an ID, and so cannot contradict it.
    """
    node = view.get(Node, disk.node_id)
    if node is None or any(removed.name == volume.name for removed in node.removed_volumes):
        # The report describes the files that the node is about to delete.
        return volume
    volume = _with_current_causes(disk, _with_returned_slots(view, disk, volume))
    volume = _with_survivor(view, node, disk, volume)
    found, record = disk.copies.get(volume.name), find_copy(volume, node.id, disk.engine)
    is_used = any(_is_on(disk, place) for place in volume.locations)
    if found is not None and found.is_admin_only:
        names = {place.service_name for place in volume.locations if _is_on(disk, place)}
        services = filter(None, (view.named(Service, name) for name in names))
        volume = with_reported_backing(volume, found, (service.spec for service in services))
    if record is None or record.state is CopyState.UNKNOWN:
        is_wrong = is_used and found is not None and found.id in volume.abandoned_copy_ids
    elif found is None and not record.id and (volume.is_bind or not is_new_report):
        # A node also does not know a host path until it has given it an ID.
        return volume
    else:
        is_wrong = found is None or (bool(record.id) and not _is_current(found, record))
    if is_wrong:
        if volume.lock is not None or (record and record.is_adopted and not is_used):
            # The operation's job fails, and the loss is recorded when the lock is released. An
            # adopted copy is lost once a slot needs it.
            return volume
        volume = _with_record(_lose(view, node, disk, volume), disk, None)
    elif is_used and found is not None and found.is_adopted:
        volume = replace(volume, is_external=True)
    return _with_record(volume, disk, _describe(view, node, disk, volume))


def record_comparison(tx: Transaction, disk: Disk, name: str, *, is_new_report: bool) -> None:
    """Store the result of `compare`, and stop the tasks that wait for a copy that is now lost.

    Their successors wait without a node, so that the data can be recovered on any node. A node also
    blocks tasks in the state STARTING. A task that is already running may have the only remaining
    access to the files, and is left alone.
    """
    volume = tx.named(Volume, name)
    if volume is None:
        return
    changed = compare(tx, disk, volume, is_new_report=is_new_report)
    if changed != volume:
        tx.update(changed)
    if set(changed.lost) <= set(volume.lost):
        return
    for task in find_mounting_tasks(tx, name, disk.node_id):
        if order(task.status.state) < order(TaskState.RUNNING):
            is_canceled = task.desired_state is DesiredState.READY
            tx.update(replace(task, desired_state=DesiredState.SHUTDOWN, is_canceled=is_canceled))
            service = tx.get(Service, task.service_id)
            if service is not None and service.one_off is not None:
                failure = f"the data of {name} is lost"
                tx.update(replace(service, one_off=replace(service.one_off, failure=failure)))


def _is_on(disk: Disk, place: VolumeLocation) -> bool:
    return place.node_id == disk.node_id and place.engine in ("", disk.engine)


def _is_current(found: LocalCopy, record: RecordedCopy) -> bool:
    """Return whether a copy is the recorded one, and has its latest writes."""
    is_old = found.is_behind(record.starts) or found.is_superseded(record.handover)
    return found.id == record.id and not is_old


def _lose(view: View, node: Node, disk: Disk, volume: Volume) -> Volume:
    """Move the slots that need a copy from `locations` to `lost`."""
    places = [place for place in volume.locations if _is_on(disk, place)]
    local = (place for place in places if not place.is_network)
    needy = [place for place in local if needs_data(view, volume, place, with_node=False)]
    if volume.is_expired or not needy:
        return volume
    record = find_copy(volume, node.id, disk.engine)
    if record is None or record.state is CopyState.UNKNOWN:
        record = RecordedCopy(node_id=node.id, engine=disk.engine)
    lost = (
        LostVolume(
            service_name=place.service_name,
            slot=place.slot,
            node_name=node.name,
            copy_id=record.id,
            location=replace(place, engine=disk.engine),
            is_adopted=record.is_adopted,
            starts=record.starts,
            handover=record.handover,
        )
        for place in needy
    )
    lost = (_with_cause(entry, disk.copies.get(volume.name)) for entry in lost)
    # Exempt slots get a new location when they start. Until then, nothing may record the new files.
    locations = tuple(at for at in volume.locations if at not in places)
    return replace(volume, locations=locations, lost=(*volume.lost, *lost))


def _with_cause(lost: LostVolume, found: LocalCopy | None) -> LostVolume:
    """Return a loss with the cause that follows from what its node has now."""
    cause, moved_to = LossCause.MISSING if found is None else LossCause.REPLACED, ""
    if found is not None and found.id and found.id == lost.copy_id:
        if found.is_behind(lost.starts):
            cause = LossCause.OUTDATED
        elif found.handover and found.is_superseded(lost.handover):
            cause, moved_to = LossCause.MOVED, found.handover.node_name
        elif lost.cause in (LossCause.OUTDATED, LossCause.MOVED):
            # A recovery is replacing the files, and the copy keeps its ID.
            return lost
    return replace(lost, cause=cause, moved_to=moved_to)


def _as_record(disk: Disk, lost: LostVolume) -> RecordedCopy:
    return RecordedCopy(
        node_id=disk.node_id,
        engine=disk.engine,
        id=lost.copy_id,
        is_adopted=lost.is_adopted,
        starts=lost.starts,
        handover=lost.handover,
    )


def _with_returned_slots(view: View, disk: Disk, volume: Volume) -> Volume:
    """Give a copy that is back to the slots that lost it, unless a user is replacing it."""
    found = disk.copies.get(volume.name)
    if found is None:
        return volume
    returned = [
        lost
        for lost in volume.lost
        if lost.location is not None and _is_on(disk, lost.location)
        if _is_current(found, _as_record(disk, lost))
    ]
    # Without an ID, the files are all that distinguishes the copy from a new volume.
    if not returned or (found.is_empty and not found.id) or _is_being_replaced(view, volume):
        return volume
    # A rename changes the slot's name, but not that in its location.
    places = (replace(at.location, service_name=at.service_name) for at in returned if at.location)
    lost = tuple(entry for entry in volume.lost if entry not in returned)
    volume = replace(volume, locations=(*volume.locations, *places), lost=lost)
    return _with_record(volume, disk, _as_record(disk, returned[0]))


def _with_survivor(view: View, node: Node, disk: Disk, volume: Volume) -> Volume:
    """Record whether a disk has a candidate for lost data, and use it if that needs no decision."""
    if not volume.lost:
        return replace(volume, survivors=()) if volume.survivors else volume
    found = disk.copies.get(volume.name)
    survivors = [s for s in volume.survivors if (s.node_id, s.engine) != (node.id, disk.engine)]
    if found and (found.id or not found.is_empty) and not _is_restored(view, disk, volume, found):
        survivor = _as_survivor(disk, found)
        has_room = len(survivors) < len(volume.lost) + EXTRA_SURVIVORS_LIMIT
        if has_room and any(is_candidate(volume, lost, node, survivor) for lost in volume.lost):
            survivors.append(survivor)
    if set(survivors) != set(volume.survivors):
        volume = replace(volume, survivors=tuple(survivors))
    # A recovery decides for itself, once all nodes have reported.
    active = (row.kind for row in view.all(Operation) if not row.is_finished)
    if not survivors or OperationKind.RECOVERY in active or _is_being_replaced(view, volume):
        return volume
    return with_used_survivors(view, volume)


def _is_restored(view: View, disk: Disk, volume: Volume, copy: LocalCopy) -> bool:
    """Return whether a copy stems from an attempt to restore the lost data on its node."""
    if copy.id and any(lost.copy_id == copy.id for lost in volume.lost):
        return False
    restores = (row.restore for row in view.all(Operation) if row.restore)
    return any(
        restore.target is RestoreTarget.LOST and part.volume_id == volume.id
        for restore in restores
        if restore.node_id == disk.node_id
        for part in restore.parts
    )


def _as_survivor(disk: Disk, copy: LocalCopy) -> Survivor:
    writer = copy.last_writer and replace(
        copy.last_writer,
        service_name=printable(copy.last_writer.service_name[:DIRECTORY_LIMIT]),
        image=printable(copy.last_writer.image[:DIRECTORY_LIMIT]),
    )
    return Survivor(
        node_id=disk.node_id,
        engine=disk.engine,
        id=copy.id,
        foreign_user=printable(copy.foreign_user[:DIRECTORY_LIMIT]),
        last_writer=writer,
        backup_ids=tuple(id_[:ID_LIMIT] for id_ in copy.backup_ids[-BACKUP_IDS_LIMIT:]),
        starts=copy.starts,
        handover=copy.handover,
    )


def _with_current_causes(disk: Disk, volume: Volume) -> Volume:
    """Update the losses on a disk, where other files may have appeared or disappeared since."""
    found = disk.copies.get(volume.name)
    lost = tuple(
        _with_cause(entry, found) if entry.location and _is_on(disk, entry.location) else entry
        for entry in volume.lost
    )
    return volume if lost == volume.lost or volume.lock else replace(volume, lost=lost)


def _is_being_replaced(view: View, volume: Volume) -> bool:
    restores = (row.restore for row in view.all(Operation) if row.restore and not row.is_finished)
    return volume.lock is not None or any(
        restore.target is RestoreTarget.LOST and part.volume_id == volume.id
        for restore in restores
        for part in restore.parts
    )


def _describe(view: View, node: Node, disk: Disk, volume: Volume) -> RecordedCopy | None:
    """Return the record of the reported copy, given that it does not contradict the stored one."""
    found, record = disk.copies.get(volume.name), find_copy(volume, node.id, disk.engine)
    if found is None:
        return None
    is_used = any(_is_on(disk, place) for place in volume.locations)
    new = RecordedCopy(node_id=node.id, engine=disk.engine, id=found.id, handover=found.handover)
    is_unknown = record is not None and record.state is CopyState.UNKNOWN
    if is_used or (record is not None and record.is_adopted and not is_unknown):
        if record is None and not found.id:
            # The node may be creating the volume right now.
            return None
        new = replace(new, is_adopted=record is not None and (record.is_adopted or is_unknown))
        if record is not None and not is_unknown:
            handover = found.handover if found.is_superseded(record.handover) else record.handover
            new = replace(new, starts=record.starts, handover=handover)
        if not found.live_directory:
            starts = found.starts or 0
            is_due = starts > new.starts and not _is_starting(view, disk, volume)
            return replace(new, starts=starts) if is_due else new
        directories = {"directory": found.directory, "live_directory": found.live_directory}
        new = replace(new, state=CopyState.DIVERGED, **directories)
        # A decision applies only to the directories for which it was made.
        if record and replace(record, decision=new.decision, is_live_empty=False) == new:
            new = record
        return replace(new, is_live_empty=found.is_live_empty)
    if volume.lock is not None:
        # An operation may be writing these files.
        return record
    is_stray = not (found.is_empty or found.is_remote) and not _is_accounted_for(
        view, node, disk.engine, volume
    )
    return replace(new, state=CopyState.UNKNOWN) if is_stray else None


def _is_starting(view: View, disk: Disk, volume: Volume) -> bool:
    """Return whether a task is about to report its start, with which the record is updated."""
    names = {place.service_name for place in volume.locations if _is_on(disk, place)}
    services = filter(None, (view.named(Service, name) for name in names))
    return any(
        task.node_id == disk.node_id
        and task.desired_state is DesiredState.RUNNING
        and order(task.status.state) < order(TaskState.RUNNING)
        and any((at.service_name, at.slot) == (service.name, task.slot) for at in volume.locations)
        for service in services
        for task in view.tasks_of_service(service.id)
    )


def _is_accounted_for(view: View, node: Node, engine: str, volume: Volume) -> bool:
    """Return whether the record explains files on a node that no slot uses there."""
    if any(lost.node_name == node.name for lost in volume.lost):
        return False
    left = {at.node_id for at in volume.former_locations} | {c.node_id for c in volume.old_copies}
    # Such a volume's files are not the engine's own, and may be the same on every node.
    is_external = volume.driver not in ("", LOCAL) or bool(volume.driver_options)
    if is_external or node.id in left:
        return True
    holders = left.union(
        (at.node_id for at in volume.locations),
        (copy.node_id for copy in volume.copies if copy.state is not CopyState.UNKNOWN),
        (lost.location.node_id for lost in volume.lost if lost.location is not None),
    )
    others = (view.get(Node, id_) for id_ in holders - {node.id} if engine == DOCKER)
    return any(other is not None and share_engine(node, other) for other in others)


def _with_record(volume: Volume, disk: Disk, record: RecordedCopy | None) -> Volume:
    old = find_copy(volume, disk.node_id, disk.engine)
    if old == record:
        return volume
    others = tuple(copy for copy in volume.copies if copy is not old)
    return replace(volume, copies=others if record is None else (*others, record))
