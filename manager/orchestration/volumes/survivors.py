"""Decides whether a copy that has outlived its node or cluster can take the place of a lost one.

The copy that the slots had is at least as recent as its backups, so it is better than any of them.
After a cluster restore it is used automatically, unless there is a reason to doubt it.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.options.constraints import are_met
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.copies import CopyWriter, RecordedCopy, Survivor
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import (
    LostVolume,
    Revision,
    Service,
    Volume,
    VolumeLocation,
    revision_id,
)
from skep.explain.copies import name_storage
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.volumes.copies import without_copies


class Finding(NamedTuple):
    """The surviving copy that best replaces the copy that was lost with one node."""

    node: Node
    survivor: Survivor
    doubt: str
    """Why a user must decide, or ""."""


def find_survivor(view: View, volume: Volume, node_name: str) -> Finding | None:
    """Return the best candidate for the copy that was lost with the node of this name, if any."""
    losses = [lost for lost in volume.lost if lost.node_name == node_name and not lost.location]
    candidates = [
        (node, survivor)
        for survivor in (volume.survivors if losses else ())
        if (node := view.get(Node, survivor.node_id))
        and is_candidate(volume, losses[0], node, survivor)
    ]
    if not candidates:
        return None
    lost = losses[0]
    candidates.sort(key=lambda c: (not _is_same(lost, c[1]), c[0].name != node_name, c[0].name))
    node, survivor = candidates[0]
    if not _is_same(lost, survivor):
        return Finding(node, survivor, "it is not the copy that the cluster had recorded")
    if survivor.handover and survivor.handover.is_after(lost.handover):
        target = survivor.handover.node_name
        for other, rival in candidates:
            if other.name == target and not _is_same(lost, rival):
                return Finding(
                    other, rival, f"the managers do not know its move from node {node.name}"
                )
    doubts = [
        *(
            f"node {other.name} has another copy, to which the volume may have moved since"
            for other, rival in candidates
            if not _is_same(lost, rival)
        ),
        *_list_doubts(view, volume, losses, node, survivor),
    ]
    return Finding(node, survivor, "; ".join(doubts))


def is_candidate(volume: Volume, lost: LostVolume, node: Node, survivor: Survivor) -> bool:
    """Return whether files on a node may be the data that a slot has lost, or a successor of it."""
    if lost.location or not lost.node_name or lost.engine not in ("", survivor.engine):
        return False
    if _is_same(lost, survivor):
        return True
    is_taken = volume.is_located_on(node.id) or any(_is_same(at, survivor) for at in volume.lost)
    if is_taken or survivor.id in volume.abandoned_copy_ids:
        return False
    if node.name == lost.node_name:
        return True
    # Other nodes may use the same name for the data of other slots.
    is_only_copy = not volume.locations and len({at.node_name for at in volume.lost}) == 1
    return is_only_copy and bool(survivor.id) and node.name not in lost.old_copy_nodes


def _is_same(lost: LostVolume, survivor: Survivor) -> bool:
    return bool(lost.copy_id) and lost.copy_id == survivor.id


def _list_doubts(
    view: View, volume: Volume, losses: list[LostVolume], node: Node, survivor: Survivor
) -> Iterator[str]:
    if survivor.foreign_user:
        yield f"container {survivor.foreign_user} is using it"
    if survivor.handover and survivor.handover.is_after(losses[0].handover):
        yield (
            f"it was later moved to node {survivor.handover.node_name}, so first join that node, "
            "which may have newer data"
        )
    if survivor.starts is not None and survivor.starts < losses[0].starts:
        yield "it has been reverted to an earlier state"
    series = {row.id for row in view.all(BackupSeries) if row.volume_id == volume.id}
    backups = (row for row in view.all(Backup) if row.series_id in series and not row.is_corrupt)
    own = (row for row in backups if row.copy_id == survivor.id)
    latest = max(own, key=lambda row: row.taken_at_ns, default=None)
    if latest is not None and latest.snapshot_id not in survivor.backup_ids:
        yield "it may be older than its latest backup"
    writer, saved_at_ns = survivor.last_writer, losses[0].saved_at_ns
    names = sorted({lost.service_name for lost in losses})
    services = [service for name in names if (service := view.named(Service, name))]
    if writer and services and saved_at_ns and not _is_known(view, writer, saved_at_ns):
        image = f" ({writer.image})" if writer.image else ""
        yield (
            f"it was last written by a release of {writer.service_name}{image} that the restored "
            "state does not know, so first deploy the latest files with "
            "'skep stack deploy --detach'"
        )
    for service in services:
        if not are_met(service.spec.task.placement.constraints, node):
            yield f"the node does not meet the constraints of {service.name}"


def _is_known(view: View, writer: CopyWriter, saved_at_ns: int) -> bool:
    """Return whether the database had a release when it was saved. Numbers are reused afterward."""
    service = view.get(Service, writer.service_id)
    if service is None:
        return False
    revision = view.get(Revision, revision_id(service.id, writer.revision))
    if revision is None:
        return writer.revision <= service.revision
    return revision.created_at_ns <= saved_at_ns


def with_used_survivors(view: View, volume: Volume) -> Volume:
    """Return a volume whose slots use the surviving copies that need no decision."""
    for node_name in sorted({lost.node_name for lost in volume.lost if lost.uses_survivor}):
        finding = find_survivor(view, volume, node_name)
        if finding is None or finding.doubt:
            continue
        node_id, survivor = finding.node.id, finding.survivor
        losses = [lost for lost in volume.lost if lost.node_name == node_name]
        places = (
            VolumeLocation(
                service_name=at.service_name, slot=at.slot, node_id=node_id, engine=survivor.engine
            )
            for at in losses
        )
        record = RecordedCopy(
            node_id=node_id,
            engine=survivor.engine,
            id=survivor.id,
            is_adopted=losses[0].is_adopted,
            handover=survivor.handover,
        )
        volume = replace(
            volume,
            locations=(*volume.locations, *places),
            copies=(*without_copies(volume, node_id).copies, record),
            lost=tuple(lost for lost in volume.lost if lost not in losses),
            survivors=tuple(other for other in volume.survivors if other.id != survivor.id),
        )
    return volume


def describe_choice(volume: Volume, finding: Finding) -> str:
    """Describe a surviving copy that is not used automatically, and the command that uses it."""
    doubt = f", but {finding.doubt}" if finding.doubt else ""
    node, subject = finding.node.name, name_storage(volume.name)
    command = f"skep volume recover {shlex.quote(volume.name)} --existing --node {node}"
    return f"node {node} has a copy of {subject}{doubt}; to use it, run '{command}'"
