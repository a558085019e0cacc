"""Tracks in-flight leader requests, and provides helpers for their streams."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, TypeVar

from skep.errors import CallError, Rejected, StreamBroken
from skep.runtime.env import Channel, Env, Stream
from skep.worker.engine.protocol import Engine, LogsReclaimed

log = logging.getLogger(__name__)
T = TypeVar("T")

# A leader never has this many concurrent requests of one kind per node, unless there is a bug.
REQUESTS_LIMIT = 512
CONNECT_DEADLINE_S = 5.0


class RunningRequests:
    """In-flight requests of one `kind`, each served by a separate asyncio task.

    All methods are non-blocking.
    """

    def __init__(self, env: Env, kind: str, limit: int = REQUESTS_LIMIT) -> None:
        self._limit = limit
        self._env = env
        self._kind = kind
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def __len__(self) -> int:
        return len(self._tasks)

    def start(self, id_: str, serve: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start serving a request, unless it is a duplicate or the limit is reached.

        In those cases the request is dropped, and the leader times out waiting for its stream.
        """
        if id_ in self._tasks or len(self._tasks) >= self._limit:
            log.warning("%s=%s of=%d rejected", self._kind, id_, len(self._tasks))
            return
        task = self._env.spawn(f"{self._kind}/{id_}", self._serve(id_, serve))
        self._tasks[id_] = task
        task.add_done_callback(lambda _: self._tasks.pop(id_, None))

    async def _serve(self, id_: str, serve: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            await serve()
        except (CallError, StreamBroken, OSError) as error:
            log.info("%s=%s closed why=%s", self._kind, id_, error)

    def cancel(self, id_: str) -> None:
        """Cancel one request."""
        if id_ in self._tasks:
            self._tasks[id_].cancel()

    def cancel_all(self) -> None:
        """Cancel all requests."""
        for task in tuple(self._tasks.values()):
            task.cancel()


def open_stream(env: Env, address: str, method: str) -> AbstractAsyncContextManager[Stream]:
    """Open a stream to a manager for the duration of the context. Raises CallError on failure."""
    return open_channel_stream(env.transport.channel(address), method, CONNECT_DEADLINE_S)


@asynccontextmanager
async def open_channel_stream(
    channel: Channel, method: str, deadline_s: float
) -> AsyncIterator[Stream]:
    """Open a stream on `channel`, and close both when the context exits."""
    try:
        stream = await channel.open(method, deadline_s=deadline_s)
        try:
            yield stream
        finally:
            await stream.close()
    finally:
        await channel.close()


async def call_owning_engine(
    engines: Mapping[str, Engine], call: Callable[[Engine], Awaitable[T]]
) -> T:
    """Run `call` on the engine that owns the task, and return its result.

    Raises Rejected if no engine owns the task.
    """
    problem = "task not found on its node"
    for engine in engines.values():
        try:
            return await call(engine)
        except LogsReclaimed:
            raise
        except Rejected as error:
            problem = str(error)
    raise Rejected(problem)
