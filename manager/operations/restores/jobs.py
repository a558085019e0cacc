"""Runs the jobs of a restore on its node.

A retained copy that is on another node is staged by relaying it as a tar archive.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from skep.api import codec
from skep.domain.base import NodeId, replace
from skep.domain.messages.backups import BackupAction, BackupJob
from skep.domain.messages.execution import (
    ExecInput,
    ExecMessage,
    ExecOutput,
    ExecSpec,
    ExecStreamRequest,
)
from skep.domain.principal import Principal
from skep.domain.rows.backups import Backup
from skep.domain.rows.objects import Revision, Task, revision_id
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.spec.storage import SHARED
from skep.domain.tasktext import edit_text, error_text, quote
from skep.errors import CallError, Code, Rejected, StreamBroken
from skep.explain.text import printable
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.nodeproxy.volumes import NullStream
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import principal_of
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core.restrictions import of_failure
from skep.manager.operations.backups.jobs import (
    JOB_LIMIT_S,
    MESSAGE_LIMIT,
    JobFailed,
    repository_for_worker,
    run_job,
)
from skep.manager.operations.core.step import TEXT_LIMIT
from skep.manager.operations.restores.core import runs
from skep.manager.operations.restores.core.admission import get_volume
from skep.manager.operations.restores.core.runs import list_mounted_paths
from skep.manager.operations.restores.core.steps import JobResult, is_renamed
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.orchestration.services.principals import revision_principal
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import require_holder
from skep.restic.errors import Failure

# A check that hangs must not keep its scratch volume forever.
CHECK_LIMIT_S = 6 * 3600.0

_ACTIONS = {
    OperationPhase.STAGING: BackupAction.STAGE,
    OperationPhase.SWAPPING: BackupAction.SWAP,
    OperationPhase.LOADING: BackupAction.LOAD_DUMP,
    OperationPhase.FLUSHING: BackupAction.CHECK_LOAD,
    OperationPhase.COMMITTING: BackupAction.COMMIT,
    OperationPhase.REVERTING: BackupAction.REVERT,
}


Upload = Callable[[BackupJob, Principal], Awaitable[None]]
"""Runs a job with the client's file as its input. Raises the errors of `run_job`."""

Work = tuple[NodeId, BackupJob]


async def run_current_job(
    execs: ExecProxy, operation: Operation, restore: Restore, upload: Upload | None = None
) -> JobResult:
    """Run the job of a restore's current phase and part."""
    node_id, part = restore.node_id, restore.parts[restore.part_index]
    assert node_id is not None, operation.id
    try:
        principal = derive_job_principal(execs.store.tables, operation, restore)
        if operation.phase is OperationPhase.CHECKING:
            return await _run_check(execs, restore, principal)
        job = build_job(execs.store.tables, operation, restore)
        if operation.phase is OperationPhase.STAGING:
            if await _must_discard(execs, restore, job, principal):
                return JobResult(must_discard=True)
            await _stage(execs, restore, job, principal, upload)
            return JobResult()
        if operation.phase is OperationPhase.LOADING and upload is not None:
            await upload(replace(job, action=BackupAction.IMPORT_DUMP), principal)
            return JobResult()
        if operation.phase is OperationPhase.SWAPPING and part.discards_previous:
            staging = replace(operation, phase=OperationPhase.STAGING)
            stage = build_job(execs.store.tables, staging, restore)
            await _stage(execs, restore, stage, principal, upload)
        result = await run_job(execs, node_id, job, principal)
    except CallError as error:
        failure = error.failure if isinstance(error, JobFailed) else None
        return JobResult(
            error=error_text(error) or "the job failed",
            is_interrupted=error.code in (Code.UNAVAILABLE, Code.UNKNOWN),
            is_corrupt=failure is Failure.DAMAGED,
            restriction=of_failure(failure),
        )
    retained = next(iter(result.retained), None)
    return JobResult(retained=retained, has_previous_files=result.has_previous_files)


async def _must_discard(
    execs: ExecProxy, restore: Restore, stage: BackupJob, principal: Principal
) -> bool:
    part = restore.parts[restore.part_index]
    is_staged = bool(stage.retained_id) or (part.is_archive and restore.is_load_started)
    if part.discards_previous or is_staged or not (restore.no_retain and stage.can_discard):
        return part.discards_previous
    assert restore.node_id is not None, stage.operation_id
    check = replace(stage, action=BackupAction.CHECK_SPACE)
    return (await run_job(execs, restore.node_id, check, principal)).must_discard


async def _stage(
    execs: ExecProxy, restore: Restore, job: BackupJob, principal: Principal, upload: Upload | None
) -> None:
    view, part = execs.store.tables, restore.parts[restore.part_index]
    assert restore.node_id is not None, job.operation_id
    archive = replace(job, action=BackupAction.STAGE_ARCHIVE)
    if part.is_archive:
        assert upload is not None, job.operation_id
        await upload(archive, principal)
    elif (copy := part.retained) is not None and not job.retained_id:
        holder = require_holder(view, get_volume(view, part), copy)
        action = BackupAction.EXPORT_RETAINED
        export = replace(job, action=action, engine=copy.engine, retained_id=copy.id, copy=None)
        await _run_pipe(execs, (holder.id, export), (restore.node_id, archive), principal)
    else:
        await run_job(execs, restore.node_id, job, principal)


def build_job(view: View, operation: Operation, restore: Restore) -> BackupJob:
    """Return the node's job for the current phase and part. Raises CallError if it is gone."""
    part, action = restore.parts[restore.part_index], _ACTIONS[operation.phase]
    volume = get_volume(view, part)
    is_kept = not restore.no_retain and restore.target is not RestoreTarget.SCRATCH
    job = BackupJob(
        action=action,
        operation_id=operation.id,
        volume=volume.name,
        driver=volume.driver,
        driver_options=volume.driver_options,
        engine=part.engine,
        copy=volume.expect_copy(restore.node_id, part.engine),
        is_dump=part.is_dump,
        size_bytes=part.size_bytes,
        # With several volumes, a later one might not fit. A cluster's recovery has no such flag.
        can_discard=part.discards_previous
        or (sum(other.has_data for other in restore.parts) == 1 and not operation.parent_id),
        discard_previous=part.discards_previous,
        requires_empty=restore.target in (RestoreTarget.NEW, RestoreTarget.SCRATCH)
        or (volume.driver == SHARED and _prefers_survivors(view, operation, part)),
        replaces_unknown=restore.target is RestoreTarget.LOST,
        retain=restore.is_activated if action is BackupAction.REVERT else is_kept,
    )
    if part.retained is not None and is_renamed(volume, restore, part):
        job = replace(job, retained_id=part.retained.id)
    is_load = action is BackupAction.LOAD_DUMP
    if part.backup_id and (is_load or (action is BackupAction.STAGE and not part.is_dump_only)):
        backup = find(view, Backup, part.backup_id)
        saved = part.dumps[restore.dump_index] if is_load and part.dumps else backup
        job = replace(
            job,
            repository=repository_for_worker(view, backup.repository),
            snapshot_id=saved.snapshot_id,
            emptied_paths=tuple(dump.path for dump in part.dumps),
        )
    if action is BackupAction.SWAP:
        job = replace(job, mounted_paths=list_mounted_paths(view, part))
    if action is BackupAction.CHECK_LOAD:
        path = part.dumps[restore.dump_index].path if part.dumps else ""
        others = {*list_mounted_paths(view, part), *(dump.path for dump in part.dumps)} - {path}
        job = replace(job, emptied_paths=(path,), mounted_paths=tuple(sorted(others)))
    if is_load:
        job = replace(job, task_id=_get_task(view, restore).id, command=restore.load_command)
    return job


def derive_job_principal(view: View, operation: Operation, restore: Restore) -> Principal:
    """Return the principal of the current phase's job. Raises CallError if its task is gone."""
    principal = principal_of(operation.author)
    if operation.phase not in (OperationPhase.LOADING, OperationPhase.CHECKING):
        return principal
    task = _get_task(view, restore)
    revision = view.get(Revision, revision_id(task.service_id, task.revision))
    return principal.limited_by(revision_principal(view, revision))


def _prefers_survivors(view: View, operation: Operation, part: RestorePart) -> bool:
    """Return whether the recovery of a cluster, and not a user, has selected a part's backup."""
    parent = view.get(Operation, operation.parent_id)
    recovery = None if parent is None else parent.recovery
    return recovery is not None and not (recovery.is_time_chosen or part.was_partial)


def _get_task(view: View, restore: Restore) -> Task:
    """Return the task of the current run."""
    task = runs.get_task(view, restore)
    if task is None:
        raise failed_precondition("the temporary task was removed")
    return task


async def _run_check(execs: ExecProxy, restore: Restore, principal: Principal) -> JobResult:
    task = _get_task(execs.store.tables, restore)
    sessions, stream = execs.leader.dispatcher, _OutputTail()
    if sessions is None or task.node_id is None:
        raise CallError(Code.UNAVAILABLE, "this manager is not the leader")
    request = ExecStreamRequest(
        stream_id=execs.env.ids.new_id(),
        task_id=task.id,
        spec=ExecSpec(argv=("/bin/sh", "-ec", restore.check)),
        principal=principal,
    )
    try:
        execution = execs.run_on_node(stream, task.node_id, request, sessions)
        await execs.env.clock.within(CHECK_LIMIT_S, execution)
        error = "" if stream.exit_code == 0 else f"the check exited with code {stream.exit_code}"
    except TimeoutError:
        error = f"the check did not finish within {CHECK_LIMIT_S / 3600:g} hours"
    except (Rejected, StreamBroken):
        error = "lost connection to the node during the check"
    return JobResult(error=error, output=quote(stream.tail.decode(errors="replace")))


class _OutputTail(NullStream):
    """Takes the place of an exec client, and retains the end of the output."""

    tail = b""
    exit_code: int | None = None

    async def send(self, frame: bytes) -> None:
        output = codec.decode(ExecOutput, frame)
        self.tail, self.exit_code = (self.tail + output.data)[-TEXT_LIMIT:], output.exit_code


class _Source(NullStream):
    """Turns a node's output into input for another node."""

    def __init__(self) -> None:
        self.frames: asyncio.Queue[bytes] = asyncio.Queue(1)

    async def send(self, frame: bytes) -> None:
        output = codec.decode(ExecOutput, frame)
        if output.data or output.exit_code is not None:
            data = ExecInput(data=output.data, is_end=output.exit_code is not None)
            await self.frames.put(codec.encode(ExecMessage(input=data)))


class _Target(NullStream):
    def __init__(self, source: _Source) -> None:
        self._source = source

    async def receive(self) -> bytes | None:
        return await self._source.frames.get()


async def _run_pipe(execs: ExecProxy, export: Work, stage: Work, principal: Principal) -> None:
    """Run a job with the output of another one as its input. Raises the errors of `run_job`."""
    source, env = _Source(), execs.env
    sending = env.spawn("restore/pipe/out", _run_pipe_end(execs, source, export, principal))
    receiving = env.spawn(
        "restore/pipe/in", _run_pipe_end(execs, _Target(source), stage, principal)
    )
    try:
        await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
        # A node that has already staged the archive does not read it again.
        if error := (sending.done() and sending.result()) or await receiving:
            raise error
    finally:
        sending.cancel()
        receiving.cancel()
        await asyncio.wait((sending, receiving))


async def _run_pipe_end(
    execs: ExecProxy, stream: NullStream, work: Work, principal: Principal
) -> CallError | None:
    (node_id, job), sessions = work, execs.leader.dispatcher
    subject = f"node {node_name(execs.store.tables, node_id)}"
    if sessions is None or sessions.session_of(node_id) is None:
        return CallError(Code.UNAVAILABLE, f"{subject} is not connected")
    request = ExecStreamRequest(stream_id=execs.env.ids.new_id(), principal=principal, backup=job)
    try:
        await execs.env.clock.within(
            JOB_LIMIT_S, execs.run_on_node(stream, node_id, request, sessions)
        )
    except CallError as error:
        reason = edit_text(error_text(error)[:MESSAGE_LIMIT], printable)
        return CallError(error.code, f"{subject}: " + reason)
    except (Rejected, StreamBroken, TimeoutError):
        return CallError(Code.UNKNOWN, f"lost connection to {subject}")
    return None
