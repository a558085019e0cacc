"""Compares what a node finds on its disk with a volume's ledger.

A copy takes the ID that its node reports first. From then on, it is lost while it is missing, has
another ID, has been reverted, or was moved without the managers' knowledge. A report changes only
the copies of its own node. A host path has no identity, so only its node decides if it is usable.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from skep.domain.base import NodeId, replace
from skep.domain.options.constraints import are_met
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.copies import CopyWriter, LocalCopy
from skep.domain.rows.ledger import Copy, CopyCondition, CopyEvidence, CopyRole, Location
from skep.domain.rows.nodes import Node, share_engine
from skep.domain.rows.objects import Revision, Service, Volume, revision_id
from skep.domain.rows.operations import Operation, OperationKind
from skep.domain.rows.restores import RestoreTarget
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import LOCAL
from skep.domain.storage import storage_of
from skep.explain.copies import name_storage
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.ledger.transitions import (
    Event,
    apply,
    build_copy,
    install,
    is_abandoned,
    list_found,
    select,
    with_condition,
)

# Each lost copy has few candidates, unless many nodes share one engine.
EXTRA_SURVIVORS_LIMIT = 16


class Observation(NamedTuple):
    """What one engine of a node has under a volume's name."""

    node: Node
    engine: str
    files: LocalCopy | None
    is_new: bool
    """False if the report may predate a copy without an ID, and so cannot contradict it."""


def observe(view: View, volume: Volume, report: Observation) -> Volume:
    """Return a volume's row as it should be, given a node's disk. It may be unchanged."""
    if volume.is_bind:
        return _observe_path(view, volume, report)
    for lost in volume.ledger.losses:
        if lost.is_on(report.node.id, report.engine):
            volume = _observe_lost(view, volume, lost, report.files)
    for copy in volume.ledger.held_on(report.node.id, report.engine):
        volume = _observe_held(view, volume, copy, report)
    volume = _observe_other(view, volume, report)
    if not volume.ledger.losses:
        for copy in volume.ledger.survivors:
            new = replace(copy, evidence=None) if copy.role is CopyRole.UNKNOWN else None
            volume = apply(volume, Event.OBSERVE, copy, new)
    if not volume.ledger.survivors or _is_being_replaced(view, volume):
        return volume
    # A recovery decides for itself, once all nodes have reported.
    active = (row.kind for row in view.all(Operation) if not row.is_finished)
    return volume if OperationKind.RECOVERY in active else use_survivors(view, volume)


def observe_start(volume: Volume, node_id: NodeId, files: LocalCopy) -> Volume:
    """Record only the number of starts that a node has reported."""
    copy = volume.ledger.confirmed_on(node_id, files.engine)
    if copy is None or copy.id != files.id or volume.is_bind:
        return volume
    new = replace(copy, starts=max(copy.starts, files.starts or 0))
    return apply(volume, Event.OBSERVE, copy, new)


def await_report(volume: Volume, node_id: NodeId, engine: str) -> Volume:
    """Keep tasks off a node that has missed a probe, until it reports whether it has files."""
    if volume.ledger.confirmed_on(node_id, engine) or list_found(volume, node_id, engine):
        return volume
    new = replace(build_copy(node_id, engine), role=CopyRole.UNKNOWN)
    return apply(volume, Event.OBSERVE, None, new)


def needs_data(view: View, volume: Volume, place: Location, *, with_node: bool = True) -> bool:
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


def _observe_path(view: View, volume: Volume, report: Observation) -> Volume:
    """Record whether a host path is usable, which it is while its node reports it with any ID."""
    for copy in volume.ledger.current:
        if not copy.is_on(report.node.id, report.engine):
            continue
        new = copy
        if report.files and report.files.id:
            present = build_copy(copy.node_id, report.engine, copy.bindings, has_files=True)
            new = replace(present, id=report.files.id)
            if copy.is_lost:
                is_free = not _is_being_replaced(view, volume)
                return install(volume, Event.OBSERVE, copy, new) if is_free else volume
        elif copy.id and not volume.lock:
            new = _lose(view, volume, copy, report) or copy
        volume = apply(volume, Event.OBSERVE, copy, new)
    return volume


def _judge(copy: Copy, files: LocalCopy | None) -> CopyCondition:
    """Return whether a node has a copy with its latest writes, or else what has happened to it."""
    if files is None:
        return CopyCondition.MISSING
    # Without an ID, the files are all that distinguishes the copy from a new volume.
    if files.id != copy.id or (files.is_empty and not files.id):
        return CopyCondition.REPLACED
    if files.is_behind(copy.starts):
        return CopyCondition.OUTDATED
    return CopyCondition.MOVED if files.is_superseded(copy.handover) else CopyCondition.PRESENT


def _as_lost(copy: Copy, node_name: str, files: LocalCopy | None) -> Copy:
    lost = replace(with_condition(copy, _judge(copy, files)), node_name=node_name)
    handover = files.handover if files and lost.condition is CopyCondition.MOVED else None
    return replace(lost, moved_to=handover.node_name) if handover else lost


def _observe_lost(view: View, volume: Volume, lost: Copy, files: LocalCopy | None) -> Volume:
    """Use a lost copy again if it is back, unless a user is replacing it."""
    if files and not (lost.id or files.is_empty or is_abandoned(volume, files.id)):
        # The report that lacked the files may have predated them, and they have an ID by now.
        files = replace(files, id="")
    if _judge(lost, files) is not CopyCondition.PRESENT:
        new = lost if volume.lock else _as_lost(lost, lost.node_name, files)
        return apply(volume, Event.OBSERVE, lost, new)
    if _is_being_replaced(view, volume):
        return volume
    return install(volume, Event.OBSERVE, lost, with_condition(lost, CopyCondition.PRESENT))


def _observe_held(view: View, volume: Volume, copy: Copy, report: Observation) -> Volume:
    """Confirm a usable or former copy, or lose it."""
    files, new = report.files, copy
    if _is_contradicted(volume, copy, report):
        if volume.lock is not None or not copy.is_usable:
            # The operation's job fails, and the loss is recorded when the lock is released. A
            # former copy is lost once a slot needs it.
            return volume
        if lost := _lose(view, volume, copy, report):
            return apply(volume, Event.OBSERVE, copy, lost)
        new = build_copy(copy.node_id, copy.engine, copy.bindings)
    elif copy.is_usable and files is not None and files.is_adopted:
        volume = replace(volume, is_external=True)
    others = list_found(volume, report.node.id, report.engine)
    was_unknown = any(other.role is CopyRole.UNKNOWN for other in others)
    # A node may be creating a new volume that has no ID yet.
    if files and (new.is_confirmed or (new.is_usable and (files.id or was_unknown))):
        new = replace(new, engine=report.engine, is_adopted=new.is_adopted or was_unknown)
        new = _confirm(view, new, files)
    return apply(volume, Event.OBSERVE, copy, new)


def _is_contradicted(volume: Volume, copy: Copy, report: Observation) -> bool:
    if not copy.is_confirmed:
        return report.files is not None and is_abandoned(volume, report.files.id)
    if not copy.id:
        return report.files is None and report.is_new
    return _judge(copy, report.files) is not CopyCondition.PRESENT


def _lose(view: View, volume: Volume, copy: Copy, report: Observation) -> Copy | None:
    """Return a copy as lost, or None if no slot needs it. Other slots are bound when they start."""
    needed = select(
        copy, lambda at: not at.is_network and needs_data(view, volume, at, with_node=False)
    )
    if volume.is_expired or not needed:
        return None
    return _as_lost(
        replace(copy, engine=report.engine, bindings=needed), report.node.name, report.files
    )


def _confirm(view: View, copy: Copy, files: LocalCopy) -> Copy:
    """Return a copy with the details of a report that does not contradict it."""
    handover = files.handover if files.is_superseded(copy.handover) else copy.handover
    new = replace(with_condition(copy, CopyCondition.PRESENT), id=files.id, handover=handover)
    if not files.live_directory:
        is_due = (files.starts or 0) > copy.starts and not _is_starting(view, copy)
        return replace(new, starts=files.starts) if is_due else new
    # A decision applies only to the directories for which it was made.
    is_same = (copy.directory, copy.live_directory) == (files.directory, files.live_directory)
    return replace(
        new,
        condition=CopyCondition.DIVERGED,
        directory=files.directory,
        live_directory=files.live_directory,
        is_live_empty=files.is_live_empty,
        decision=copy.decision if is_same else new.decision,
    )


def _is_starting(view: View, copy: Copy) -> bool:
    """Return whether a task is about to report its start, with which the count is stored."""
    slots = {(at.service_name, at.slot) for at in copy.bindings}
    return any(
        (task.service_name, task.slot) in slots
        and task.desired_state is DesiredState.RUNNING
        and order(task.status.state) < order(TaskState.RUNNING)
        and not task.is_extra
        for task in view.tasks_of_node(copy.node_id)
    )


def _observe_other(view: View, volume: Volume, report: Observation) -> Volume:
    """Record the files that no slot uses, if they are unknown or may replace a lost copy."""
    node, engine, files, _ = report
    old = next(iter(list_found(volume, node.id, engine)), None)
    if files is None:
        return apply(volume, Event.OBSERVE, old, None)
    is_held = any(c.is_usable or c.is_confirmed for c in volume.ledger.held_on(node.id, engine))
    # An operation may be writing these files.
    if volume.lock and not is_held and old and old.role is CopyRole.UNKNOWN:
        return volume
    is_harmless = is_held or volume.lock or files.is_empty or files.is_remote
    is_unknown = not (is_harmless or _is_accounted_for(view, volume, node, engine))
    new = replace(
        build_copy(node.id, engine, has_files=True),
        role=CopyRole.UNKNOWN if is_unknown else CopyRole.CANDIDATE,
        id=files.id,
        handover=files.handover,
    )
    if (files.id or not files.is_empty) and _may_survive(view, volume, node, new):
        evidence = CopyEvidence(
            foreign_user=files.foreign_user,
            last_writer=files.last_writer,
            backup_ids=files.backup_ids,
            starts=files.starts,
        )
        new = replace(new, evidence=evidence)
    return apply(volume, Event.OBSERVE, old, new if is_unknown or new.evidence else None)


def _may_survive(view: View, volume: Volume, node: Node, copy: Copy) -> bool:
    losses = volume.ledger.losses
    if not any(_is_candidate(volume, lost, node, copy) for lost in losses):
        return False
    rivals = [other for other in volume.ledger.survivors if not other.is_on(node.id, copy.engine)]
    if len(rivals) >= len(losses) + EXTRA_SURVIVORS_LIMIT:
        return False
    # Other files may stem from an attempt to restore the lost data on this node.
    targets = (row.restore.node_id for row in _list_restores(view, volume) if row.restore)
    return volume.ledger.was_current(copy) or node.id not in targets


def _list_restores(view: View, volume: Volume) -> list[Operation]:
    """Return the restores of a volume's lost data, including finished restores."""
    return [
        row
        for row in view.all(Operation)
        if row.restore and row.restore.target is RestoreTarget.LOST
        if any(part.volume_id == volume.id for part in row.restore.parts)
    ]


def _is_being_replaced(view: View, volume: Volume) -> bool:
    return bool(volume.lock) or not all(row.is_finished for row in _list_restores(view, volume))


def _is_accounted_for(view: View, volume: Volume, node: Node, engine: str) -> bool:
    """Return whether the ledger explains files on a node that no slot uses there."""
    ledger = volume.ledger
    if ledger.lost_on(node.name):
        return False
    left = {at.node_id for at in ledger.former} | {old.node_id for old in ledger.old_copies}
    # Such a volume's files are not the engine's own, and may be the same on every node.
    is_external = volume.driver not in ("", LOCAL) or bool(volume.driver_options)
    if is_external or node.id in left:
        return True
    holders = left.union(copy.node_id for copy in ledger.current)
    others = (view.get(Node, id_) for id_ in holders - {node.id} if engine == DOCKER)
    return any(other is not None and share_engine(node, other) for other in others)


class Finding(NamedTuple):
    """The surviving copy that best replaces the copy that was lost with one node."""

    node: Node
    survivor: Copy
    doubt: str
    """Why a user must decide, or ""."""


def find_survivor(view: View, volume: Volume, node_name: str) -> Finding | None:
    """Return the best candidate for the copy that was lost with the node of this name, if any.

    The copy that the slots had is at least as recent as its backups, so it is better than any of
    them. After a cluster restore it is used automatically, unless there is a reason to doubt it.
    """
    losses = [lost for lost in volume.ledger.lost_on(node_name) if not lost.is_reported_lost]
    candidates = [
        (node, survivor)
        for survivor in (volume.ledger.survivors if losses else ())
        if (node := view.get(Node, survivor.node_id))
        and _is_candidate(volume, losses[0], node, survivor)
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


def _is_candidate(volume: Volume, lost: Copy, node: Node, survivor: Copy) -> bool:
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
        copy = finding.survivor
        for lost in volume.ledger.lost_on(node_name):
            new = build_copy(copy.node_id, copy.engine, lost.bindings, has_files=True)
            new = replace(new, id=copy.id, is_adopted=lost.is_adopted, handover=copy.handover)
            volume = install(volume, Event.CHOOSE, lost, new)
    return volume


def describe_survivor(volume: Volume, finding: Finding) -> str:
    """Describe a surviving copy that is not used automatically."""
    doubt = f", but {finding.doubt}" if finding.doubt else ""
    node, subject = finding.node.name, name_storage(volume.display_name)
    return f"node {node} has a copy of {subject}{doubt}"
