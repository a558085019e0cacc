"""Plans and carries out the choices of `skep.explain.volume_recovery`.

Reports lag behind the disk, and a user may have just copied the files, so the node is probed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from skep.domain.base import NodeId, replace
from skep.domain.messages.paths import HostPathState
from skep.domain.messages.restores import (
    PlanRecoveryRequest,
    RecoverVolumeRequest,
    RecoveryAction,
    RecoveryChoice,
    RecoveryPlan,
    RecoveryResult,
)
from skep.domain.project import parse_volume
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.ledger import Copy, CopyDecision, CopyRole
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.states import TaskState, order
from skep.domain.rows.users import User
from skep.errors import CallError, Code, invalid_field
from skep.explain import volume_recovery
from skep.explain.copies import advise_use, name_storage
from skep.explain.text import format_time
from skep.explain.volume_recovery import Case, list_cases, list_choices, list_steps, name_command
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import is_limited
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.catalog import describe_anomaly
from skep.manager.operations.core.step import NewId
from skep.manager.operations.restores.core.admission import describe_split
from skep.manager.operations.restores.core.lost import (
    StrandedCopy,
    check_usable,
    find_groups,
    list_copy_backups,
    list_current_slots,
    mark_lost,
    start_restore,
    why_unusable,
)
from skep.manager.operations.restores.core.requests import launch
from skep.manager.orchestration import ledger
from skep.manager.orchestration.stops import stop_task
from skep.manager.orchestration.volumes.copies import list_task_copies, locked_reason
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.mounts.core.adoption import switch_copy
from skep.manager.workloads.mounts.core.path_survey import NO_SURVEY, PathSurvey
from skep.manager.workloads.resources.core.find import find, find_volume_or_service
from skep.manager.workloads.resources.core.losses import resolve_loss
from skep.manager.workloads.resources.core.volumes import volume_views

# These bound the size of a plan.
BACKUPS_LIMIT = 2000
NOTES_LIMIT = 8

Request = PlanRecoveryRequest | RecoverVolumeRequest

Findings = Mapping[tuple[NodeId, str], HostPathState]
"""What nodes have under the name of a volume or host path. A node that did not respond has none."""

NO_FINDINGS: Findings = MappingProxyType({})


class Group(NamedTuple):
    """The cases on one node that one choice resolves. Only stranded copies are ever combined."""

    cases: list[Case]
    services: set[str]
    stranded: list[StrandedCopy]
    """The stranded copies of the cases, and all others that must be on the same node."""

    @property
    def volumes(self) -> tuple[str, ...]:
        """The display names of the cases' volumes."""
        return tuple(case.volume.display_name for case in self.cases)

    @property
    def is_node_down(self) -> bool:
        """Whether replacing the cases' data gives up copies on a node that is down."""
        return any(copy.down_node_id for copy in self.stranded)

    @property
    def selected(self) -> list[StrandedCopy]:
        """The stranded copies of the cases."""
        return [copy for copy in self.stranded if copy.volume.display_name in self.volumes]


def _offers(case: Case, action: RecoveryAction | None) -> bool:
    """Return whether an action is among the choices of a case."""
    return action is not None and any(choice.action is action for choice in list_choices(case))


def _select(view: View, request: Request) -> list[Group]:
    """Return the groups of what a request names, starting with the one that it applies to.

    Raises:
        CallError: A reference is unknown, or there is nothing to recover.
    """
    target = find_volume_or_service(view, request.ref)
    groups = _list_groups(view, target)
    if not groups and (service := view.named(Service, request.ref)) and _list_groups(view, service):
        raise failed_precondition(
            f"volume {target.name} needs no recovery; for the other volumes of the service with "
            f"that name, run '{name_command(service.id)}'"
        )
    groups = [group for group in groups if request.source in ("", group.cases[0].node_name)]
    if not groups:
        where = " on that node" if request.source else ""
        raise failed_precondition(
            f"{target.name} has no data that is lost or needs a decision{where}; to replace its "
            "current data, use 'skep backup restore'"
        )
    node = find(view, Node, request.node).name if request.node else ""

    def rank(group: Group) -> tuple[bool, bool, bool, bool]:
        case = group.cases[0]
        survivor_ids = (copy.id for copy in case.volume.ledger.survivors if copy.id)
        is_near = _locate_files(view, case) == node
        return (
            not _offers(case._replace(has_files=True), request.action),
            not (is_near and case.copy.id in survivor_ids),
            not is_near,
            not _offers(case, request.action),
        )

    return sorted(groups, key=rank)


def _list_groups(view: View, target: Volume | Service) -> list[Group]:
    """Return the groups with a volume's copies, or with all copies that a service waits for."""
    groups = []
    for stranded in find_groups(view):
        own = [c for c in stranded if isinstance(target, Service) or c.volume.id == target.id]
        services = {name for copy in own for name, _ in list_current_slots(view, copy)}
        if target.name in services if isinstance(target, Service) else own:
            groups.append(Group([copy.as_case() for copy in own], services, stranded))
    names = {node.id: node.name for node in view.all(Node)}
    for volume in view.all(Volume) if isinstance(target, Service) else [target]:
        for case in (case for case in list_cases(volume, names) if not case.is_stranded):
            services = set(volume_views(view, [volume])[0].services)
            is_needed = target.name in services and case.copy.role is not CopyRole.UNKNOWN
            if is_needed or volume is target:
                groups.append(Group([case], services, []))
    return groups


def _locate_files(view: View, case: Case) -> str:
    """Return the name of the node that is most likely to have the files of a case."""
    finding = ledger.find_survivor(view, case.volume, case.node_name)
    return finding.node.name if finding else case.node_name


def build_plan(view: View, request: PlanRecoveryRequest, user: User | None) -> RecoveryPlan:
    """Return the choices for a volume or service. Raises CallError if it has nothing to recover."""
    if user is not None:
        permissions.check_visible(view, user, (find_volume_or_service(view, request.ref),))
    group, *others = _select(view, request)
    notes = []
    if user is not None:
        permissions.check_visible(view, user, (case.volume for case in group.cases))
        try:
            _authorize(view, user, group)
        except CallError as error:
            notes.append(f"ask an admin to recover it: {error.message}")
    first = group.cases[0]
    backups = {copy.volume.display_name: _list_backups(view, copy, user) for copy in group.selected}
    reasons = {row.id: why_unusable(view, row) for rows in backups.values() for row in rows}
    usable = {name: [row for row in rows if not reasons[row.id]] for name, rows in backups.items()}
    notes += [note for copy in group.selected for note in _describe_other_copies(view, copy)]
    notes += [
        f"the latest backup of {name} is suspect: {anomaly}; select that with --backup"
        for name, rows in usable.items()
        if rows and rows[0].last_good_id and (anomaly := describe_anomaly(view, rows[0]))
    ]
    if group.is_node_down and len(group.stranded) > len(group.cases):
        notes.append(f"its services' other volumes on {first.node_name} must be recovered too")
    notes += [f"backup {id_} cannot be used: {why}" for id_, why in reasons.items() if why]
    shown = (case for other in (group, *others) for case in other.cases)
    return RecoveryPlan(
        volumes=group.volumes,
        services=tuple(sorted(group.services)),
        old_node=first.node_name,
        choices=tuple(_list_choices(group, usable)),
        notes=tuple(notes[:NOTES_LIMIT]),
        remaining=sum(bool(other.stranded) for other in others) if group.stranded else 0,
        problems=_explain(view, shown, user),
        steps=tuple(volume_recovery.list_steps(first)),
    )


def _list_choices(
    group: Group, backups: Mapping[str, Sequence[Backup]]
) -> Iterator[RecoveryChoice]:
    """Yield the choices that all cases of a group have, with one for each set of backups."""
    may_be_empty = {c.volume.display_name for c in group.cases if _offers(c, RecoveryAction.EMPTY)}
    # A host path has no backups.
    first = min(group.cases, key=lambda case: case.volume.is_bind)
    for effect, _, action, node in volume_recovery.list_choices(first):
        if action is RecoveryAction.BACKUP:
            yield from (c for c in _list_backup_sets(backups) if may_be_empty.issuperset(c.empty))
        elif action is None or not all(_offers(case, action) for case in group.cases):
            continue
        elif action is RecoveryAction.EMPTY:
            yield RecoveryChoice(action=action, effect=effect, empty=group.volumes, loss="all data")
        elif node != volume_recovery.ANY_NODE:
            yield RecoveryChoice(action=action, effect=effect, node=node)


def _explain(view: View, cases: Iterable[Case], user: User | None) -> tuple[str, ...]:
    visible = [case for case in cases if user is None or user.covers(case.volume.stack)]
    return tuple(
        volume_recovery.explain(case, view.all(Operation)) for case in visible[:NOTES_LIMIT]
    )


def list_probes(view: View, request: RecoverVolumeRequest) -> dict[NodeId, list[str]]:
    """Return the volumes and host paths to look for on each node before a recovery."""
    probes: dict[NodeId, list[str]] = {}
    # The transaction reports the error, unless the request is a retry of one that has succeeded.
    with contextlib.suppress(CallError):
        group, *_ = _select(view, request)
        for case in group.cases:
            if case.is_stranded and (node := _find_node(view, case, request)):
                probes.setdefault(node.id, []).append(case.volume.name)
    return probes


def _find_node(view: View, case: Case, request: RecoverVolumeRequest) -> Node | None:
    """Return the node whose files the slots of a case would find, if it is known."""
    if request.node:
        return find(view, Node, request.node)
    return None if case.is_node_down else view.named(Node, _locate_files(view, case))


def recover_volume(
    tx: Transaction,
    request: RecoverVolumeRequest,
    new_id: NewId,
    survey: PathSurvey = NO_SURVEY,
    findings: Findings = NO_FINDINGS,
) -> RecoveryResult:
    """Carry out a choice for the first group of a volume or service.

    Raises:
        Rejected: The request is invalid.
        CallError: The state does not have this choice, the caller may not make it, a node's disk
            contradicts it, or no node is eligible.
    """
    if bool(request.backups) != (request.action is RecoveryAction.BACKUP):
        raise invalid_field("backups", "specify either backups or another action")
    user = permissions.limited_user(tx, tx.caller)
    group, *_ = _select(tx, request)
    if user is not None:
        _authorize(tx, user, group)
    for case in group.cases:
        _admit(tx, case, request, findings)
    nodes = [(case, _find_node(tx, case, request)) for case in group.cases]
    operation, notes = None, tuple[str, ...]()
    if not group.stranded:
        notes = _decide(tx, group.cases[0], request, survey)
    elif request.action is RecoveryAction.EXISTING:
        for case, node in nodes:
            resolve_loss(tx, _get_unlocked(case), case.node_name, node)
    else:
        operation = _replace_data(tx, group, request, new_id, findings)
    splits = _check_splits(tx, nodes) if request.action is RecoveryAction.EXISTING else []
    done = {(case.volume.id, case.node_name) for case in group.cases}
    services = [row for name in sorted(group.services) if (row := tx.named(Service, name))]
    cases = (case for row in services for other in _list_groups(tx, row) for case in other.cases)
    waiting = {key: c for c in cases if (key := (c.volume.id, c.node_name)) not in done}
    starting = [row.name for row in services if not row.holds]
    if operation and operation.restore:
        starting = list(operation.restore.services)
    return RecoveryResult(
        volumes=tuple(case.volume.name for case in group.cases),
        operation=operation,
        starting=()
        if waiting or splits or request.action is RecoveryAction.STOP
        else tuple(starting),
        notes=notes,
        problems=(*splits, *_explain(tx, waiting.values(), user)),
    )


def _authorize(view: View, user: User, group: Group) -> None:
    """Raise CallError unless a user may access all volumes and services that a choice affects."""
    given_up = group.stranded if group.is_node_down else []
    for copy in given_up or group.cases:
        permissions.check_volume(view, user, copy.volume)
    stopped = {name for copy in given_up for name, _ in list_current_slots(view, copy)}
    for name in sorted(group.services | stopped):
        if service := view.named(Service, name):
            permissions.check_access(view, user, service, f"access service {name}")


def _check_splits(view: View, chosen: Iterable[tuple[Case, Node | None]]) -> list[str]:
    """Raise CallError if the files for a lost copy leave a slot with data on two nodes.

    Other copies can only be chosen one at a time, so they get warnings, which are returned.
    """
    warnings = []
    for case, node in chosen:
        name = case.volume.display_name
        if node is None or not (problem := describe_split(view, case.volume.id, node.id)):
            continue
        if not case.is_stranded:
            warnings.append(f"{problem}; recover or move that data to {node.name} too")
        elif case.volume.is_bind:
            raise failed_precondition(f"{problem}; copy the files there, and select it with --node")
        else:
            raise failed_precondition(
                f"{problem}; copy the files there with 'skep volume export {name} FILE --raw "
                f"--node {node.name}' and 'skep volume import {name} FILE'"
            )
    return warnings


def _admit(tx: Transaction, case: Case, request: RecoverVolumeRequest, findings: Findings) -> None:
    """Raise CallError unless a request is one of the choices of a case, given the node's disk."""
    volume, node = case.volume, _find_node(tx, case, request)
    is_empty = request.backups and volume.name in map(parse_volume, request.empty)
    action = RecoveryAction.EMPTY if is_empty else request.action
    problem = ""
    # The probe decides whether there are files, because the ledger lags behind the disk.
    if not _offers(case._replace(has_files=True), action):
        problem = "that choice is not available"
    elif not case.is_stranded:
        # Otherwise, repeating an earlier recovery could switch to an unknown copy.
        is_implied = case.copy.role is CopyRole.UNKNOWN and not request.node
        if is_implied or (volume.is_per_node and node and node.id != case.copy.node_id):
            problem = f"that choice requires --node {case.node_name}"
    elif request.action is RecoveryAction.EXISTING and case.node_name:
        if node is not None and is_limited(tx.caller):
            _check_known_files(volume, node)
        problem = _why_files_unusable(findings, volume, case.copy, node)
    if problem:
        raise failed_precondition(f"{problem}; {volume_recovery.explain(case, tx.all(Operation))}")


def _decide(
    tx: Transaction, case: Case, request: RecoverVolumeRequest, survey: PathSurvey
) -> tuple[str, ...]:
    """Resolve a diverged, unknown or partial copy, and return notes for the user."""
    volume, copy = case.volume, case.copy
    if copy.role is CopyRole.UNKNOWN:
        return switch_copy(tx, volume, copy, survey)
    if copy.role is not CopyRole.PARTIAL:
        # A lock does not prevent this decision, because its operation may be waiting for it.
        return _decide_divergence(tx, volume, copy, stop=request.action is RecoveryAction.STOP)
    volume = ledger.mark_complete(_get_unlocked(case), copy.node_id)
    tx.update(volume)
    # A restore on a node that has its own copy does not apply to the lost slots.
    if volume.ledger.losses and not volume.ledger.is_usable_on(copy.node_id):
        lost = min(volume.ledger.losses, key=lambda lost: lost.node_name != case.node_name)
        resolve_loss(tx, volume, lost.node_name, tx.get(Node, copy.node_id))
    return ()


def _get_unlocked(case: Case) -> Volume:
    if reason := locked_reason(case.volume):
        raise failed_precondition(reason)
    return case.volume


def _replace_data(
    tx: Transaction, group: Group, request: RecoverVolumeRequest, new_id: NewId, findings: Findings
) -> Operation | None:
    """Start restoring backups or setting files aside, or else just let the slots start empty."""
    user = permissions.limited_user(tx, tx.caller)
    sources = [(copy, _select_backup(tx, copy, request, user)) for copy in group.selected]
    empty = {copy.volume.name for copy, backup in sources if backup is None}
    is_complete = len(request.backups) + len(empty) == len(sources)
    if (request.backups or request.empty) and not (
        is_complete and empty == set(map(parse_volume, request.empty))
    ):
        raise failed_precondition(
            f"specify, for each of {', '.join(group.volumes)}, one backup or that it starts empty"
        )
    occupied = [
        case.volume.name
        for case in group.cases
        if case.volume.name in empty and _must_empty(case, _find_node(tx, case, request), findings)
    ]
    if not (request.backups or request.node or occupied or group.is_node_down):
        for case in group.cases:
            resolve_loss(tx, _get_unlocked(case), case.node_name, None)
        return None
    for copy in group.stranded if group.is_node_down else ():
        # Otherwise, the other volumes would tie the slots to that node.
        if copy not in group.selected:
            mark_lost(tx, copy)
    step = start_restore(tx, sources, new_id, occupied=occupied)
    step.update(no_retain=request.no_retain)
    return launch(step, request.node)


def _must_empty(case: Case, node: Node | None, findings: Findings) -> bool:
    """Return whether a node may have files to set aside. Raises CallError for a host path."""
    volume = case.volume
    state = findings.get((node.id, volume.name)) if node else HostPathState.MISSING
    if not volume.is_bind:
        is_empty = state in (HostPathState.MISSING, HostPathState.EMPTY)
        return bool(volume.ledger.partial) or not is_empty
    if node is not None and state is HostPathState.CONTENT:
        raise failed_precondition(
            f"node {node.name} has files in {volume.name}; move them away, or use them with "
            f"--existing --node {node.name}"
        )
    return False


def _select_backup(
    view: View, copy: StrandedCopy, request: RecoverVolumeRequest, user: User | None
) -> Backup | None:
    for backup in _list_backups(view, copy, user):
        if backup.id in request.backups:
            check_usable(view, backup)
            return backup
    return None


def _list_backups(view: View, copy: StrandedCopy, user: User | None) -> list[Backup]:
    return [
        backup
        for backup in list_copy_backups(view, copy.volume, copy.slots)
        if user is None or user.covers(find(view, BackupSeries, backup.series_id).stack)
    ]


def _describe_other_copies(view: View, copy: StrandedCopy) -> Iterator[str]:
    """Yield a note for a survivor, the latest copy that was set aside, and each old copy."""
    if finding := ledger.find_survivor(view, copy.volume, copy.node_name):
        yield ledger.describe_survivor(copy.volume, finding)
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


def _list_backup_sets(backups: Mapping[str, Sequence[Backup]]) -> Iterator[RecoveryChoice]:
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


def _decide_divergence(
    tx: Transaction, volume: Volume, copy: Copy, *, stop: bool
) -> tuple[str, ...]:
    """Stop the tasks on a diverged copy, or accept its new directory. Return notes for the user.

    There are two steps, so that the live files can be copied in between: stop the tasks, and then
    accept the directory that the engine now uses. The node starts no task until the second step.

    Raises:
        CallError: The caller is not an admin, or a task still uses the live directory.
    """
    node = find(tx, Node, copy.node_id)
    if is_limited(tx.caller):
        raise CallError(
            Code.PERMISSION_DENIED, f"only admins may decide which files of {volume.name} to use"
        )
    tasks = _list_started(tx, volume, node)
    if stop:
        for task in tasks:
            stop_task(tx, task, "its copy of a volume has diverged")
        tx.update(ledger.decide(volume, copy, CopyDecision.STOP))
        return tuple(list_steps(Case(volume, replace(copy, decision=CopyDecision.STOP), node.name)))
    if tasks:
        raise failed_precondition(
            f"{tasks[0].name} is still using {copy.live_directory}; wait until it has stopped"
        )
    tx.update(ledger.decide(volume, copy, CopyDecision.ACCEPT))
    return (f"note: tasks now use the files in {copy.directory}, and Skep has deleted nothing",)


def _list_started(tx: Transaction, volume: Volume, node: Node) -> list[Task]:
    """Return the tasks that may have a process with the volume on a node."""
    return [
        task
        for task in tx.tasks_of_node(node.id)
        if order(task.status.state) >= order(TaskState.STARTING)
        and not task.is_terminal
        and volume.name in list_task_copies(tx, task, node)
    ]


def _check_known_files(volume: Volume, node: Node) -> None:
    """Deny a deployer a node's files, unless they are known to be an earlier copy of the volume."""
    lost_ids = {lost.id for lost in volume.ledger.losses} - {""}
    is_own = any(
        copy.node_id == node.id and copy.id in lost_ids for copy in volume.ledger.survivors
    )
    is_old = (
        volume.ledger.old_copy_on(node.id) is not None and volume.ledger.unknown_on(node.id) is None
    )
    if volume.is_per_node and not (is_own or is_old or volume.ledger.is_usable_on(node.id)):
        raise CallError(
            Code.PERMISSION_DENIED,
            f"Skep does not know the files of {name_storage(volume.name)} on node {node.name}, so "
            "only admins can use them",
        )


def _why_files_unusable(findings: Findings, volume: Volume, lost: Copy, node: Node | None) -> str:
    """Return why the slots of a lost copy cannot continue with a node's files, or ""."""
    if node is None:
        return "specify the node that has the files with --node"
    ledger, subject = volume.ledger, name_storage(volume.name)
    if (old := ledger.old_copy_on(node.id)) and old.is_partial:
        advice = advise_use(volume.name, old, node.name)
        return f"node {node.name} has only an incomplete copy from a failed move; {advice}"
    waiting = {binding.service_name for binding in lost.bindings}
    for at in () if volume.is_bind else ledger.bound:
        is_other = at.node_id == node.id and at.copy.node_name != lost.node_name
        if is_other and at.service_name in waiting and not at.is_read_only:
            owner = f"{at.service_name}.{at.slot}"
            return f"the files on node {node.name} belong to another replica, {owner}"
    state = findings.get((node.id, volume.name), HostPathState.UNKNOWN)
    if state is HostPathState.UNKNOWN:
        if volume.is_bind and node.is_responsive:
            # An engine may be able to mount a path that the agent cannot inspect.
            return ""
        return f"node {node.name} could not inspect {subject}, so try again"
    # The application may not have written anything to its copy.
    known = (*ledger.survivors, *([lost] if lost.is_stale or volume.is_bind else []))
    is_own = state is HostPathState.EMPTY and any(copy.node_id == node.id for copy in known)
    has_files = is_own or state is HostPathState.CONTENT
    return "" if has_files else f"node {node.name} has no files in {subject}"
