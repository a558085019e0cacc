"""The drivers of exports and imports, whose jobs connect the operation's client to a node."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from skep.domain.base import NodeId, replace
from skep.domain.identity import current_caller
from skep.domain.messages.backups import BackupAction, BackupJob
from skep.domain.messages.execution import (
    ExecOutput,
    ExecStreamRequest,
    VolumeAction,
    VolumeJob,
    VolumeRequest,
)
from skep.domain.principal import Principal
from skep.domain.rows.backups import BackupRun
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.restores import Restore
from skep.domain.tasktext import Text, edit_text, error_text, reveal
from skep.errors import CallError, Code, Rejected, Retryable, StreamBroken
from skep.explain.text import printable
from skep.manager.cluster.nodeproxy.client_link import ClientLink
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import principal_of
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.volume_names import display_volumes
from skep.manager.database.store.store import OutcomeUnknown
from skep.manager.operations.archives.core import exports
from skep.manager.operations.archives.core.exports import start_export
from skep.manager.operations.backups.adapters.backend import create_context
from skep.manager.operations.backups.capture import VolumeCapture
from skep.manager.operations.backups.core import sources
from skep.manager.operations.backups.core import steps as backup_steps
from skep.manager.operations.backups.core.runs import BackupFailed
from skep.manager.operations.backups.core.steps import find_job
from skep.manager.operations.backups.jobs import JOB_LIMIT_S, MESSAGE_LIMIT
from skep.manager.operations.core.step import Step
from skep.manager.operations.driver import CLIENT_LOST, Driver, Job
from skep.manager.operations.restores.core.requests import start_import
from skep.manager.operations.restores.driver import RESTORE, run_restore_job
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.workloads.resources.core.volumes import build_job
from skep.runtime.env import Stream

POLL_S = 0.1


async def _run_export(job: Job[BackupRun]) -> None:
    """Send the data between the `before` and `after` commands, or undo an earlier job."""
    context, export = create_context(job.execs, job.term), exports.get_export(job.state)
    find_copy = partial(exports.find_copy, context.view, export, job.state.node_id)
    capture = VolumeCapture(context, job, find_copy)
    if job.operation.phase is not OperationPhase.REVERTING:
        attempt_id = context.env.ids.new_id()
        if not await job.commit(lambda step: backup_steps.begin_attempt(step, attempt_id)):
            return
        try:
            had_writer = await _send(job, capture)
        except (BackupFailed, CallError) as error:
            await job.commit(partial(exports.fail, error=_describe(job, error)))
            return
        await job.commit(lambda step: exports.record_sent(step, had_writer))
    failure = await capture.release()
    await job.commit(lambda step: exports.finish(step, failure))


async def _send(job: Job[BackupRun], capture: VolumeCapture) -> bool:
    """Send the data, and return whether a task could write to the files meanwhile."""
    context = capture.context
    view, is_connected = context.view, context.backend.is_connected
    source = exports.select_source(view, exports.get_export(job.state), is_connected)
    node_id, dump = exports.plan(view, source, context.store.wall_ns, is_connected)
    if source.is_dump != exports.get_export(job.state).is_dump:
        raise BackupFailed("the service's x-backup has changed; run the command again")
    copy, principal = source.copy, principal_of(job.operation.author)
    if copy is None:
        await job.commit(lambda step: step.enter(OperationPhase.COPYING))
    else:
        await capture.quiesce(copy, node_id)
    if dump is not None:
        principal = principal.limited_by(dump.principal)
        await capture.read(copy, node_id, _transfer(job, node_id, dump.job, principal))
        return False
    started_at_ns = context.store.wall_ns
    had_writer = copy is not None and sources.has_writer(view, copy, started_at_ns)
    files = build_job(source.volume, VolumeAction.EXPORT, node_id)
    work = files if source.retained is None else _build_retained_job(job, files, source.retained)
    await capture.read(copy, node_id, _transfer(job, node_id, work, principal))
    return had_writer or (copy is not None and sources.has_writer(view, copy, started_at_ns))


def _build_retained_job(job: Job[BackupRun], files: VolumeJob, copy: RetainedCopy) -> BackupJob:
    return BackupJob(
        action=BackupAction.EXPORT_RETAINED,
        operation_id=job.operation.id,
        volume=files.name,
        driver=files.driver,
        driver_options=files.driver_options,
        engine=copy.engine,
        retained_id=copy.id,
    )


async def _upload(job: Job[Restore], work: BackupJob, principal: Principal) -> None:
    """Send the client's file; see `skep.manager.operations.restores.jobs.Upload`."""
    assert job.state.node_id is not None, job.operation.id
    is_archive = work.action is BackupAction.STAGE_ARCHIVE
    if is_archive and job.state.is_load_started:
        # If the node has not staged it after all, it rejects the swap.
        return
    before_end = partial(job.commit, lambda step: step.update(is_load_started=True))
    try:
        await _transfer(job, job.state.node_id, work, principal, before_end if is_archive else None)
    except BackupFailed as error:
        raise failed_precondition(_describe(job, error)) from None


def _describe(job: Job[Any], error: BackupFailed | CallError) -> Text:
    """Return the operation's error. Only its client gets the output of a failed command."""
    if isinstance(error, CallError):
        return error_text(error)
    if (link := job.execs.clients.get(job.operation.id)) is not None:
        link.detail = error.detail
    return error.message


async def _transfer(
    job: Job[Any],
    node_id: NodeId,
    work: VolumeJob | BackupJob,
    principal: Principal,
    before_end: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """Connect the client to a node until the node has finished. Raises BackupFailed."""
    execs = job.execs
    link, sessions = execs.clients.get(job.operation.id), execs.leader.dispatcher
    if link is None or sessions is None:
        raise BackupFailed(CLIENT_LOST)
    link.before_end, link.on_progress = before_end, partial(setattr, job, "done_bytes")
    request = ExecStreamRequest(stream_id=execs.env.ids.new_id(), principal=principal)
    if isinstance(work, VolumeJob):
        request = replace(request, volume=work)
    else:
        request = replace(request, backup=work)
    name = node_name(execs.store.tables, node_id)
    try:
        running = execs.run_on_node(link, node_id, request, sessions)
        await execs.env.clock.within(JOB_LIMIT_S, running)
    except TimeoutError:
        raise BackupFailed(f"timed out after {JOB_LIMIT_S / 3600:g} hours") from None
    except (Rejected, StreamBroken):
        raise BackupFailed(f"lost the connection to the client or to node {name}") from None
    except CallError as error:
        message = edit_text(error_text(error)[:MESSAGE_LIMIT], printable) or "the transfer failed"
        raise BackupFailed(message, edit_text(link.detail, printable)) from None


def _needs_client(step: Step[Restore]) -> bool:
    is_dump = step.state.parts[0].is_dump
    last = RESTORE.phases.index(OperationPhase.LOADING if is_dump else OperationPhase.SWAPPING)
    return step.phase in RESTORE.phases[: last + 1] and (is_dump or not step.state.is_load_started)


EXPORT = Driver(
    phases=exports.PHASES,
    advance=exports.advance,
    fail=exports.fail,
    cancel=exports.cancel,
    find_job=find_job,
    run_job=_run_export,
    needs_client=exports.needs_client,
)
IMPORT = dataclasses.replace(
    RESTORE,
    run_job=lambda job: run_restore_job(job, partial(_upload, job)),
    needs_client=_needs_client,
)


async def serve(execs: ExecProxy, stream: Stream, request: VolumeRequest) -> None:
    """Run an export or import. The exit code 0 means that the file or the volume is complete.

    Raises:
        CallError: The request was rejected, the operation has failed, or the leader has changed.
    """
    env, caller, term = execs.env, current_caller.get(), execs.leader.term
    operation_id, is_import = env.ids.new_id(), request.action is VolumeAction.IMPORT

    def start(tx: Transaction) -> None:
        tx.caller = caller
        try:
            (start_import if is_import else start_export)(tx, request, operation_id, env.ids.new_id)
        except CallError as error:
            raise CallError(error.code, display_volumes(tx, error.message), error.details) from None

    # Once this entry is gone, the controller fails an operation that still needs it.
    link = execs.clients[operation_id] = ClientLink(env, stream, is_upload=is_import)
    reading = env.spawn(f"operation/{operation_id}/client", link.read_client())
    try:
        await execs.store.update(start)
        await link.write(ExecOutput(), ExecOutput(operation_id=operation_id))
        await _follow(execs, operation_id, term, reading)
    except (Retryable, OutcomeUnknown) as error:
        raise CallError(Code.UNAVAILABLE, str(error)) from None
    finally:
        del execs.clients[operation_id]
        reading.cancel()
        await asyncio.wait([reading])


async def _follow(
    execs: ExecProxy, operation_id: str, term: int, reading: asyncio.Task[None]
) -> None:
    link, reported = execs.clients[operation_id], None
    while not reading.done():
        operation = execs.store.tables.get(Operation, operation_id)
        if operation is None or not execs.leader.is_leader or execs.leader.term != term:
            raise CallError(Code.UNKNOWN, "the leader has changed")
        if (status := (operation.phase, operation.waiting_for)) != reported:
            reported = status
            await link.notify(operation_id)
        export = operation.backup.export if operation.backup else None
        if (export and export.is_sent) or (operation.is_finished and not operation.error):
            await link.write(ExecOutput(exit_code=0))
            return
        if operation.error:
            details = {"output": reveal(link.detail)}
            raise CallError(Code.FAILED_PRECONDITION, operation.error, details)
        await asyncio.wait([reading], timeout=POLL_S)
