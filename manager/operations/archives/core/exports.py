"""The steps of an export. It has the state, the queue and the claims of a backup."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from skep.domain.base import NodeId, replace
from skep.domain.messages.backups import BackupAction
from skep.domain.messages.execution import VolumeAction, VolumeRequest
from skep.domain.rows.backups import BackupRun, VolumeExport
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    Operation,
    OperationClaim,
    OperationKind,
    OperationPhase,
    OperationPriority,
    WaitReason,
)
from skep.domain.spec.storage import BACKUP_LABEL
from skep.domain.tasktext import Text, join_text
from skep.errors import CallError
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import queue, restrictions, sources, steps
from skep.manager.operations.backups.core.coverage import Coverage, VolumeCopy
from skep.manager.operations.backups.core.runs import BackupFailed
from skep.manager.operations.backups.core.sources import NotReady
from skep.manager.operations.core.step import NewId, Step, create
from skep.manager.orchestration.volumes.copies import diverged_reason, incomplete_reason
from skep.manager.workloads.authorization.core.data import restriction_of_files
from skep.manager.workloads.authorization.core.ownership import denied
from skep.manager.workloads.authorization.core.permissions import check_retained, limited_user
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import (
    choose_node,
    find_retained,
    find_unknown,
    require_holder,
)

PHASES = tuple(phase for phase in steps.PHASES if phase is not OperationPhase.CHECKING)
USE_FILES = "to export the files instead of a dump, use --raw"

IsConnected = Callable[[NodeId], bool]


class Source(NamedTuple):
    """The files that an export reads."""

    volume: Volume
    node: Node
    copy: VolumeCopy | None
    """Absent if no service uses the files, for example in an old copy."""
    retained: RetainedCopy | None = None

    @property
    def is_dump(self) -> bool:
        """Whether the export runs a dump command."""
        return self.copy is not None and bool(self.copy.spec.dump)


def start_export(tx: Transaction, request: VolumeRequest, operation_id: str, new_id: NewId) -> None:
    """Create an export. Raises CallError if it cannot work, or the caller may not start it."""
    volume = find(tx, Volume, request.volume)
    export = VolumeExport(
        volume_id=volume.id,
        requested_node=request.node,
        files=request.files,
        retained=request.retained,
    )
    operation = Operation(
        id=operation_id,
        kind=OperationKind.EXPORT,
        subject=volume.name,
        stack=volume.stack,
        priority=OperationPriority.PROTECTIVE,
        backup=BackupRun(volume=volume.name, export=export),
    )
    step = create(tx, operation, new_id)
    source = select_source(tx, export, step.leader.is_connected)
    _record_source(step, source)
    if volume.lock is None:
        _check_complete(source)
    if source.copy is not None and source.is_dump:
        service = source.copy.service
        has_task = any(task.is_wanted for task in tx.tasks_of_service(service.id))
        if service.is_stopped or not (has_task or service.spec.can_sleep or service.holds):
            raise failed_precondition(f"{service.name} has no running task; {USE_FILES}")


def get_export(run: BackupRun) -> VolumeExport:
    """Return the part of a run that only an export has."""
    assert run.export is not None, run.series_id
    return run.export


def select_source(view: View, export: VolumeExport, is_connected: IsConnected) -> Source:
    """Return the files to export. Raises CallError if no ready node has them."""
    volume = find(view, Volume, export.volume_id)
    unknown = find_unknown(view, volume, export.retained)
    if export.retained and unknown is None:
        copy = find_retained(view, volume, export.retained)
        return Source(volume, require_holder(view, volume, copy), None, copy)
    node_ref = export.requested_node if unknown is None else unknown.node_id
    request = VolumeRequest(volume=volume.id, action=VolumeAction.EXPORT, node=node_ref)
    node = choose_node(view, volume, request, is_connected)
    return Source(volume, node, find_copy(view, export, node.id))


def find_copy(view: View, export: VolumeExport, node_id: NodeId | None) -> VolumeCopy | None:
    """Return the copy that services use on a node, with the `x-backup` that applies."""
    volume = None if export.retained else view.get(Volume, export.volume_id)
    copy = None if volume is None else Coverage(view).find_copy(volume, node_id)
    if copy is None or not copy.spec.dump:
        return copy
    # A file has either a dump or files, and only the files are complete if there are others.
    is_dump = not export.files and sources.find_layout(view, copy).is_dump_only
    return copy if is_dump else copy._replace(spec=replace(copy.spec, dump=""))


def plan(
    view: View, source: Source, now_ns: int, is_connected: IsConnected
) -> tuple[NodeId, sources.PlannedJob | None]:
    """Return the node that sends the data and, for a dump, its job.

    Raises:
        BackupFailed: The data cannot be exported. `NotReady` means that it may be soon.
        CallError: The files are incomplete.
    """
    _check_complete(source)
    if source.copy is not None and source.is_dump:
        dump = sources.plan_job(view, source.copy, now_ns, is_connected)
        return dump.node_id, dump._replace(job=replace(dump.job, action=BackupAction.EXPORT_DUMP))
    if reason := diverged_reason(view, source.volume, source.node.id):
        raise BackupFailed(reason)
    if not is_connected(node_id := source.node.id):
        name = source.node.name
        raise NotReady(f"node {name} is not connected", WaitReason.NODE, name)
    if source.copy is not None:
        _check_hooks(view, source.copy)
        sources.check_stop(view, source.copy, now_ns)
    return node_id, None


def _check_hooks(view: View, copy: VolumeCopy) -> None:
    """Raise NotReady rather than skip commands that the running task's revision does not have."""
    name, labels = copy.service.name, dict(copy.service.spec.labels)
    task, hooks = sources.find_running(view, copy).get(name), ("before", "after")
    is_expected = any(labels.get(BACKUP_LABEL + hook) for hook in hooks)
    if is_expected and task is not None and not any(map(task.get_hook, hooks)):
        message = (
            f"{name} has x-backup commands, but no running task uses a revision that defines "
            "them; wait for its update to finish, or roll it back"
        )
        raise NotReady(message, WaitReason.UPDATE, name)


def _check_complete(source: Source) -> None:
    if source.retained is not None:
        return
    if reason := incomplete_reason(source.volume, source.node.id):
        raise failed_precondition(reason)


def _is_unknown(source: Source) -> bool:
    """Return whether a source is neither the volume's data, nor a copy that its slots have lost."""
    volume, node_id = source.volume, source.node.id
    unknown = None if source.retained else volume.ledger.unknown_on(node_id)
    if unknown is None or volume.ledger.is_usable_on(node_id):
        return False
    return not volume.ledger.was_current(unknown)


def _record_source(step: Step[BackupRun], source: Source) -> None:
    """Raise CallError unless the author may read a source, and use its `x-backup`."""
    tx, copy = step.tx, source.copy
    user = limited_user(tx, act_for(Transaction(tx, tx.now_ns), step.operation.author))
    if user is not None and copy is not None:
        sources.check_copy(tx, user, copy)
    if user is not None and source.retained is not None:
        check_retained(user, source.volume, source.retained)
    if user is not None and _is_unknown(source):
        raise denied(
            f"only admins can export an unknown copy of volume {source.volume.display_name}"
        )
    step.restrict(
        restriction_of_files(tx, source.volume, source.node.id)
        if source.retained is None
        else source.retained.restriction,
        None if copy is None else restrictions.of_copy(tx, copy).combined,
    )
    export = replace(get_export(step.state), is_dump=source.is_dump)
    service = "" if copy is None else copy.service.name
    step.update(export=export, service=service, node_id=source.node.id)
    if copy and not (export.files or source.is_dump):
        layout = sources.find_layout(tx, copy)
        reason = "the files are exported instead of a dump, which covers only part of the volume"
        step.write(warning=layout.problem or (reason if layout.dumps else ""))
    if (
        old := source.retained or source.volume.ledger.old_copy_on(source.node.id)
    ) and old.is_partial:
        step.write(
            warning=f"the copy on {source.node.name} is incomplete, because a move, restore or "
            "import was interrupted"
        )


def advance(step: Step[BackupRun]) -> None:
    """Start a queued export if it can start. Its job takes all later steps."""
    if step.phase is not OperationPhase.QUEUED:
        return
    tx, is_connected, copy = step.tx, step.leader.is_connected, None
    if wait := queue.find_wait(tx, step.state, step.operation):
        steps.wait_in_queue(step, wait)
        return
    volume = find(tx, Volume, get_export(step.state).volume_id)
    try:
        source = select_source(tx, get_export(step.state), is_connected)
        copy = source.copy
        _record_source(step, source)
        node_id, _ = plan(tx, source, tx.now_ns, is_connected)
    except (BackupFailed, CallError) as problem:
        wanted = _list_claims(tx, volume, copy, step.state.node_id)
        if error := steps.wait_until_ready(step, copy, wanted, problem):
            is_dump = copy is not None and copy.spec.dump
            step.finish(f"{error}; {USE_FILES}" if is_dump else error)
        return
    steps.start(step, copy, _list_claims(tx, volume, copy, node_id), node_id)


def _list_claims(
    view: View, volume: Volume, copy: VolumeCopy | None, node_id: NodeId | None
) -> list[OperationClaim]:
    if copy is None:
        return steps.list_volume_claims(view, volume, (node_id,))
    return steps.list_claims(view, copy, (node_id,))


def needs_client(step: Step[BackupRun]) -> bool:
    """Return whether an export still has data to send."""
    return step.phase is not OperationPhase.REVERTING and not get_export(step.state).is_sent


def record_sent(step: Step[BackupRun], had_writer: bool) -> None:
    """Record that the client has all data, and whether a task could write to it meanwhile."""
    step.update(export=replace(get_export(step.state), is_sent=True))
    if had_writer:
        step.warn("the files are possibly inconsistent, because a task was using them")


def finish(step: Step[BackupRun], failure: BackupFailed | None = None) -> None:
    """End an export. `failure` is that of an `after` command."""
    operation = step.operation
    is_done = get_export(step.state).is_sent or failure is not None
    errors = (
        operation.error or ("" if is_done else "it was interrupted"),
        failure.message if failure else "",
    )
    warnings = operation.warning, steps.describe_pending_hooks(step.state)
    step.finish(join_text("; ", filter(None, errors)), join_text("; ", filter(None, warnings)))


def fail(step: Step[BackupRun], error: Text) -> None:
    """End an export with an error, after undoing its steps if possible."""
    if step.phase in (OperationPhase.QUEUED, OperationPhase.REVERTING):
        finish(step, BackupFailed(error))
    else:
        steps.revert(step, error)


def cancel(step: Step[BackupRun], force: bool) -> None:
    """Cancel an export. With `force`, its services restart without their `after` commands."""
    if get_export(step.state).is_sent and not force:
        raise failed_precondition(
            f"the {step.operation.title} has already sent all data; to skip its 'after' "
            "commands, use --force"
        )
    is_queued = step.phase is OperationPhase.QUEUED
    steps.revert(step, f"canceled by {step.operation.canceled_by}")
    if is_queued or force:
        finish(step)
