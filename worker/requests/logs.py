"""Streams task logs to the leader, with one stream per request.

A slow log reader stalls only its own stream, because heartbeats, statuses and assignments use the
session. At most one page per task and request is held in memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial

from skep.api import codec
from skep.domain.base import ClusterId, NodeId, TaskId
from skep.domain.fairness import Pacer
from skep.domain.logs import LogOrigin
from skep.domain.messages.session import (
    LOGS_FORMAT,
    LogMessage,
    LogPage,
    LogsHeader,
    LogStreamRequest,
    TaskLogRequest,
)
from skep.domain.node_limits import OUTPUT_BYTES_PER_S
from skep.errors import CallError, Fatal, Rejected, Retryable, StreamBroken
from skep.runtime.env import Env, Stream
from skep.worker.engine.adapters.pacing import PacedStream
from skep.worker.engine.protocol import Engine, LogChunk, LogQuery, LogReader
from skep.worker.logs.protocol import LogStore
from skep.worker.requests.running import RunningRequests, call_owning_engine, open_stream

METHOD = "skep.v1.Workers/PublishLogs"


class LogPublisher:
    """Streams task logs to the leader.

    `list_pending` returns the tasks of some owners that the leader no longer lists, and that are
    still in an engine. Their logs may not be in `store` yet.
    """

    def __init__(  # noqa: PLR0913 - only one caller
        self,
        env: Env,
        cluster_id: ClusterId,
        node_id: NodeId,
        engines: Mapping[str, Engine],
        store: LogStore,
        list_pending: Callable[[Collection[str]], Sequence[LogOrigin]],
    ) -> None:
        self._store = store
        self._list_pending = list_pending
        self._env = env
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._engines = engines
        self._bandwidth = Pacer(OUTPUT_BYTES_PER_S)
        self.running = RunningRequests(env, "logs")

    def start(self, address: str, request: LogStreamRequest) -> None:
        """Start serving a request from the leader at `address`."""
        self.running.start(request.stream_id, partial(self._serve, address, request))

    async def _serve(self, address: str, request: LogStreamRequest) -> None:
        async with open_stream(self._env, address, METHOD) as stream:
            header = LogsHeader(
                format=LOGS_FORMAT,
                cluster_id=self._cluster_id,
                node_id=self._node_id,
                stream_id=request.stream_id,
            )
            await stream.send(codec.encode(LogMessage(header=header)))
            paced = PacedStream(self._env, stream, self._bandwidth, request.principal)
            publication = _Publication(self._env, self._engines, request, paced)
            sender = self._env.spawn(f"logs/{request.stream_id}/send", publication.run())
            try:
                # The leader sends nothing, and closes the stream when the last reader disconnects.
                while await stream.receive() is not None:
                    pass
            finally:
                sender.cancel()
                await asyncio.wait((sender,))


class _Publication:
    """The log stream for one request.

    It sends the existing lines of all tasks in chronological order, followed by new lines.
    """

    def __init__(
        self, env: Env, engines: Mapping[str, Engine], request: LogStreamRequest, stream: Stream
    ) -> None:
        self._env = env
        self._engines = engines
        self._request = request
        self._stream = stream
        self._readers: dict[TaskId, LogReader] = {}
        # gRPC allows one write at a time.
        self._sending = asyncio.Lock()

    async def run(self) -> None:
        """Send all requested logs. Stream errors are reported by the receiving side."""
        followers: list[asyncio.Task[None]] = []
        try:
            for target in self._request.tasks:
                await self._guarded(target.task_id, partial(self._open, target))
            await self._send_history()
            for task_id in tuple(self._readers):
                follow = self._guarded(task_id, partial(self._follow, task_id))
                followers.append(self._env.spawn(f"logs/{task_id}", follow))
            if followers:
                await asyncio.wait(followers)
        except (CallError, StreamBroken):
            pass
        finally:
            for follower in followers:
                follower.cancel()
            for reader in self._readers.values():
                reader.close()

    async def _guarded(self, task_id: TaskId, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` for one task. An error terminates only that task's logs."""
        try:
            await work()
        except (CallError, StreamBroken):
            raise
        except (Rejected, Retryable, Fatal, OSError) as error:
            await self._finish(task_id, str(error))

    async def _open(self, target: TaskLogRequest) -> None:
        query = LogQuery(
            tail=self._request.tail,
            since_ns=self._request.since_ns,
            position=target.position,
            follow=self._request.follow,
        )
        reader = await call_owning_engine(
            self._engines, lambda engine: engine.logs(target.task_id, query)
        )
        self._readers[target.task_id] = reader
        # If the stream breaks after this point, the leader resumes from this position.
        await self._send(LogPage(task_id=target.task_id, position=reader.position))

    async def _send_history(self) -> None:
        heads: dict[TaskId, LogChunk] = {}
        for task_id in tuple(self._readers):
            await self._guarded(task_id, partial(self._advance, task_id, heads))
        while heads:
            task_id = min(heads, key=lambda candidate: heads[candidate].lines[0].time_ns)
            await self._send(_page(task_id, heads.pop(task_id)))
            await self._guarded(task_id, partial(self._advance, task_id, heads))

    async def _advance(self, task_id: TaskId, heads: dict[TaskId, LogChunk]) -> None:
        chunk = await self._readers[task_id].read()
        if chunk.lines:
            heads[task_id] = chunk
        elif chunk.is_end:
            await self._finish(task_id, _describe_loss(chunk))
        elif chunk.lost_bytes:
            await self._send(_page(task_id, chunk))

    async def _follow(self, task_id: TaskId) -> None:
        reader = self._readers[task_id]
        while True:
            await reader.more()
            while not (chunk := await reader.read()).is_end and chunk.lines:
                await self._send(_page(task_id, chunk))
            if chunk.is_end:
                await self._finish(task_id, _describe_loss(chunk))
                return

    async def _finish(self, task_id: TaskId, problem: str) -> None:
        if reader := self._readers.pop(task_id, None):
            reader.close()
        await self._send(LogPage(task_id=task_id, problem=problem, is_last=True))

    async def _send(self, page: LogPage) -> None:
        data = codec.encode(LogMessage(page=page))
        async with self._sending:
            await self._env.turn()
            await self._stream.send(data)


def _page(task_id: TaskId, chunk: LogChunk) -> LogPage:
    return LogPage(
        task_id=task_id,
        position=chunk.position,
        lines=chunk.lines,
        problem=_describe_loss(chunk),
    )


def _describe_loss(chunk: LogChunk) -> str:
    if not chunk.lost_bytes:
        return ""
    return f"{chunk.lost_bytes} bytes were dropped by rotation before they could be read"
