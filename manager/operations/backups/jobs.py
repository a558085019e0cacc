"""Runs a `BackupJob` on a node, over the streams that exec uses.

The node sends an empty output as a heartbeat. If the job succeeds, the last output has the encoded
`BackupResult`. If restic fails, an output with the name of the failure precedes the problem.
"""

from __future__ import annotations

import asyncio
import re

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.messages.backups import (
    FAILURE_OUTPUT_LIMIT,
    JOB_HEARTBEAT_S,
    OPERATION_ID,
    BackupAction,
    BackupJob,
    BackupJobFailure,
    BackupResult,
    RetainedFiles,
    why_cannot_back_up,
)
from skep.domain.messages.execution import ExecOutput, ExecStreamRequest
from skep.domain.principal import Principal
from skep.domain.rows.nodes import Node
from skep.domain.tasktext import Text, edit_text, error_text, join_text
from skep.errors import CallError, Code, Rejected, StreamBroken
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.nodeproxy.volumes import NullStream
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.operations.backups.store_jobs import authorize_job
from skep.restic.errors import Failure
from skep.runtime.env import Env

SILENCE_LIMIT_S = 12 * JOB_HEARTBEAT_S
# Nodes enforce shorter limits, but are not trusted to.
JOB_LIMIT_S = 50 * 3600.0
MESSAGE_LIMIT = 2000
# Enough for a `BackupJobFailure` in UTF-8, and for a list of about 1,000 retained copies.
_DATA_LIMIT_BYTES = 32 * FAILURE_OUTPUT_LIMIT
_COUNT_LIMIT = 1 << 62


class JobFailed(CallError):
    """A node reported that a job failed.

    Attributes:
        summary: The error without `output`.
        output: The output of restic or the dump command.
        failure: Why restic failed, if it did.
    """

    def __init__(self, summary: Text, output: Text = "", failure: Failure | None = None) -> None:
        message = join_text(": " if failure else "\n", filter(None, (summary, output)))
        super().__init__(Code.FAILED_PRECONDITION, message)
        self.summary = summary
        self.output = output
        self.failure = failure


async def run_job(
    execs: ExecProxy, node_id: NodeId, job: BackupJob, principal: Principal
) -> BackupResult:
    """Run a job on a node and return its result. Canceling the call stops the job.

    The node first stops any other job for the same volume.

    Raises:
        CallError: UNAVAILABLE if the job did not start, UNKNOWN if it was interrupted, and
            FAILED_PRECONDITION if it failed. It is a `JobFailed` if the node reported the failure.
    """
    async with authorize_job(execs, node_id, job, principal) as authorized:
        return await _run(execs, node_id, authorized, principal)


async def _run(
    execs: ExecProxy, node_id: NodeId, job: BackupJob, principal: Principal
) -> BackupResult:
    sessions, node = execs.leader.dispatcher, execs.store.tables.get(Node, node_id)
    if sessions is None:
        raise CallError(Code.UNAVAILABLE, "this manager is not the leader")
    if node is None:
        raise failed_precondition(f"node {node_id} has been removed")
    if reason := why_cannot_back_up(node, needs_restic=False):
        raise failed_precondition(reason)
    request = ExecStreamRequest(stream_id=execs.env.ids.new_id(), principal=principal, backup=job)
    stream = _JobStream(execs.env)
    try:
        await execs.run_on_node(stream, node_id, request, sessions)
        return _parse_result(job, stream.data)
    except Rejected:
        raise failed_precondition(f"node {node.name} sent an invalid result") from None
    except (CallError, StreamBroken) as error:
        raise _translate_error(error, stream, node) from None


class _JobStream(NullStream):
    """Takes the place of an exec client. It retains only the latest data from the node."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._received = asyncio.Event()
        self.has_started = False
        self.data = b""

    async def send(self, frame: bytes) -> None:
        self.has_started = True
        self.data = codec.decode(ExecOutput, frame).data[:_DATA_LIMIT_BYTES] or self.data
        self._received.set()

    async def receive(self) -> bytes | None:
        deadline = self._env.now() + JOB_LIMIT_S
        while self._env.now() < deadline:
            self._received.clear()
            try:
                await self._env.clock.within(SILENCE_LIMIT_S, self._received.wait())
            except TimeoutError:
                raise StreamBroken("the node stopped responding") from None
        raise failed_precondition(f"timed out after {JOB_LIMIT_S / 3600:g} hours")


def _parse_result(job: BackupJob, data: bytes) -> BackupResult:
    result = codec.decode(BackupResult, data)
    is_save = job.action in (BackupAction.SAVE_FILES, BackupAction.SAVE_DUMP)
    if not (
        re.fullmatch("[0-9a-f]{64}" if is_save else "", result.snapshot_id)
        and 0 <= result.size_bytes < _COUNT_LIMIT
        and 0 <= result.file_count < _COUNT_LIMIT
        and re.fullmatch("[A-Za-z0-9_.-]{0,128}", result.copy_id)
        and all(map(_is_valid, result.retained))
    ):
        raise Rejected("invalid result")
    return result


def _is_valid(files: RetainedFiles) -> bool:
    is_named = not files.id or OPERATION_ID.fullmatch(files.id)
    return bool(is_named) and 0 <= (files.size_bytes or 0) < _COUNT_LIMIT


def _translate_error(error: Exception, stream: _JobStream, node: Node) -> CallError:
    message = edit_text(error_text(error), _sanitize)
    if isinstance(error, CallError) and not stream.has_started:
        return CallError(Code.UNAVAILABLE, message)
    if isinstance(error, CallError) and error.code is Code.FAILED_PRECONDITION:
        try:
            details = codec.decode(BackupJobFailure, stream.data)
        except Rejected:
            return JobFailed(message)
        failure = next((kind for kind in Failure if kind.value == details.failure), None)
        summary, output = (edit_text(text, _sanitize) for text in (details.summary, details.output))
        return JobFailed(summary or message, output, failure)
    return CallError(Code.UNKNOWN, f"lost connection to node {node.name}")


def _sanitize(text: str) -> str:
    return "".join(
        char if char.isprintable() or char == "\n" else "?" for char in text[:MESSAGE_LIMIT]
    )
