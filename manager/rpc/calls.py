"""Many calls on one stream, each with the same meaning as on its own.

Calls run side by side, and the answers of one commit leave in one frame. That takes a fraction of
what gRPC takes for as many single calls.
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
    AnswerBatch,
    Call,
    CallAnswer,
    CallBatch,
    CallFailure,
    full_name,
    take_frame,
)
from skep.errors import CallError, Code
from skep.rpc.errors import failure_of
from skep.runtime.env import Authorize, CallHandler, Env, Meter, Stream, Unmetered

log = logging.getLogger(__name__)

# Under way on one stream, answers that it hasn't taken included; the next calls wait in the
# client's end. A quarter of the writers that the store lets wait.
CALLS_LIMIT = 256


class CallStream:
    """One client's stream of calls. `handlers` are found by full names; each call is passed to
    `authorize` first, and charged to its caller using `meter`."""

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
        # Calls that the client has no answer to yet.
        self._open = 0
        # Those of them that a manager forwards for limited users. They may wait for their user's
        # turn, so they must not take the room of others. The meter limits their number.
        self._on_behalf = 0
        self._releases: dict[int, Callable[[], None]] = {}
        self._has_room = asyncio.Event()
        # Each answers one call after the other: a task for each call would cost a tenth of a write.
        self._workers: list[asyncio.Task[None]] = []
        self._idle: list[asyncio.Future[Call]] = []
        self._answers: deque[CallAnswer] = deque()
        self._news = asyncio.Event()
        self._problem: BaseException | None = None

    async def run(self) -> None:
        """Serve the client until it has all its answers or is gone. Raises StreamBroken, and
        Rejected for invalid frames."""
        reading = self._env.spawn("calls/reader", self._read())
        reading.add_done_callback(self._reading_over)
        try:
            while self._open or not reading.done():
                await self._news.wait()
                self._news.clear()
                await self._send()
                if self._problem is not None:
                    raise self._problem
        finally:
            for task in (reading, *self._workers):
                task.cancel()
            for release in self._releases.values():
                release()

    def _reading_over(self, reading: asyncio.Task[None]) -> None:
        if not reading.cancelled():
            self._problem = reading.exception()
        self._news.set()

    async def _send(self) -> None:
        while answers := take_frame(self._answers):
            await self._stream.send(codec.encode(AnswerBatch(answers=answers)))
            self._open -= len(answers)
            for answer in answers if self._releases else ():
                if release := self._releases.pop(id(answer), None):
                    release()
            self._has_room.set()

    async def _read(self) -> None:
        # Spawned tasks needn't inherit it.
        current_caller.set(self._client)
        await self._meter.charge(self._receive_calls())

    async def _receive_calls(self) -> None:
        while (frame := await self._stream.receive()) is not None:
            # A stream may outlive its client's certificate. The client then opens another one, with
            # the newest.
            self._authorize(METHOD, b"")
            for call in codec.decode(CallBatch, frame).calls:
                while self._open - self._on_behalf >= CALLS_LIMIT:
                    self._has_room.clear()
                    await self._has_room.wait()
                self._open += 1
                if self._idle:
                    self._idle.pop().set_result(call)
                else:
                    self._workers.append(self._env.spawn("calls/worker", self._work(call)))

    async def _work(self, call: Call) -> None:
        while True:
            self._answers.append(await self._answer(call))
            self._news.set()
            idle: asyncio.Future[Call] = asyncio.Future()
            self._idle.append(idle)
            call = await idle

    async def _answer(self, call: Call) -> CallAnswer:
        try:
            method = full_name(call.method)
            if self._client is not None:
                current_caller.set(caller_of(method, self._client, call.caller))
            answer = CallAnswer(id=call.id, data=await self._charge(method, call))
            if release := self._meter.hold_response(len(answer.data)):
                # The client chooses the ids of its calls, and may repeat them.
                self._releases[id(answer)] = release
            return answer
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise  # The stream is over.
            return CallAnswer(id=call.id, failure=_failure(call.method, error))
        except Exception as error:
            return CallAnswer(id=call.id, failure=_failure(call.method, error))

    async def _charge(self, method: str, call: Call) -> bytes:
        caller = current_caller.get()
        is_on_behalf = bool(caller and caller.forwarder and caller.identity.role.is_limited)
        if is_on_behalf:
            self._has_room.set()
        self._on_behalf += is_on_behalf
        try:
            return await self._meter.charge(self._call(method, call), len(call.data))
        finally:
            self._on_behalf -= is_on_behalf

    async def _call(self, method: str, call: Call) -> bytes:
        handler = self._handlers.get(method)
        if handler is None:
            raise CallError(Code.UNIMPLEMENTED, f"there is no call {call.method[:100]!r}")
        self._authorize(method, call.data)
        return await handler(call.data)


def _failure(method: str, error: BaseException) -> CallFailure:
    found = failure_of(error)
    if found.code == Code.INTERNAL.name:
        log.error("call=%s failed", method, exc_info=error)
    return found
