"""Protobuf support for clients in other languages, as described in proto/.

Messages are converted once, on arrival. Handlers, other managers and the audit log only ever see
MessagePack.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from skep.api import codec, descriptors, protobuf_convert
from skep.api.methods import METHODS
from skep.domain.base import replace
from skep.domain.messages.calls import METHOD as CALLS
from skep.domain.messages.calls import Call, CallBatch, CallResponse, ResponseBatch, full_name
from skep.errors import Code, Rejected
from skep.rpc.errors import as_call_failure
from skep.runtime.env import Stream

Convert = Callable[[Callable[[bytes], bytes], bytes], Awaitable[bytes]]
"""A function that converts a message, subject to the caller's resource limits."""


def prepare() -> None:
    """Build the descriptors once, so that this does not count toward a caller's time limit."""
    descriptors.pool()


def decode_request(method: str, data: bytes) -> bytes:
    """Convert a protobuf request to MessagePack.

    Raises:
        Rejected: The request is invalid. The error names the field.
    """
    return codec.encode(protobuf_convert.decode(METHODS[method].request, data))


def encode_response(method: str, data: bytes) -> bytes:
    """Convert a MessagePack response to protobuf."""
    return protobuf_convert.encode(codec.decode(METHODS[method].response, data))


class ProtobufStream:
    """A `skep.runtime.env.Stream` that converts a protobuf client's frames for the handler."""

    def __init__(self, stream: Stream, method: str, convert: Convert) -> None:
        self._convert = convert
        self.peer, self.certificate = stream.peer, stream.certificate
        self._stream = stream
        self._method = method
        self._calls = _BatchConverter() if method == CALLS else None

    async def send(self, frame: bytes) -> None:
        if self._calls is not None:
            frame = self._calls.convert_responses(frame)
        await self._stream.send(encode_response(self._method, frame))

    async def receive(self) -> bytes | None:
        """Receive and convert a frame, like `Stream.receive`. Raise Rejected if it is invalid."""
        frame = await self._stream.receive()
        return None if frame is None else await self._convert(self._to_msgpack, frame)

    def _to_msgpack(self, frame: bytes) -> bytes:
        frame = decode_request(self._method, frame)
        return frame if self._calls is None else self._calls.convert_calls(frame)

    async def close(self) -> None:
        await self._stream.close()


class _BatchConverter:
    """Converts the calls and responses nested in the frames of a pipelined stream."""

    def __init__(self) -> None:
        # For each call ID: the method, and the error if the request could not be decoded.
        self._pending: dict[int, tuple[str, Rejected | None]] = {}

    def convert_calls(self, frame: bytes) -> bytes:
        calls = tuple(map(self._convert_call, codec.decode(CallBatch, frame).calls))
        return codec.encode(CallBatch(calls=calls))

    def _convert_call(self, call: Call) -> Call:
        method, decode_error, data = full_name(call.method), None, b""
        if method in METHODS:
            try:
                data = decode_request(method, call.data)
            except Rejected as error:
                # The handler rejects the empty request after it has authorized the caller.
                decode_error = error
            self._pending[call.id] = method, decode_error
        return replace(call, data=data)

    def convert_responses(self, frame: bytes) -> bytes:
        responses = tuple(map(self._convert_response, codec.decode(ResponseBatch, frame).responses))
        return codec.encode(ResponseBatch(responses=responses))

    def _convert_response(self, response: CallResponse) -> CallResponse:
        method, decode_error = self._pending.pop(response.id, ("", None))
        if response.failure is None:
            return (
                replace(response, data=encode_response(method, response.data))
                if method
                else response
            )
        if decode_error is not None and response.failure.code == Code.INVALID_ARGUMENT.name:
            return replace(response, failure=as_call_failure(decode_error))
        return response
