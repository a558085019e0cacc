"""Requests a queue length from a task's node, over the streams that exec uses."""

from __future__ import annotations

import asyncio
import re

from skep.api import codec
from skep.domain.base import SECOND_NS
from skep.domain.messages.execution import ExecOutput, ExecStreamRequest, QueueJob
from skep.domain.spec.autoscale import QueueSpec
from skep.domain.tasktext import edit_text, error_text
from skep.errors import CallError, Rejected, Retryable, StreamBroken
from skep.explain.text import printable
from skep.manager.cluster.nodeproxy.exec import NODE_TIMEOUT_S, ExecProxy
from skep.manager.controllers.autoscaler.core.queues import QueueSource

MESSAGE_LIMIT = 300


async def read_length(execs: ExecProxy, source: QueueSource, queue: QueueSpec) -> int:
    """Return the queue length. Raises Retryable on failure."""
    task, sessions, stream = source.task, execs.leader.dispatcher, _ResultStream()
    if sessions is None or task.node_id is None:
        raise Retryable("this manager is not the leader")
    request = ExecStreamRequest(
        stream_id=execs.env.ids.new_id(),
        principal=source.principal,
        queue=QueueJob(task_id=task.id, spec=queue),
    )
    # Nodes enforce the timeout, but are not trusted to.
    deadline_s = queue.timeout_ns / SECOND_NS + 2 * NODE_TIMEOUT_S
    try:
        await execs.env.clock.within(
            deadline_s, execs.run_on_node(stream, task.node_id, request, sessions)
        )
    except (CallError, StreamBroken, Rejected, TimeoutError) as error:
        reason = error_text(error)[:MESSAGE_LIMIT] or "its node is not responding"
        raise Retryable(f"{task.name}: " + edit_text(reason, printable)) from None
    if not re.fullmatch(rb"[0-9]{1,18}", stream.data):
        raise Retryable(f"{task.name}: its node sent an invalid result")
    return int(stream.data)


class _ResultStream:
    """Takes the place of an exec client that sends no input and retains the last output."""

    peer = ""
    certificate = b""
    data = b""

    async def send(self, frame: bytes) -> None:
        self.data = codec.decode(ExecOutput, frame).data

    async def receive(self) -> bytes | None:
        return await asyncio.Future[bytes]()

    async def close(self) -> None:
        """Do nothing, because there is no connection."""
