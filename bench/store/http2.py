"""A minimal gRPC client with very low CPU overhead.

On two cores, a regular client would use more CPU than the servers under test. This client sends
prebuilt bytes and parses only what it needs from the HTTP/2 response frames: a failed call has
headers but no message.
"""

from __future__ import annotations

import asyncio
import ssl
import struct
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple, cast

from skep.rpc.server import MSGPACK

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW_SETTING = 4
WINDOW_BYTES = 65_535
MAX_WINDOW_BYTES = 2**31 - 1
FRAME_BYTES = 16_384
FRAME_HEAD_BYTES = 9

ResponseCallback = Callable[[bytes | None], None]
"""Called with each response message, or with None if the call failed or the stream closed."""


class Connection(asyncio.Protocol):
    """An HTTP/2 connection. `trailers` holds the raw trailers of the last completed call."""

    def __init__(self, host: str) -> None:
        self.is_closed = False
        self.trailers = b""
        self._host = host.encode()
        self._heads: dict[str, bytes] = {}
        self._next_stream = 1
        self._callbacks: dict[int, ResponseCallback] = {}
        self._partial: dict[int, bytearray] = {}
        self._streaming: set[int] = set()
        self._buffer = b""
        self._window = WINDOW_BYTES
        self._first_window = WINDOW_BYTES
        self._windows: dict[int, int] = {}
        self._send_queue: deque[tuple[int, bytes, int]] = deque()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Announce unlimited flow control windows."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop does not subclass it
        self._transport.write(
            PREFACE
            + _frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SETTING, MAX_WINDOW_BYTES))
            + _frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", MAX_WINDOW_BYTES - WINDOW_BYTES))
        )

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all open calls."""
        self.is_closed = True
        self._buffer, self._partial = b"", {}
        waiting, self._callbacks = self._callbacks, {}
        for callback in waiting.values():
            callback(None)

    def close(self) -> None:
        """Close the connection."""
        self.is_closed = True
        self._transport.close()

    # ------------------------------------------------------------------------------- sending

    def call(self, method: str, message: bytes, callback: ResponseCallback) -> None:
        """Start a unary call."""
        stream = self._start_stream(method, callback)
        self._send(stream, _framed(message), END_STREAM)

    def open(self, method: str, callback: ResponseCallback) -> Callable[[bytes], None]:
        """Open a bidirectional stream, and return a function that sends a message on it."""
        stream = self._start_stream(method, callback)
        self._streaming.add(stream)
        return lambda message: self._send(stream, _framed(message), 0)

    def _start_stream(self, method: str, callback: ResponseCallback) -> int:
        if self.is_closed:
            raise ConnectionError("connection closed")
        stream, self._next_stream = self._next_stream, self._next_stream + 2
        self._callbacks[stream] = callback
        self._windows[stream] = self._first_window
        head = self._heads.get(method)
        if head is None:
            head = self._heads[method] = _request_head(method, self._host)
        self._transport.write(_frame(HEADERS, END_HEADERS, stream, head))
        return stream

    def _send(self, stream: int, data: bytes, flags: int) -> None:
        for at in range(0, len(data), FRAME_BYTES):
            is_last = at + FRAME_BYTES >= len(data)
            self._send_queue.append((stream, data[at : at + FRAME_BYTES], flags if is_last else 0))
        self._flush()

    def _flush(self) -> None:
        """Send queued frames in order, as far as the flow control windows allow."""
        ready = []
        while self._send_queue:
            stream, data, flags = self._send_queue[0]
            size = len(data)
            if size > self._window or size > self._windows.get(stream, size):
                break
            self._send_queue.popleft()
            self._window -= size
            if stream in self._windows:
                self._windows[stream] -= size
            ready.append(_frame(DATA, flags, stream, data))
        if ready:
            self._transport.write(b"".join(ready))

    # ----------------------------------------------------------------------------- receiving

    def data_received(self, data: bytes) -> None:
        """Process all complete frames in the buffer."""
        data = self._buffer + data if self._buffer else data
        at, end = 0, len(data)
        while end - at >= FRAME_HEAD_BYTES:
            size = int.from_bytes(data[at : at + 3], "big")
            begins = at + FRAME_HEAD_BYTES
            if end - begins < size:
                break
            stream = int.from_bytes(data[at + 5 : begins], "big") & MAX_WINDOW_BYTES
            self._handle_frame(data[at + 3], data[at + 4], stream, data[begins : begins + size])
            at = begins + size
        self._buffer = data[at:]

    def _handle_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == DATA:
            self._handle_data(stream, payload)
        if kind in (DATA, HEADERS) and flags & END_STREAM:
            self.trailers = payload
            self._end(stream)
        elif kind == RESET:
            self._partial.pop(stream, None)
            self._end(stream)
        elif kind == WINDOW_UPDATE:
            more = int.from_bytes(payload, "big")
            if stream == 0:
                self._window += more
            elif stream in self._windows:
                self._windows[stream] += more
            self._flush()
        elif kind == SETTINGS and not flags & ACK:
            self._configure(payload)
            self._transport.write(_frame(SETTINGS, ACK, 0, b""))
        elif kind == PING and not flags & ACK:
            self._transport.write(_frame(PING, ACK, 0, payload))

    def _handle_data(self, stream: int, payload: bytes) -> None:
        data = self._partial.pop(stream, None) or bytearray()
        data += payload
        while stream in self._streaming and len(data) >= 5:
            size = int.from_bytes(data[1:5], "big")
            if len(data) < 5 + size:
                break
            self._callbacks[stream](bytes(data[5 : 5 + size]))
            del data[: 5 + size]
        if data:
            self._partial[stream] = data

    def _end(self, stream: int) -> None:
        message = bytes(self._partial.pop(stream, b""))
        self._windows.pop(stream, None)
        callback = self._callbacks.pop(stream, None)
        if callback is not None:
            callback(message[5:] if message and stream not in self._streaming else None)

    def _configure(self, payload: bytes) -> None:
        for name, value in struct.iter_unpack(">HI", payload):
            if name == INITIAL_WINDOW_SETTING:
                more, self._first_window = value - self._first_window, value
                for stream in self._windows:
                    self._windows[stream] += more
        self._flush()


class Tls(NamedTuple):
    """The TLS context of a connection, and the server name to verify."""

    context: ssl.SSLContext
    host: str


async def connect(address: str, tls: Tls | None = None) -> Connection:
    """Connect to "host:port". Raises OSError."""
    host, _, port = address.rpartition(":")
    loop = asyncio.get_running_loop()
    tls_options: dict[str, Any] = (
        {} if tls is None else {"ssl": tls.context, "server_hostname": tls.host}
    )
    _, connection = await loop.create_connection(
        lambda: Connection(address), host, int(port), **tls_options
    )
    return connection


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    size = len(payload)
    return struct.pack(">BHBBI", size >> 16, size & 0xFFFF, kind, flags, stream) + payload


def _framed(message: bytes) -> bytes:
    """Prefix a message with the gRPC header: the compression flag (off) and the length."""
    return b"\0" + len(message).to_bytes(4, "big") + message


def _request_head(method: str, host: bytes) -> bytes:
    """Encode request headers in HPACK (RFC 7541), without Huffman coding or the dynamic table."""

    def text(value: bytes) -> bytes:
        assert len(value) < 127, value
        return bytes((len(value),)) + value

    return (
        b"\x83\x86"  # :method POST, :scheme http
        + b"\x04"  # :path
        + text(f"{MSGPACK if method.startswith('skep.') else '/'}{method}".encode())
        + b"\x01"  # :authority
        + text(host)
        + b"\x0f\x10"  # content-type
        + text(b"application/grpc")
        + b"\x00"
        + text(b"te")
        + text(b"trailers")
    )
