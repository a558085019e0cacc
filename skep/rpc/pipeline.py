"""Multiplexes calls over one stream per manager instead of making one gRPC call each.

A busy manager does not have to accept each call separately, and concurrent calls use a quarter of
the CPU time. The first call to a manager is still a unary call, because most commands make only one
and opening a stream would be slower. Retries, deadlines, request IDs and errors behave the same
either way. When a stream breaks, each call on it fails as if its own connection had broken.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable

from skep.api import codec
from skep.domain.identity import original_caller
from skep.domain.messages.calls import (
    CONTROL,
    METHOD,
    Call,
    CallBatch,
    CallResponse,
    ResponseBatch,
    take_frame,
)
from skep.errors import CallError, Code, Rejected, StreamBroken, connection_error
from skep.runtime.env import Channel, Clock, Listener, Service, Spawn, Stream, Transport

# How long to avoid a link after it fails to respond within half of a call's deadline.
LINK_RETRY_S = 60.0

Link = Callable[[], Channel | None]
"""Returns an alternative channel to the same manager for the stream, or None if there is none."""


class Pipelined:
    """A transport that pipelines the calls on its channels. See `skep.runtime.env.Transport`."""

    def __init__(self, transport: Transport, clock: Clock, tasks: Spawn) -> None:
        self._transport = transport
        self._clock = clock
        self._tasks = tasks

    async def listen(self, address: str, service: Service) -> Listener:
        """Listen using the underlying transport."""
        return await self._transport.listen(address, service)

    def channel(self, address: str, link: Link = lambda: None) -> Channel:
        """Return a pipelined channel to `address`.

        The stream is opened over `link` if possible. A busy manager needs two event loop iterations
        to read one frame from gRPC, but only one to read all pending data from a plain connection.
        """
        return self.wrap(self._transport.channel(address), address, link)

    def wrap(self, channel: Channel, address: str, link: Link = lambda: None) -> Channel:
        """Pipeline the calls on an existing channel to `address`."""
        return _PipelinedChannel(channel, address, self._clock, self._tasks, link)


class _PipelinedChannel:
    def __init__(
        self, channel: Channel, address: str, clock: Clock, tasks: Spawn, link: Link
    ) -> None:
        self._channel = channel
        self._link = link
        self._address = address
        self._clock = clock
        self._tasks = tasks
        self._opening = asyncio.Lock()
        self._call_stream: _CallStream | None = None
        self._has_called = False
        self._no_link_until = -math.inf

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        clock = self._clock
        deadline = clock.now() + deadline_s
        if self._call_stream is not None and self._call_stream.is_closed:
            # Make the next call a unary call, because its error reports the cause, such as a
            # revoked certificate.
            closed_stream, self._call_stream, self._has_called = self._call_stream, None, False
            await closed_stream.close()
        if not self._has_called:
            self._has_called = True
            return await self._channel.call(method, request, deadline_s=deadline - clock.now())
        call_stream = self._call_stream
        if call_stream is None or call_stream.is_closed:
            try:
                call_stream = await clock.within(deadline_s, self._get_call_stream(deadline_s))
            except TimeoutError:
                raise connection_error(
                    Code.UNAVAILABLE, self._address, "timed out connecting"
                ) from None
        response = call_stream.submit(method.removeprefix(CONTROL), request)
        try:
            return await clock.within(deadline - clock.now(), response)
        except TimeoutError:
            raise connection_error(
                Code.DEADLINE_EXCEEDED, self._address, "timed out waiting for a response"
            ) from None

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        return await self._channel.open(method, deadline_s=deadline_s)

    async def close(self) -> None:
        if self._call_stream is not None:
            await self._call_stream.close()
        await self._channel.close()

    async def _get_call_stream(self, deadline_s: float) -> _CallStream:
        async with self._opening:
            if self._call_stream is None or self._call_stream.is_closed:
                stream = await self._open_link(deadline_s)
                if stream is None:
                    stream = await self._channel.open(METHOD, deadline_s=deadline_s)
                self._call_stream = _CallStream(self._tasks, stream, self._address)
            return self._call_stream

    async def _open_link(self, deadline_s: float) -> Stream | None:
        clock, link = self._clock, self._link()
        if link is None or clock.now() < self._no_link_until:
            return None
        try:
            return await clock.within(deadline_s / 2, _open_link_stream(link, deadline_s))
        except TimeoutError:
            # The link drops packets silently, for example because of a firewall.
            self._no_link_until = clock.now() + LINK_RETRY_S
            return None


async def _open_link_stream(link: Channel, deadline_s: float) -> Stream | None:
    """Open a stream on a link and wait for the manager's initial empty frame.

    Return None if it does not arrive.
    """
    is_served = False
    try:
        stream = await link.open(METHOD, deadline_s=deadline_s)
        try:
            is_served = await stream.receive() is not None
        finally:
            if not is_served:
                await stream.close()
    except (CallError, StreamBroken):
        return None
    return stream if is_served else None


class _CallStream:
    """A pipelined stream that tracks queued and in-flight calls."""

    def __init__(self, tasks: Spawn, stream: Stream, address: str) -> None:
        self.is_closed = False
        self._stream = stream
        self._address = address
        self._last_id = 0
        self._unsent: deque[Call] = deque()
        self._pending: dict[int, asyncio.Future[bytes]] = {}
        self._has_unsent = asyncio.Event()
        self._io_tasks = (
            tasks.spawn("calls/reader", self._read()),
            tasks.spawn("calls/writer", self._write()),
        )

    def submit(self, method: str, request: bytes) -> asyncio.Future[bytes]:
        """Queue a call for the next frame. The future resolves to the response or a CallError."""
        self._last_id += 1
        caller = original_caller(method)
        call = Call(id=self._last_id, method=method, data=request, caller=caller)
        response: asyncio.Future[bytes] = asyncio.Future()
        self._pending[call.id] = response
        response.add_done_callback(lambda _: self._pending.pop(call.id, None))
        self._unsent.append(call)
        self._has_unsent.set()
        return response

    async def close(self) -> None:
        """Close the stream and fail its pending calls. This is idempotent."""
        for task in self._io_tasks:
            task.cancel()
        self._fail_all(StreamBroken("connection closed locally"))
        await self._stream.close()

    async def _write(self) -> None:
        try:
            while True:
                await self._has_unsent.wait()
                self._has_unsent.clear()
                while calls := take_frame(self._unsent):
                    await self._stream.send(codec.encode(CallBatch(calls=calls)))
        except (StreamBroken, CallError) as error:
            self._fail_all(error)

    async def _read(self) -> None:
        reason: Exception = StreamBroken("the manager closed the stream", peer=self._address)
        try:
            while (frame := await self._stream.receive()) is not None:
                for response in codec.decode(ResponseBatch, frame).responses:
                    self._resolve(response)
        except (StreamBroken, CallError, Rejected) as error:
            reason = error
        self._fail_all(reason)

    def _resolve(self, response: CallResponse) -> None:
        future = self._pending.get(response.id)
        if future is None or future.done():
            return  # The caller is no longer waiting.
        if response.failure is None:
            future.set_result(response.data)
            return
        failure = response.failure
        code = Code[failure.code] if failure.code in Code.__members__ else Code.UNKNOWN
        future.set_exception(CallError(code, failure.message, dict(failure.details)))

    def _fail_all(self, reason: Exception) -> None:
        """Fail all pending calls. Unsent calls get UNAVAILABLE, so they are retried elsewhere."""
        self.is_closed = True
        unsent = {call.id for call in self._unsent}
        self._unsent.clear()
        text = reason.reason if isinstance(reason, StreamBroken) else str(reason)
        for call_id, future in tuple(self._pending.items()):
            if not future.done():
                code = Code.UNAVAILABLE if call_id in unsent else Code.UNKNOWN
                future.set_exception(connection_error(code, self._address, text))
