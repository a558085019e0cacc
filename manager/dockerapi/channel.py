"""Calls of a manager's own API, without a connection."""

from __future__ import annotations

import asyncio
from typing import TypeVar

from skep.api import codec
from skep.domain.base import Struct
from skep.errors import Rejected, Retryable, StreamBroken
from skep.rpc.errors import as_call_error
from skep.runtime.env import Env, Service, StreamHandler

A = TypeVar("A", bound=Struct)

# Frames that wait in each direction.
FRAMES_LIMIT = 8


class OwnChannel:
    """Calls the handlers of this process. Each call is authorized as one that comes from outside,
    for `skep.domain.identity.current_caller`."""

    def __init__(self, env: Env, service: Service) -> None:
        self._env = env
        self._service = service
        self.meter = service.meter

    def allow(self, method: str, request: bytes = b"") -> None:
        """Check that the caller may make this call. Raises CallError."""
        if self._service.authorize is not None:
            self._service.authorize(method, request)

    async def call(self, method: str, request: Struct, kind: type[A]) -> A:
        """One call; `kind` is the type of its answer. Raises CallError, Rejected, Retryable."""
        return codec.decode(kind, await self.answer(method, codec.encode(request)))

    async def answer(self, method: str, request: bytes) -> bytes:
        """The same, as it travels."""
        self.allow(method, request)
        return await self._service.calls[method](request)

    def open(self, method: str) -> OwnStream:
        """A new stream, which must be closed. Raises CallError."""
        self.allow(method)
        return OwnStream(self._env, method, self._service.streams[method])


class OwnStream:
    """The client's end of a stream to a handler of this process."""

    peer = "this manager"
    certificate = b""

    def __init__(self, env: Env, method: str, handler: StreamHandler) -> None:
        self._sent: asyncio.Queue[bytes | None] = asyncio.Queue(FRAMES_LIMIT)
        self._received: asyncio.Queue[bytes | None] = asyncio.Queue(FRAMES_LIMIT)
        self._error: Exception | None = None
        self._is_over = False
        task = env.spawn(f"gateway/{method}", self._serve(handler))
        self._task: asyncio.Task[None] | None = task

    async def _serve(self, handler: StreamHandler) -> None:
        try:
            await handler(_HandlersEnd(self._sent, self._received))
        except StreamBroken:
            pass
        except (Rejected, Retryable) as error:
            self._error = as_call_error(error)
        except Exception as error:
            self._error = error
        await self._received.put(None)

    async def send(self, frame: bytes) -> None:
        await self._sent.put(frame)

    async def receive(self) -> bytes | None:
        """See `skep.runtime.env.Stream.receive`. Raises what the handler has raised."""
        frame = None if self._is_over else await self._received.get()
        if frame is None:
            self._is_over = True
            if self._error is not None:
                raise self._error
        return frame

    async def close(self) -> None:
        """Cancel the handler; idempotent."""
        self._is_over = True
        if self._task is not None:
            self._task.cancel()
            # A cancelled task keeps all that it was using, such as a connection to the leader.
            self._task = None


class _HandlersEnd:
    peer = "the gateway"
    certificate = b""

    def __init__(
        self, received: asyncio.Queue[bytes | None], sent: asyncio.Queue[bytes | None]
    ) -> None:
        self._received = received
        self._sent = sent

    async def send(self, frame: bytes) -> None:
        await self._sent.put(frame)

    async def receive(self) -> bytes | None:
        return await self._received.get()

    async def close(self) -> None:
        """The handler's return is what closes the stream."""
