"""Clients in other languages: they speak protobuf, as proto/ describes it.

Their messages are converted here, once: handlers, other managers and the audit log know only
msgpack.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from skep.api import codec, descriptors, protobuf_convert
from skep.api.methods import METHODS
from skep.domain.base import replace
from skep.domain.messages.calls import METHOD as CALLS
from skep.domain.messages.calls import AnswerBatch, Call, CallAnswer, CallBatch, full_name
from skep.errors import Code, Rejected
from skep.rpc.errors import failure_of
from skep.runtime.env import Stream

Convert = Callable[[Callable[[bytes], bytes], bytes], Awaitable[bytes]]
"""Applies a conversion to a message, within the caller's limits."""


def prepare() -> None:
    """Build the descriptors once, so that this does not count toward a caller's time limit."""
    descriptors.pool()


def request(method: str, data: bytes) -> bytes:
    """A client's message as Skep's programs write it. Raises Rejected, naming the field."""
    return codec.encode(protobuf_convert.decode(METHODS[method].request, data))


def answer(method: str, data: bytes) -> bytes:
    """A message to the client, as protobuf."""
    return protobuf_convert.encode(codec.decode(METHODS[method].answer, data))


class ForeignStream:
    """The stream of such a client, as handlers see it. See `skep.runtime.env.Stream`."""

    def __init__(self, stream: Stream, method: str, convert: Convert) -> None:
        self._convert = convert
        self.peer, self.certificate = stream.peer, stream.certificate
        self._stream = stream
        self._method = method
        self._calls = _Calls() if method == CALLS else None

    async def send(self, frame: bytes) -> None:
        if self._calls is not None:
            frame = self._calls.answered(frame)
        await self._stream.send(answer(self._method, frame))

    async def receive(self) -> bytes | None:
        """See `Stream.receive`. Raises Rejected, too."""
        frame = await self._stream.receive()
        return None if frame is None else await self._convert(self._to_msgpack, frame)

    def _to_msgpack(self, frame: bytes) -> bytes:
        frame = request(self._method, frame)
        return frame if self._calls is None else self._calls.called(frame)

    async def close(self) -> None:
        await self._stream.close()


class _Calls:
    """Converts what the frames of a stream of calls contain."""

    def __init__(self) -> None:
        # By the calls' ids: the method, and why the request can't be read.
        self._open: dict[int, tuple[str, Rejected | None]] = {}

    def called(self, frame: bytes) -> bytes:
        calls = tuple(map(self._called, codec.decode(CallBatch, frame).calls))
        return codec.encode(CallBatch(calls=calls))

    def _called(self, call: Call) -> Call:
        method, problem, data = full_name(call.method), None, b""
        if method in METHODS:
            try:
                data = request(method, call.data)
            except Rejected as error:
                # The handler refuses the empty request, once the caller's rights are checked.
                problem = error
            self._open[call.id] = method, problem
        return replace(call, data=data)

    def answered(self, frame: bytes) -> bytes:
        answers = tuple(map(self._answered, codec.decode(AnswerBatch, frame).answers))
        return codec.encode(AnswerBatch(answers=answers))

    def _answered(self, of: CallAnswer) -> CallAnswer:
        method, problem = self._open.pop(of.id, ("", None))
        if of.failure is None:
            return replace(of, data=answer(method, of.data)) if method else of
        if problem is not None and of.failure.code == Code.INVALID_ARGUMENT.name:
            return replace(of, failure=failure_of(problem))
        return of
