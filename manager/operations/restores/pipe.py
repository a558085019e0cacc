"""Stages a retained copy that is on another node, by relaying it as a tar archive."""

from __future__ import annotations

import asyncio

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.messages.backups import BackupJob
from skep.domain.messages.execution import ExecInput, ExecMessage, ExecOutput, ExecStreamRequest
from skep.domain.principal import Principal
from skep.domain.tasktext import edit_text, error_text
from skep.errors import CallError, Code, Rejected, StreamBroken
from skep.explain.text import printable
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.nodeproxy.volumes import NullStream
from skep.manager.operations.backups.jobs import JOB_LIMIT_S, MESSAGE_LIMIT
from skep.manager.orchestration.dispatcher.core.nodes import node_name

Work = tuple[NodeId, BackupJob]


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


async def run_pipe(execs: ExecProxy, export: Work, stage: Work, principal: Principal) -> None:
    """Run a job with the output of another one as its input. Raises the errors of `run_job`."""
    source, env = _Source(), execs.env
    sending = env.spawn("restore/pipe/out", _run(execs, source, export, principal))
    receiving = env.spawn("restore/pipe/in", _run(execs, _Target(source), stage, principal))
    try:
        await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
        # A node that has already staged the archive does not read it again.
        if error := (sending.done() and sending.result()) or await receiving:
            raise error
    finally:
        sending.cancel()
        receiving.cancel()
        await asyncio.wait((sending, receiving))


async def _run(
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
