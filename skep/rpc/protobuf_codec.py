"""Protobuf support for clients in other languages, as described in proto/.

Messages are converted once, on arrival. Handlers, other managers and the audit log only ever see
MessagePack.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from skep.api import codec, descriptors, protobuf_convert
from skep.api.methods import METHODS
from skep.domain.base import Struct, replace
from skep.domain.messages.calls import METHOD as CALLS
from skep.domain.messages.calls import Call, CallBatch, CallResponse, ResponseBatch, full_name
from skep.domain.tasktext import may_contain_task_text, reveal_task_text
from skep.errors import Code, Rejected
from skep.rpc.errors import as_call_failure
from skep.runtime.env import Stream

Convert = Callable[[Callable[[bytes], bytes], bytes], Awaitable[bytes]]
"""A function that converts a message, subject to the caller's resource limits."""
Pause = Callable[[], Awaitable[None]]
"""A function that lets other work run."""

# Converting this much takes a few milliseconds.
PART_BYTES = 32 * 1024


def prepare() -> None:
    """Build the descriptors once, so that this does not count toward a caller's time limit."""
    descriptors.pool()


def decode_request(method: str, data: bytes) -> bytes:
    """Convert a protobuf request to MessagePack.

    Raises:
        Rejected: The request is invalid. The error names the field.
    """
    return codec.encode(protobuf_convert.decode(METHODS[method].request, data))


async def encode_response(method: str, data: bytes, pause: Pause) -> bytes:
    """Convert a MessagePack response to protobuf, calling `pause` between parts of a large one."""
    kind = METHODS[method].response
    if len(data) <= PART_BYTES:
        return protobuf_convert.encode(codec.decode_revealed(kind, data))
    # Concatenating protobuf messages appends their lists.
    values = msgspec.msgpack.decode(data, type=dict[str, msgspec.Raw])
    lists = {
        field: msgspec.msgpack.decode(values[field.name], type=list[msgspec.Raw])
        for field in descriptors.fields(kind)
        if field.label is descriptors.Label.REPEATED and field.name in values
        if issubclass(field.value_type, Struct)
    }
    rest = msgspec.msgpack.encode({**values, **{field.name: () for field in lists}})
    output = bytearray(protobuf_convert.encode(codec.decode_revealed(kind, rest)))
    for field, items in lists.items():
        part, size_bytes = descriptors.message_type(kind)(), 0
        for item in items:
            value: Struct = msgspec.msgpack.decode(item, type=field.value_type)
            if may_contain_task_text(bytes(item)):
                value = reveal_task_text(value)
            getattr(part, field.name).append(protobuf_convert.to_wire(value))
            size_bytes += len(item)
            if size_bytes >= PART_BYTES:
                output += part.SerializeToString()
                part, size_bytes = descriptors.message_type(kind)(), 0
                await pause()
        output += part.SerializeToString()
    return bytes(output)


class ProtobufStream:
    """A `skep.runtime.env.Stream` that converts a protobuf client's frames for the handler."""

    def __init__(self, stream: Stream, method: str, convert: Convert, pause: Pause) -> None:
        self._pause = pause
        self._convert = convert
        self.peer, self.certificate = stream.peer, stream.certificate
        self._stream = stream
        self._method = method
        self._calls = _BatchConverter() if method == CALLS else None

    async def send(self, frame: bytes) -> None:
        if self._calls is not None:
            frame = await self._calls.convert_responses(frame, self._pause)
        await self._stream.send(await encode_response(self._method, frame, self._pause))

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

    async def convert_responses(self, frame: bytes, pause: Pause) -> bytes:
        batch = codec.decode(ResponseBatch, frame)
        responses = [await self._convert_response(item, pause) for item in batch.responses]
        return codec.encode(ResponseBatch(responses=tuple(responses)))

    async def _convert_response(self, response: CallResponse, pause: Pause) -> CallResponse:
        method, decode_error = self._pending.pop(response.id, ("", None))
        if response.failure is None:
            data = await encode_response(method, response.data, pause) if method else response.data
            return replace(response, data=data)
        if decode_error is not None and response.failure.code == Code.INVALID_ARGUMENT.name:
            return replace(response, failure=as_call_failure(decode_error))
        return response
