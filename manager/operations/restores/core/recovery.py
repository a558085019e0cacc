"""Computes the ways to recover data that is lost or on a dead node, and starts one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from skep.domain.messages.restores import RecoverServiceRequest, RecoveryChoice, RecoveryPlan
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.users import User
from skep.explain.copies import describe_lost
from skep.explain.retained import advise_use
from skep.explain.text import format_time
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.catalog import describe_anomaly
from skep.manager.operations.core.step import NewId
from skep.manager.operations.restores.core.lost import (
    StrandedCopy,
    find_groups,
    list_current_slots,
    start_restore,
)
from skep.manager.operations.restores.core.requests import launch
from skep.manager.operations.restores.core.selection import (
    check_usable,
    list_copy_backups,
    why_unusable,
)
from skep.manager.orchestration import ledger
from skep.manager.orchestration.volumes.divergence import diverged_reason
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.resources.core import lost_files
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.lost_files import NO_FINDINGS, Findings

# These bound the size of a plan.
BACKUPS_LIMIT = 2000
NOTES_LIMIT = 5


def build_plan(view: View, ref: str, user: User | None) -> RecoveryPlan:
    """Return the choices for a service. Raises CallError if it has nothing to recover."""
    service, groups = _find_service_groups(view, ref, user)
    group = groups[0]
    backups = {copy.volume.name: _list_backups(view, copy, user) for copy in group}
    reasons = {row.id: why_unusable(view, row) for rows in backups.values() for row in rows}
    usable = {name: [row for row in rows if not reasons[row.id]] for name, rows in backups.items()}
    notes = [describe_lost(c.volume.display_name, lost) for c in group if (lost := c.reported_loss)]
    findings = [(c.volume, ledger.find_survivor(view, c.volume, c.node_name)) for c in group]
    notes += [ledger.describe_choice(volume, finding) for volume, finding in findings if finding]
    notes += [
        f"the latest backup of {name} is suspect: {anomaly}; select that with --backup"
        for name, rows in usable.items()
        if rows and rows[0].last_good_id and (anomaly := describe_anomaly(view, rows[0]))
    ]
    notes += [note for copy in group for note in _describe_old_copies(view, copy)]
    notes += [f"backup {id_} cannot be used: {why}" for id_, why in reasons.items() if why]
    old_files, can_use_old_files = _describe_old_files(view, group[0])
    names = {name for copy in group for name, _ in list_current_slots(view, copy)}
    return RecoveryPlan(
        service=service.name,
        volumes=tuple(backups),
        services=tuple(sorted(names)),
        old_node=group[0].node_name,
        surviving_node=survivor.node.name if (survivor := findings[0][1]) else "",
        old_files=old_files,
        can_use_old_files=can_use_old_files,
        choices=(*_list_choices(usable), RecoveryChoice(empty=tuple(backups), loss="all data")),
        notes=tuple(notes[:NOTES_LIMIT]),
        remaining=len(groups) - 1,
    )


def recover_service(
    tx: Transaction, request: RecoverServiceRequest, new_id: NewId, findings: Findings = NO_FINDINGS
) -> Operation:
    """Give up a service's data that is lost or on a dead node, and start replacing it.

    Raises:
        CallError: The request does not account for each volume, or no node is eligible.
    """
    user = permissions.limited_user(tx, tx.caller)
    service, (group, *_) = _find_service_groups(tx, request.ref, user)
    sources = [(copy, _select_source(tx, copy, request, user)) for copy in group]
    if len(request.backups) + len(request.empty) != len(group):
        raise failed_precondition(
            f"the request does not match the lost volumes; run 'skep service recover "
            f"{service.name}' to see the current choices"
        )
    occupied = [
        copy.volume.name
        for copy, backup in sources
        if backup is None and _must_empty(tx, copy, request.node, findings)
    ]
    step = start_restore(tx, sources, new_id, occupied=occupied)
    step.update(no_retain=request.no_retain)
    return launch(step, request.node)


def _must_empty(view: View, copy: StrandedCopy, node_ref: str, findings: Findings) -> bool:
    """Return whether a node has to set files aside, so that a volume starts empty.

    Raises:
        CallError: It is a bind mount, which Skep neither empties nor creates again.
    """
    lost = copy.reported_loss
    if lost is None:
        return False
    node = find(view, Node, node_ref or lost.node_id)
    if not copy.volume.is_bind:
        return lost_files.may_have_files(findings, copy.volume, node.id)
    lost_files.check_can_start_empty(findings, copy.volume, node)
    return False


def _select_source(
    view: View, copy: StrandedCopy, request: RecoverServiceRequest, user: User | None
) -> Backup | None:
    name = copy.volume.name
    backups = [row for row in _list_backups(view, copy, user) if row.id in request.backups]
    if len(backups) + (name in request.empty) != 1:
        raise failed_precondition(f"specify either one backup of {name}, or that it starts empty")
    if backups:
        check_usable(view, backups[0])
        return backups[0]
    if not copy.node_name:
        raise failed_precondition(
            f"shared volume {name} may still have files, which Skep does not delete; to start with "
            f"whatever it contains, run 'skep volume recover {name} --empty'"
        )
    return None


def _list_backups(view: View, copy: StrandedCopy, user: User | None) -> list[Backup]:
    return [
        backup
        for backup in list_copy_backups(view, copy.volume, copy.slots)
        if user is None or user.covers(find(view, BackupSeries, backup.series_id).stack)
    ]


def _find_service_groups(
    view: View, ref: str, user: User | None
) -> tuple[Service, list[list[StrandedCopy]]]:
    service = find(view, Service, ref)
    groups = [
        group
        for group in find_groups(view)
        if any(name == service.name for copy in group for name, _ in list_current_slots(view, copy))
    ]
    if user is not None:
        volumes = (copy.volume for group in groups[:1] for copy in group)
        permissions.check_rows(view, user, (service, *volumes))
    if not groups:
        places = ((row, at) for row in view.all(Volume) for at in row.ledger.usable)
        own = ((row, at.node_id) for row, at in places if at.service_name == service.name)
        raise failed_precondition(
            next(filter(None, (diverged_reason(view, *place) for place in own)), "")
            or f"service {service.name} has no data that is lost or on a node that is down; to "
            "replace its current data, use 'skep backup restore'"
        )
    return service, groups


def _describe_old_files(view: View, copy: StrandedCopy) -> tuple[str, bool]:
    name, node = copy.node_name, view.named(Node, copy.node_name)
    if not name:
        return "use the files in the shared storage, once no old machine writes to them", True
    if (lost := copy.reported_loss) is not None:
        if lost.is_stale:
            return f"use the files on node {name}, without the latest writes", True
        if copy.volume.ledger.unknown_on(lost.node_id, lost.engine):
            return f"use the files that node {name} has now, although they are another copy", True
        return f"mount the disk on node {name}, or put the files back and use --existing", True
    if finding := ledger.find_survivor(view, copy.volume, name):
        caution = f" (caution: {finding.doubt})" if finding.doubt else ""
        return f"use the copy that has survived on node {finding.node.name}{caution}", True
    if copy.down_node_id is not None:
        return f"repair node {name}; the service resumes there automatically", False
    if node is not None and node.state is NodeState.READY:
        return f"use the files on node {name}, if it still has them", True
    action = f"join the machine {name} again" if node is None else f"repair node {name}"
    return f"{action}, then run this command with --existing", False


def _describe_old_copies(view: View, copy: StrandedCopy) -> Iterator[str]:
    """Yield a note for the latest copy that was set aside, and for each complete old copy."""
    first = f"remove node {copy.node_name}, then " if copy.down_node_id else ""
    for kept in () if copy.down_node_id else reversed(copy.volume.ledger.retained):
        if kept.id and kept.is_available and not kept.is_partial:
            yield (
                f"{copy.volume.display_name} has a retained copy from "
                f"{format_time(kept.retained_at_ns)}; "
                f"{advise_use(copy.volume.display_name, kept, '')}"
            )
            break
    for old in copy.volume.ledger.old_copies:
        node = view.get(Node, old.node_id)
        if node is not None and node.name != copy.node_name and not old.is_partial:
            yield (
                f"node {node.name} has an old copy of {copy.volume.display_name}, without the "
                f"changes since the volume left that node; to use it, {first}run this command with "
                f"--existing --node {node.name}"
            )


def _list_choices(backups: Mapping[str, Sequence[Backup]]) -> Iterator[RecoveryChoice]:
    """Yield, for the time of each backup, the latest backup of every volume at that time."""
    remaining = {name: list(reversed(rows)) for name, rows in backups.items()}
    for _ in range(BACKUPS_LIMIT // len(backups)):
        available = [rows for rows in remaining.values() if rows]
        if not available:
            return
        chosen = tuple(rows[-1] for rows in available)
        empty = tuple(name for name, rows in remaining.items() if not rows)
        yield RecoveryChoice(backups=chosen, empty=empty, loss=_describe_loss(chosen, empty))
        max(available, key=lambda rows: rows[-1].taken_at_ns).pop()


def _describe_loss(backups: Sequence[Backup], empty: Sequence[str]) -> str:
    loss = "all changes since then"
    if empty:
        loss += f", and all data in {', '.join(empty)}"
    if any(backup.is_possibly_inconsistent for backup in backups):
        loss += " (possibly inconsistent)"
    if any(backup.anomaly for backup in backups):
        loss += " (suspect)"
    return loss
