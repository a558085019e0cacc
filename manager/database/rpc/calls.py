"""Multiplexing of unary calls over one stream, with the same semantics as individual calls.

Calls run concurrently, and the responses for one commit are sent in one frame. This costs a
fraction of what the same number of individual gRPC calls would.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping

from skep.api import codec
from skep.domain.identity import caller_of, current_caller
from skep.domain.messages.calls import (
    METHOD,
    Call,
    CallBatch,
    CallFailure,
    CallResponse,
    ResponseBatch,
    full_name,
    take_frame,
)
from skep.errors import CallError, Code
from skep.rpc.errors import as_call_failure
from skep.runtime.env import Authorize, CallHandler, Env, Meter, Stream, Unmetered

log = logging.getLogger(__name__)

# Maximum calls in flight per stream, including unsent responses. Further calls wait on the client
# side. This is a quarter of the store's write queue.
CALLS_LIMIT = 256


class CallStream:
    """The server side of one client's multiplexed call stream.

    `handlers` is keyed by full method name. Each call is passed to `authorize` first, and is
    charged to its caller using `meter`.
    """

    def __init__(
        self,
        env: Env,
        handlers: Mapping[str, CallHandler],
        authorize: Authorize,
        stream: Stream,
        meter: Meter | None = None,
    ) -> None:
        self._meter = meter or Unmetered()
        self._env = env
        self._handlers = handlers
        self._authorize = authorize
        self._stream = stream
        self._client = current_caller.get()
        # Calls whose response has not been sent yet.
        self._in_flight = 0
        # The subset that a manager forwarded for limited users. These may be throttled, so they
        # must not use up other callers' capacity. The meter limits their number.
        self._on_behalf = 0
        self._releases: dict[int, Callable[[], None]] = {}
        self._has_capacity = asyncio.Event()
        # Each worker handles calls sequentially. A task per call would add 10% to the cost of a
        # write.
        self._workers: list[asyncio.Task[None]] = []
        self._idle: list[asyncio.Future[Call]] = []
        self._responses: deque[CallResponse] = deque()
        self._wakeup = asyncio.Event()
        self._error: BaseException | None = None

    async def run(self) -> None:
        """Serve the client until all responses are sent or it disconnects.

        Raises:
            StreamBroken: The connection was lost.
            Rejected: The client sent an invalid frame.
        """
        reader = self._env.spawn("calls/reader", self._read())
        reader.add_done_callback(self._on_reader_done)
        try:
            while self._in_flight or not reader.done():
                await self._wakeup.wait()
                self._wakeup.clear()
                await self._send()
                if self._error is not None:
                    raise self._error
        finally:
            for task in (reader, *self._workers):
                task.cancel()
            for release in self._releases.values():
                release()

    def _on_reader_done(self, reader: asyncio.Task[None]) -> None:
        if not reader.cancelled():
            self._error = reader.exception()
        self._wakeup.set()

    async def _send(self) -> None:
        while responses := take_frame(self._responses):
            await self._stream.send(codec.encode(ResponseBatch(responses=responses)))
            self._in_flight -= len(responses)
            for response in responses if self._releases else ():
                if release := self._releases.pop(id(response), None):
                    release()
            self._has_capacity.set()

    async def _read(self) -> None:
        # Spawned tasks do not necessarily inherit the caller.
        current_caller.set(self._client)
        await self._meter.charge(self._receive_calls())

    async def _receive_calls(self) -> None:
        while (frame := await self._stream.receive()) is not None:
            # A stream may outlive its client's certificate. The client then reconnects with the new
            # one.
            self._authorize(METHOD, b"")
            for call in codec.decode(CallBatch, frame).calls:
                while self._in_flight - self._on_behalf >= CALLS_LIMIT:
                    self._has_capacity.clear()
                    await self._has_capacity.wait()
                self._in_flight += 1
                if self._idle:
                    self._idle.pop().set_result(call)
                else:
                    self._workers.append(self._env.spawn("calls/worker", self._work(call)))

    async def _work(self, call: Call) -> None:
        while True:
            self._responses.append(await self._handle(call))
            self._wakeup.set()
            idle: asyncio.Future[Call] = asyncio.Future()
            self._idle.append(idle)
            call = await idle

    async def _handle(self, call: Call) -> CallResponse:
        try:
            method = full_name(call.method)
            if self._client is not None:
                current_caller.set(caller_of(method, self._client, call.caller))
            response = CallResponse(id=call.id, data=await self._charge(method, call))
            if release := self._meter.hold_response(len(response.data)):
                # Call IDs are chosen by the client and may not be unique.
                self._releases[id(response)] = release
            return response
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise  # The stream is closing.
            return CallResponse(id=call.id, failure=_failure(call.method, error))
        except Exception as error:
            return CallResponse(id=call.id, failure=_failure(call.method, error))

    async def _charge(self, method: str, call: Call) -> bytes:
        caller = current_caller.get()
        is_on_behalf = bool(caller and caller.forwarder and caller.identity.role.is_limited)
        if is_on_behalf:
            self._has_capacity.set()
        self._on_behalf += is_on_behalf
        try:
            return await self._meter.charge(self._call(method, call), len(call.data))
        finally:
            self._on_behalf -= is_on_behalf

    async def _call(self, method: str, call: Call) -> bytes:
        handler = self._handlers.get(method)
        if handler is None:
            raise CallError(Code.UNIMPLEMENTED, f"unknown method {call.method[:100]!r}")
        self._authorize(method, call.data)
        return await handler(call.data)


def _failure(method: str, error: BaseException) -> CallFailure:
    failure = as_call_failure(error)
    if failure.code == Code.INTERNAL.name:
        log.error("call=%s failed", method, exc_info=error)
    return failure
