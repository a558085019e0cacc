"""Serves the stream of an export or import: starts the operation, and lends it the stream."""

from __future__ import annotations

import asyncio

from skep.domain.identity import current_caller
from skep.domain.messages.execution import ExecOutput, VolumeAction, VolumeRequest
from skep.domain.rows.operations import Operation
from skep.domain.tasktext import reveal
from skep.errors import CallError, Code, Retryable
from skep.manager.cluster.nodeproxy.client_link import ClientLink
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.volume_names import display_volumes
from skep.manager.database.store.store import OutcomeUnknown
from skep.manager.operations.archives.core.exports import start_export
from skep.manager.operations.restores.core.requests import start_import
from skep.runtime.env import Stream

POLL_S = 0.1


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
        export = operation.backup and operation.backup.export
        if (export and export.is_sent) or (operation.is_finished and not operation.error):
            await link.write(ExecOutput(exit_code=0))
            return
        if operation.error:
            details = {"output": reveal(link.detail)}
            raise CallError(Code.FAILED_PRECONDITION, operation.error, details)
        await asyncio.wait([reading], timeout=POLL_S)
