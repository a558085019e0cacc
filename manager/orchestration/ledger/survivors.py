"""Decides whether a copy that has outlived its node or cluster can take the place of a lost one.

The copy that the slots had is at least as recent as its backups, so it is better than any of them.
After a cluster restore it is used automatically, unless there is a reason to doubt it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.options.constraints import are_met
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.copies import CopyWriter
from skep.domain.rows.ledger import Copy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Revision, Service, Volume, revision_id
from skep.explain.copies import name_storage
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.ledger.commands import build_copy, install, is_abandoned
from skep.manager.orchestration.ledger.transitions import Event


class Finding(NamedTuple):
    """The surviving copy that best replaces the copy that was lost with one node."""

    node: Node
    survivor: Copy
    doubt: str
    """Why a user must decide, or ""."""


def find_survivor(view: View, volume: Volume, node_name: str) -> Finding | None:
    """Return the best candidate for the copy that was lost with the node of this name, if any."""
    losses = [lost for lost in volume.ledger.lost_on(node_name) if not lost.is_reported_lost]
    candidates = [
        (node, survivor)
        for survivor in (volume.ledger.survivors if losses else ())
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


def is_candidate(volume: Volume, lost: Copy, node: Node, survivor: Copy) -> bool:
    """Return whether files on a node may be the data that a slot has lost, or a successor of it."""
    if lost.is_reported_lost or not lost.node_name or lost.engine not in ("", survivor.engine):
        return False
    if _is_same(lost, survivor):
        return True
    is_taken = volume.ledger.is_usable_on(node.id) or any(
        _is_same(at, survivor) for at in volume.ledger.losses
    )
    if is_taken or is_abandoned(volume, survivor.id):
        return False
    if node.name == lost.node_name:
        return True
    # Other nodes may use the same name for the data of other slots.
    is_only_copy = (
        not volume.ledger.usable and len({at.node_name for at in volume.ledger.losses}) == 1
    )
    return is_only_copy and bool(survivor.id) and node.name not in lost.policy.old_copy_nodes


def _is_same(lost: Copy, survivor: Copy) -> bool:
    return bool(lost.id) and lost.id == survivor.id


def _list_doubts(
    view: View, volume: Volume, losses: list[Copy], node: Node, survivor: Copy
) -> Iterator[str]:
    evidence = survivor.evidence
    assert evidence is not None, survivor
    if evidence.foreign_user:
        yield f"container {evidence.foreign_user} is using it"
    if survivor.handover and survivor.handover.is_after(losses[0].handover):
        yield (
            f"it was later moved to node {survivor.handover.node_name}, so first join that node, "
            "which may have newer data"
        )
    if evidence.starts is not None and evidence.starts < losses[0].starts:
        yield "it has been reverted to an earlier state"
    series = {row.id for row in view.all(BackupSeries) if row.volume_id == volume.id}
    backups = (row for row in view.all(Backup) if row.series_id in series and not row.is_corrupt)
    own = (row for row in backups if row.copy_id == survivor.id)
    latest = max(own, key=lambda row: row.taken_at_ns, default=None)
    if latest is not None and latest.snapshot_id not in evidence.backup_ids:
        yield "it may be older than its latest backup"
    writer, saved_at_ns = evidence.last_writer, losses[0].policy.saved_at_ns
    names = sorted({at.service_name for lost in losses for at in lost.bindings})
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


def use_survivors(view: View, volume: Volume) -> Volume:
    """Return a volume whose slots use the surviving copies that need no decision."""
    for node_name in sorted(
        {lost.node_name for lost in volume.ledger.losses if lost.policy.is_automatic}
    ):
        finding = find_survivor(view, volume, node_name)
        if finding is None or finding.doubt:
            continue
        found = finding.survivor
        for lost in volume.ledger.lost_on(node_name):
            new = build_copy(found.node_id, found.engine, lost.bindings, has_files=True)
            new = replace(new, id=found.id, is_adopted=lost.is_adopted, handover=found.handover)
            volume = install(volume, Event.CHOOSE, lost, new)
    return volume


def describe_survivor(volume: Volume, finding: Finding) -> str:
    """Describe a surviving copy that is not used automatically."""
    doubt = f", but {finding.doubt}" if finding.doubt else ""
    node, subject = finding.node.name, name_storage(volume.display_name)
    return f"node {node} has a copy of {subject}{doubt}"
