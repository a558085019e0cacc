"""Buffered sockets and message framing for the helper processes."""

from __future__ import annotations

import logging
import socket
from collections import deque
from collections.abc import Callable, Iterator
from typing import TypeVar

import msgspec

from skep.netproxy.ipc.adapters.loop import READABLE, WRITABLE, Loop

log = logging.getLogger(__name__)

CHUNK_BYTES = 256 << 10
# Maximum number of sockets received with one chunk. Linux allows 253 (SCM_MAX_FD).
SOCKETS_PER_CHUNK = 128


class Stream:
    """A connected socket with read and write buffers.

    `on_data` is called with all received bytes that have not yet been removed from the buffer.
    `on_end` is called once, when the peer closes the connection or it fails. Neither is called
    after `close`. Sockets passed along with the data are appended to `sockets`, if provided.
    """

    def __init__(
        self,
        loop: Loop,
        connected: socket.socket,
        on_data: Callable[[bytearray], None],
        on_end: Callable[[], None],
        sockets: deque[socket.socket] | None = None,
    ) -> None:
        self._loop = loop
        self._socket = connected
        self._on_data = on_data
        self._on_end = on_end
        self._sockets = sockets
        self._received = bytearray()
        self._to_send = bytearray()
        self._mask = READABLE
        self._is_ending = False
        connected.setblocking(False)
        loop.watch(connected.fileno(), self._on_ready)

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes waiting to be sent."""
        return len(self._to_send)

    @property
    def is_open(self) -> bool:
        """Whether the local socket is still open."""
        return self._socket.fileno() >= 0

    def write(self, data: bytes) -> None:
        """Send data, buffering what does not fit. Reading pauses until the buffer is empty."""
        if self.is_open:
            self._to_send += data
            self._send()

    def end(self) -> None:
        """Close the stream after all buffered data has been sent."""
        self._is_ending = True
        if not self._to_send:
            self.close()

    def close(self) -> None:
        """Close the stream immediately. Idempotent."""
        if self.is_open:
            self._loop.unwatch(self._socket.fileno())
            self._socket.close()

    def _on_ready(self, events: int) -> None:
        if self._to_send:
            self._send()
        elif events & ~WRITABLE:
            self._receive()

    def _receive(self) -> None:
        try:
            data = self._receive_chunk()
        except BlockingIOError:
            return
        except OSError as error:
            log.debug("stream=failed why=%r", str(error))
            data = b""
        if not data:
            self._fail()
        elif not self._is_ending:
            self._received += data
            self._on_data(self._received)

    def _receive_chunk(self) -> bytes:
        if self._sockets is None:
            return self._socket.recv(CHUNK_BYTES)
        data, files, flags, _ = socket.recv_fds(
            self._socket, CHUNK_BYTES, SOCKETS_PER_CHUNK, socket.MSG_CMSG_CLOEXEC
        )
        self._sockets.extend(socket.socket(fileno=fd) for fd in files)
        if flags & socket.MSG_CTRUNC:
            log.error("sockets=lost why='too many open files'")
            return b""
        return data

    def _send(self) -> None:
        try:
            sent = self._socket.send(self._to_send)
        except BlockingIOError:
            sent = 0  # send buffer is full, or still connecting
        except OSError:
            self._fail()
            return
        del self._to_send[:sent]
        if self._is_ending and not self._to_send:
            self.close()
            return
        mask = WRITABLE if self._to_send else READABLE
        if mask != self._mask:
            self._mask = mask
            self._loop.modify(self._socket.fileno(), mask)

    def _fail(self) -> None:
        if self.is_open:
            self.close()
            self._on_end()


# Framing of messages between the netproxy and its helper processes: a 4-byte big-endian length,
# followed by a msgpack map tagged with the message type.

LENGTH_BYTES = 4
# Each change is a single frame, so no process sees a partial change. 200,000 endpoints take 16 MiB,
# and the DNS records for as many tasks take 6 MB.
FRAME_LIMIT_BYTES = 64 << 20

M = TypeVar("M")
_encode = msgspec.msgpack.Encoder().encode


class FrameError(Exception):
    """The peer sent data that is not a valid protocol message."""


def pack(message: msgspec.Struct) -> bytes:
    """Encode a message as one frame."""
    body = _encode(message)
    assert len(body) <= FRAME_LIMIT_BYTES, len(body)
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def unpack(buffer: bytearray, decoder: msgspec.msgpack.Decoder[M]) -> Iterator[M]:
    """Remove and yield all complete messages from the start of `buffer`.

    Raises:
        FrameError: A frame is too large or cannot be decoded.
    """
    while len(buffer) >= LENGTH_BYTES:
        end = LENGTH_BYTES + int.from_bytes(buffer[:LENGTH_BYTES], "big")
        if end > LENGTH_BYTES + FRAME_LIMIT_BYTES:
            raise FrameError(f"frame of {end} bytes exceeds the limit of {FRAME_LIMIT_BYTES}")
        if len(buffer) < end:
            return
        body = bytes(buffer[LENGTH_BYTES:end])
        del buffer[:end]
        try:
            message = decoder.decode(body)
        except msgspec.MsgspecError as error:
            raise FrameError(str(error)) from None
        yield message
