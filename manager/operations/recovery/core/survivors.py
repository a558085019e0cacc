"""Makes a recovery prefer the copies on surviving machines to their backups."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.ledger import Copy, CopyCondition, CopyRole
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import OperationPhase, OperationWait, WaitReason
from skep.domain.rows.recovery import Recovery
from skep.explain.copies import name_storage
from skep.explain.text import join_names
from skep.explain.volume_recovery import Case, advise
from skep.manager.database.store.core.tables import View
from skep.manager.operations.core.step import Step, list_children
from skep.manager.operations.restores.core import steps
from skep.manager.operations.restores.core.admission import has_survivor, wait_for_reports
from skep.manager.orchestration import ledger

# If some machines have survived, the others are probably being rejoined one after the other.
LATE_NODES_NS = 60 * SECOND_NS


def wait_for_survivors(step: Step[Recovery]) -> OperationWait | None:
    """Return what to wait for before it is known which copies have survived."""
    view = step.tx
    if wait := wait_for_reports(step):
        return wait
    volumes = [volume for volume in view.all(Volume) if volume.ledger.losses]
    present = {node.name for node in view.all(Node) if node.is_responsive}
    missing = {
        lost.node_name
        for volume in volumes
        for lost in volume.ledger.losses
        if lost.policy.is_automatic and lost.node_name not in present
        if ledger.find_survivor(view, volume, lost.node_name) is None
    }
    joined_at_ns = max((node.created_at_ns for node in view.all(Node)), default=0)
    is_early = view.now_ns < joined_at_ns + LATE_NODES_NS
    if missing and is_early and any(volume.ledger.survivors for volume in volumes):
        detail = (
            f"waiting up to a minute for {join_names(sorted(missing))} to rejoin with their data"
        )
        return OperationWait(reason=WaitReason.USER, subject="join nodes", detail=detail)
    return None


def use_survivors(step: Step[Recovery]) -> None:
    """Assign slots to their surviving copies, and cancel the restores that would bypass one."""
    tx, busy = step.tx, set[str]()
    for child in list_children(tx, step.id):
        if child.restore is None or child.is_finished:
            continue
        is_reversible = child.phase is not OperationPhase.COMMITTING and not child.canceled_by
        if is_reversible and has_survivor(tx, child.restore):
            restore = step.for_other(child.id)
            restore.write(canceled_by="the recovery, because a copy has survived")
            steps.cancel(restore, False)
        if not step.for_other(child.id).operation.is_finished:
            busy.update(part.volume_id for part in child.restore.parts)
    for volume in tx.all(Volume):
        is_free = volume.ledger.survivors and volume.id not in busy and volume.lock is None
        if is_free and (changed := ledger.use_survivors(tx, volume)) != volume:
            tx.update(changed)


def list_bypassed_copies(view: View) -> list[str]:
    """Describe the copies that have turned up after a backup or an older copy was put to use."""
    saved = {
        (series.volume_id, backup.copy_id)
        for backup in view.all(Backup)
        if backup.copy_id and (series := view.get(BackupSeries, backup.series_id))
    }
    return [
        describe_bypassed(volume, node, is_original=(volume.id, copy.id) in saved)
        for volume in view.all(Volume)
        for copy in volume.ledger.unknown
        if not volume.ledger.losses
        if not volume.ledger.is_usable_on(copy.node_id)
        if _may_be_newer(view, volume, copy, is_original=(volume.id, copy.id) in saved)
        if (node := view.get(Node, copy.node_id))
    ]


def _may_be_newer(view: View, volume: Volume, copy: Copy, *, is_original: bool) -> bool:
    if copy.handover is not None:
        target = view.named(Node, copy.handover.node_name)
        return is_original and not (target and volume.ledger.is_usable_on(target.id))
    is_needed = any(ledger.needs_data(view, volume, place) for place in volume.ledger.usable)
    return is_original or (bool(copy.id) and is_needed)


def describe_bypassed(volume: Volume, node: Node, *, is_original: bool = False) -> str:
    """Describe a node's copy that no slot uses, and the commands that use or delete it."""
    text = (
        f"node {node.name} has {'the original' if is_original else 'another'} copy of "
        f"{name_storage(volume.display_name)}, which may be newer than the data in use"
    )
    copy = Copy(role=CopyRole.UNKNOWN, condition=CopyCondition.PRESENT, node_id=node.id)
    return text if volume.is_bind else f"{text}; {advise(Case(volume, copy, node.name))}"
