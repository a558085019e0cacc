"""In-process calls to the manager's own API."""

from __future__ import annotations

import asyncio
from typing import TypeVar

from skep.api import codec
from skep.domain.base import Struct
from skep.errors import Rejected, Retryable, StreamBroken
from skep.rpc.errors import as_call_error
from skep.runtime.env import Env, Service, StreamHandler

A = TypeVar("A", bound=Struct)

# Maximum number of frames buffered in each direction.
FRAMES_LIMIT = 8


class LocalChannel:
    """A channel that calls this process's handlers directly.

    Each call is authorized for `skep.domain.identity.current_caller`, like an external call.
    """

    def __init__(self, env: Env, service: Service) -> None:
        self._env = env
        self._service = service
        self.meter = service.meter

    def authorize(self, method: str, request: bytes = b"") -> None:
        """Raise CallError unless the caller is allowed to make this call."""
        if self._service.authorize is not None:
            self._service.authorize(method, request)

    async def call(self, method: str, request: Struct, kind: type[A]) -> A:
        """Make a unary call and decode the response as `kind`.

        The handler's CallError, Rejected and Retryable exceptions propagate to the caller.
        """
        return codec.decode(kind, await self.call_raw(method, codec.encode(request)))

    async def call_raw(self, method: str, request: bytes) -> bytes:
        """Make a unary call with an encoded request, and return the encoded response."""
        self.authorize(method, request)
        return await self._service.calls[method](request)

    def open(self, method: str) -> LocalStream:
        """Open a stream, which the caller must close.

        Raises:
            CallError: The caller is not authorized.
        """
        self.authorize(method)
        return LocalStream(self._env, method, self._service.streams[method])


class LocalStream:
    """The client side of a stream to an in-process handler."""

    peer = "this manager"
    certificate = b""

    def __init__(self, env: Env, method: str, handler: StreamHandler) -> None:
        self._sent: asyncio.Queue[bytes | None] = asyncio.Queue(FRAMES_LIMIT)
        self._received: asyncio.Queue[bytes | None] = asyncio.Queue(FRAMES_LIMIT)
        self._error: Exception | None = None
        self._is_closed = False
        task = env.spawn(f"gateway/{method}", self._serve(handler))
        self._task: asyncio.Task[None] | None = task

    async def _serve(self, handler: StreamHandler) -> None:
        try:
            await handler(_HandlerStream(self._sent, self._received))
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
        """Return the next frame, or None at the end of the stream. Re-raises handler errors."""
        frame = None if self._is_closed else await self._received.get()
        if frame is None:
            self._is_closed = True
            if self._error is not None:
                raise self._error
        return frame

    async def close(self) -> None:
        """Cancel the handler. Safe to call more than once."""
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
            # A canceled task keeps references to whatever it was using, such as a connection to the
            # leader.
            self._task = None


class _HandlerStream:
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
        """Do nothing. The stream closes when the handler returns."""
