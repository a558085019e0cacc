"""Applies the copies that a node reports to the ledgers of their volumes, and to its tasks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from skep.domain.base import NodeId, replace
from skep.domain.rows.copies import CopyReport, LocalCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.explain.text import printable
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.volumes.copies import find_mounting_tasks, with_reported_backing

# These bound what one node can add to a volume's row.
ID_LIMIT = 64
DIRECTORY_LIMIT = 300
BACKUP_IDS_LIMIT = 16


@dataclass(frozen=True)
class Disk:
    """The latest report of a node's engine, with its copies by name."""

    node_id: NodeId
    engine: str
    copies: Mapping[str, LocalCopy]


def read_report(node_id: NodeId, report: CopyReport) -> Disk:
    """Return the parts of a report that are compared, within their limits."""
    return Disk(node_id, report.engine, {copy.name: _limit(copy) for copy in report.copies})


def _limit(copy: LocalCopy) -> LocalCopy:
    writer = copy.last_writer and replace(
        copy.last_writer,
        service_name=printable(copy.last_writer.service_name[:DIRECTORY_LIMIT]),
        image=printable(copy.last_writer.image[:DIRECTORY_LIMIT]),
    )
    return replace(
        copy,
        id=copy.id[:ID_LIMIT],
        directory=printable(copy.directory[:DIRECTORY_LIMIT]),
        live_directory=printable(copy.live_directory[:DIRECTORY_LIMIT]),
        foreign_user=printable(copy.foreign_user[:DIRECTORY_LIMIT]),
        last_writer=writer,
        backup_ids=tuple(id_[:ID_LIMIT] for id_ in copy.backup_ids[-BACKUP_IDS_LIMIT:]),
        handover=copy.handover
        and replace(copy.handover, node_name=printable(copy.handover.node_name[:ID_LIMIT])),
    )


def compare(view: View, disk: Disk, volume: Volume, *, is_new_report: bool) -> Volume:
    """Return a volume's row as it should be, given a node's disk. It may be unchanged."""
    node = view.get(Node, disk.node_id)
    if node is None or any(removed.name == volume.name for removed in node.removed_volumes):
        # The report describes the files that the node is about to delete.
        return volume
    files = disk.copies.get(volume.name)
    seen = ledger.Observation(node, disk.engine, files, is_new_report)
    volume = ledger.observe(view, volume, seen)
    if files is None or not files.is_admin_only:
        return volume
    names = {at.service_name for at in volume.ledger.bound if at.copy.is_on(node.id, disk.engine)}
    services = filter(None, (view.named(Service, name) for name in names))
    return with_reported_backing(volume, files, (service.spec for service in services))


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
    if set(changed.ledger.losses) <= set(volume.ledger.losses):
        return
    for task in find_mounting_tasks(tx, name, disk.node_id):
        if order(task.status.state) < order(TaskState.RUNNING):
            is_canceled = task.desired_state is DesiredState.READY
            tx.update(replace(task, desired_state=DesiredState.SHUTDOWN, is_canceled=is_canceled))
            service = tx.get(Service, task.service_id)
            if service is not None and service.one_off is not None:
                failure = f"the data of {name} is lost"
                tx.update(replace(service, one_off=replace(service.one_off, failure=failure)))
