"""Asyncio client for the control connection to a helper process."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections import deque
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

import msgspec

from skep.netproxy.ipc.adapters.stream import FrameError, pack, unpack

log = logging.getLogger(__name__)

READ_BYTES = 256 << 10
# The kernel's limit on Unix socket paths, excluding the terminating NUL.
SOCKET_PATH_LIMIT_BYTES = 107

M = TypeVar("M")


class ControlClient(Generic[M]):
    """A client that sends requests and matches them to responses, which arrive in order.

    `on_message` is called first for every message, and returns True for unsolicited reports. `lost`
    is set when either side closes the connection.
    """

    def __init__(
        self,
        connected: socket.socket,
        decoder: msgspec.msgpack.Decoder[M],
        on_message: Callable[[M], bool] = lambda _: False,
    ) -> None:
        connected.setblocking(False)
        self.lost = asyncio.Event()
        self._socket = connected
        self._decoder = decoder
        self._on_message = on_message
        self._received = bytearray()
        self._to_send: deque[tuple[memoryview, Sequence[socket.socket]]] = deque()
        self._responses: deque[asyncio.Future[M | None]] = deque()
        self._is_writing = False
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(connected.fileno(), self._on_readable)

    def call(
        self, request: msgspec.Struct, sockets: Sequence[socket.socket] = ()
    ) -> asyncio.Future[M | None]:
        """Send a request and return a future for its response (None if the connection is lost)."""
        response: asyncio.Future[M | None] = self._loop.create_future()
        if self.lost.is_set():
            response.set_result(None)
        else:
            self._responses.append(response)
            self.send(request, sockets)
        return response

    def send(self, message: msgspec.Struct, sockets: Sequence[socket.socket] = ()) -> None:
        """Send a one-way message, passing duplicates of `sockets` along with it."""
        if not self.lost.is_set():
            # Duplicate the sockets, because the caller may close them before they are sent.
            copies = [sock.dup() for sock in sockets]
            self._to_send.append((memoryview(pack(message)), copies))
            self._flush()

    def close(self) -> None:
        """Close the connection. Idempotent."""
        if self.lost.is_set():
            return
        self.lost.set()
        self._loop.remove_reader(self._socket.fileno())
        if self._is_writing:
            self._loop.remove_writer(self._socket.fileno())
        self._socket.close()
        for _, copies in self._to_send:
            _close_all(copies)
        self._to_send.clear()
        for response in self._responses:
            if not response.done():
                response.set_result(None)
        self._responses.clear()

    def _on_readable(self) -> None:
        try:
            data = self._socket.recv(READ_BYTES)
            self._received += data
            for message in unpack(self._received, self._decoder):
                if not self._on_message(message):
                    self._on_response(message)
        except BlockingIOError:
            return
        except FrameError as error:
            log.error("control=broken why=%r", str(error))
            data = b""
        except OSError:
            data = b""
        if not data:
            self.close()

    def _on_response(self, message: M) -> None:
        if not self._responses:
            raise FrameError("received a response with no pending request")
        response = self._responses.popleft()
        if not response.done():
            response.set_result(message)

    def _flush(self) -> None:
        try:
            while self._to_send:
                data, copies = self._to_send[0]
                sent = socket.send_fds(self._socket, [data], [sock.fileno() for sock in copies])
                _close_all(copies)
                self._to_send.popleft()
                if sent < len(data):
                    self._to_send.appendleft((data[sent:], ()))
        except BlockingIOError:
            pass
        except OSError:
            return  # The reader detects the lost connection.
        if bool(self._to_send) != self._is_writing:
            self._is_writing = bool(self._to_send)
            if self._is_writing:
                self._loop.add_writer(self._socket.fileno(), self._flush)
            else:
                self._loop.remove_writer(self._socket.fileno())


def _close_all(copies: Sequence[socket.socket]) -> None:
    for copy in copies:
        with contextlib.suppress(OSError):
            copy.close()
