"""Finds the backups and the data that is stranded, and starts restores that replace it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterator, Sequence
from typing import NamedTuple

from skep.domain.base import NodeId, replace
from skep.domain.rows.backups import Backup, BackupKind, BackupSeries
from skep.domain.rows.ledger import Copy, Location
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Cluster, Service, Volume
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.spec.service import DOCKER
from skep.explain.volume_recovery import Case
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.catalog import describe_anomaly
from skep.manager.operations.backups.core.destinations import why_unavailable
from skep.manager.operations.core.step import NewId, Step
from skep.manager.operations.restores.core.admission import enqueue, is_survived
from skep.manager.orchestration import ledger
from skep.manager.orchestration.scheduler.core.members import name_root
from skep.manager.orchestration.stops import stop_task
from skep.manager.orchestration.volumes.copies import stop_lost_tasks
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.losses import only_copies_on
from skep.manager.workloads.resources.core.volume_users import VolumeMatcher, VolumeUsers

Slot = tuple[str, int]
"""A service name and a slot number."""


class StrandedCopy(NamedTuple):
    """A copy of a volume that is lost, or is on a node that is down."""

    volume: Volume
    node_name: str
    """Empty for a shared volume."""
    slots: tuple[Slot, ...]
    down_node_id: NodeId | None = None
    """The node, if the copy has not been recorded as lost yet."""

    @property
    def reported_loss(self) -> Copy | None:
        """The copy, if its node has reported the loss."""
        losses = self.volume.ledger.lost_on(self.node_name)
        return next((lost for lost in losses if lost.is_reported_lost), None)

    def as_case(self) -> Case:
        """Return the copy as the subject of choices."""
        down = self.volume.ledger.held_on(self.down_node_id)
        copy = (down or self.volume.ledger.lost_on(self.node_name))[0]
        return Case(self.volume, copy, self.node_name, is_node_down=bool(down))


def list_current_slots(view: View, copy: StrandedCopy) -> list[Slot]:
    """Return the slots of a copy whose services still mount it."""
    volume, matcher = copy.volume, VolumeMatcher(copy.volume.name)
    is_implicit = volume.is_bind or volume.anonymous is not None
    return [
        slot
        for slot in copy.slots
        if (service := view.named(Service, slot[0]))
        and (is_implicit or matcher.is_used_by(service.spec))
    ]


def find_groups(view: View) -> list[list[StrandedCopy]]:
    """Return all stranded copies. Copies that must be on the same node are in the same group.

    These are the copies of one slot, including the services that share namespaces with it.
    """
    groups: list[tuple[set[tuple[str, Slot]], list[StrandedCopy]]] = []
    for copy in sorted(_find_copies(view), key=lambda copy: (copy.node_name, copy.volume.name)):
        slots = list_current_slots(view, copy) if copy.node_name else ()
        keys = {(copy.node_name, (name_root(view, name), slot)) for name, slot in slots}
        linked = [group for group in groups if not keys.isdisjoint(group[0])]
        groups = [group for group in groups if keys.isdisjoint(group[0])]
        members = [member for _, copies in linked for member in copies]
        groups.append((keys.union(*(group[0] for group in linked)), [*members, copy]))
    return [copies for _, copies in groups]


def _find_copies(view: View) -> Iterator[StrandedCopy]:
    users = VolumeUsers(view)
    for volume in view.all(Volume):
        for name in {place.node_name for place in volume.ledger.losses}:
            losses = volume.ledger.lost_on(name)
            slots = [(at.service_name, at.slot) for lost in losses for at in lost.bindings]
            if not name:
                slots = [(service, 0) for service in sorted(users.find(volume.name))]
            yield StrandedCopy(volume, name, tuple(slots))
    for node in view.all(Node):
        by_volume: dict[str, list[Slot]] = {}
        for volume, place in only_copies_on(view, node) if node.state is NodeState.DOWN else ():
            by_volume.setdefault(volume.id, []).append((place.service_name, place.slot))
        for volume_id, slots in by_volume.items():
            yield StrandedCopy(find(view, Volume, volume_id), node.name, tuple(slots), node.id)


def mark_lost(tx: Transaction, copy: StrandedCopy) -> None:
    """Give up a copy on a node that is down. If the node returns, it stops the copy's tasks."""
    node_id = copy.down_node_id
    if node_id is None:
        stop_lost_tasks(tx, copy.volume, filter(None, [copy.reported_loss]))
        return
    for task in tx.tasks_of_node(node_id):
        if (task.as_origin().service_name, task.slot) in copy.slots:
            stop_task(tx, task, "the data on its node was given up")

    def is_stranded(at: Location) -> bool:
        return (at.service_name, at.slot) in copy.slots

    volume, node = find(tx, Volume, copy.volume.id), find(tx, Node, node_id)
    tx.update(ledger.give_up_node(volume, node, is_stranded, tx.now_ns))


def start_restore(
    tx: Transaction,
    sources: Sequence[tuple[StrandedCopy, Backup | None]],
    new_id: NewId,
    parent_id: str = "",
    occupied: Container[str] = (),
) -> Step[Restore]:
    """Create a queued restore for copies of one group. A copy without a backup starts empty.

    Services that depend on the copies' users are held, unless another replica is serving them.
    `occupied` names the volumes that must be emptied first, because their node may have files.
    """
    restore_id, parts = new_id(), []
    for copy, backup in sources:
        mark_lost(tx, copy)
        part = new_part(copy.volume)
        if copy.reported_loss or part.volume in occupied:
            engine = copy.as_case().copy.engine
            part = replace(part, engine=engine, is_emptied=part.volume in occupied)
        if backup is not None:
            part = build_part(tx, backup, find(tx, Volume, copy.volume.id), copy.slots)
        parts.append(replace(part, lost_node=copy.node_name))
    names = {name for copy, _ in sources for name, _ in list_current_slots(tx, copy)}
    users = [service for name in sorted(names) if (service := tx.named(Service, name))]
    dependents = [
        dependent
        for service in users
        if not _is_serving(tx, service)
        for dependent in holds.find_dependents(tx, service)
    ]
    reason = f"volume {parts[0].display_name} is being restored"
    holds.hold_services(tx, (service.id for service in dependents), restore_id, reason)
    restore = Restore(
        target=RestoreTarget.LOST,
        # The parts with data come first, because the node has no work for the others.
        parts=tuple(sorted(parts, key=lambda part: not part.has_data)),
        services=tuple(sorted({service.name for service in (*users, *dependents)})),
    )
    return enqueue(tx, restore_id, restore, new_id, parent_id)


def _is_serving(view: View, service: Service) -> bool:
    tasks = view.tasks_of_service(service.id)
    return any(t.is_wanted and t.status.may_be_available and t.lost_at_ns is None for t in tasks)


def restore_lost_volumes(
    tx: Transaction,
    new_id: NewId,
    usable: Callable[[Backup], bool] = lambda backup: True,
    parent_id: str = "",
) -> None:
    """Start restoring every lost copy from its latest backup that `usable` accepts.

    The restores wait for an eligible node. Copies without such a backup remain lost, and so do
    copies that may have survived.
    """
    for group in find_groups(tx):
        sources = []
        for copy in group:
            backups = list_copy_backups(tx, copy.volume, copy.slots)
            good = (row for row in backups if not why_unusable(tx, row) and usable(row))
            if is_survived(tx, copy.volume, copy.node_name):
                continue
            if copy.down_node_id is None and (backup := next(good, None)):
                sources.append((copy, backup))
        if sources:
            start_restore(tx, sources, new_id, parent_id)


def list_backups(view: View, series: Collection[BackupSeries]) -> list[Backup]:
    """Return the backups of these series, latest first."""
    ids = {row.id for row in series}
    backups = (backup for backup in view.all(Backup) if backup.series_id in ids)
    return sorted(backups, key=lambda backup: (backup.taken_at_ns, backup.id), reverse=True)


def list_copy_backups(view: View, volume: Volume, slots: Collection[Slot]) -> list[Backup]:
    """Return the backups of the copy of a volume that these slots use, latest first.

    Backups of an earlier volume with the same name are not included.
    """
    series = [row for row in view.all(BackupSeries) if row.volume_id == volume.id]
    if count_copies(volume) > 1:
        series = [row for row in series if (row.service, row.slot) in slots]
    return list_backups(view, series)


def count_copies(volume: Volume) -> int:
    """Return the number of nodes that have, or have lost, separate data in a volume."""
    nodes = {place.node_id for place in volume.ledger.usable if not place.is_read_only}
    return len(nodes) + len({place.node_name for place in volume.ledger.losses})


def why_unusable(view: View, backup: Backup) -> str:
    """Return why a backup cannot be restored now, or "" if it can."""
    return "it is corrupt" if backup.is_corrupt else why_unavailable(view, backup.repository)


def check_usable(view: View, backup: Backup) -> None:
    """Raise CallError if a backup cannot be restored now."""
    if reason := why_unusable(view, backup):
        raise failed_precondition(
            f"backup {backup.id} cannot be restored: {reason}; select another backup with --backup"
        )


def build_part(view: View, backup: Backup, volume: Volume, slots: Sequence[Slot]) -> RestorePart:
    """Return the part that restores a backup for one of the slots that use a volume."""
    series = find(view, BackupSeries, backup.series_id)
    original = (series.service, series.slot)

    def rank(slot: Slot) -> tuple[bool, bool, bool]:
        service = view.named(Service, slot[0])
        can_load = service and service.spec.backup and service.spec.backup.restore
        return service is None, slot != original, not can_load

    name, slot = min((slot for slot in slots if slot[0]), key=rank, default=original)
    return replace(
        new_part(volume),
        backup_id=backup.id,
        taken_at_ns=backup.taken_at_ns,
        is_dump=backup.kind in (BackupKind.DUMP, BackupKind.MIXED),
        dumps=backup.dumps,
        size_bytes=backup.size_bytes,
        anomaly=describe_anomaly(view, backup),
        is_possibly_inconsistent=backup.is_possibly_inconsistent,
        engine=choose_engine(view, volume, name),
        service=name,
        slot=slot,
        replaces=volume.name,
    )


def new_part(volume: Volume) -> RestorePart:
    """Return a part for a volume that has no source yet."""
    return RestorePart(volume=volume.name, volume_id=volume.id, project_path=volume.project_path)


def choose_engine(view: View, volume: Volume, service_name: str) -> str:
    """Return the engine in which a service, which may have been removed, needs a volume."""
    if service := view.named(Service, service_name):
        return service.spec.task.engine
    default = next((row.default_engine for row in view.all(Cluster)), DOCKER)
    return next((copy.engine for copy in volume.ledger.current if copy.engine), default)
