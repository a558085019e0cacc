"""The production implementation of `skep.runtime.env.Datagrams`, using UDP sockets."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

from skep.domain.address import parse_address
from skep.runtime import packetinfo
from skep.runtime.env import DatagramSocket, SendReply

# While datagrams keep arriving, the socket is polled at this interval rather than read once per
# datagram, because waking the event loop costs more than the read.
READ_INTERVAL_S = 0.05
# Maximum number of datagrams per read, to avoid blocking the event loop.
READ_BATCH_SIZE = 512
SIZE_LIMIT_BYTES = 2048
# Holds several seconds of heartbeats from 1,000 workers while the process is busy. The kernel
# accounts 768 bytes per datagram, and may grant a smaller buffer.
BUFFER_BYTES = 4 << 20


class UdpSockets:
    """An implementation of `skep.runtime.env.Datagrams` over UDP."""

    def listen(self, address: str, receive: Callable[[bytes, SendReply], None]) -> DatagramSocket:
        return _ListeningSocket(address, receive)

    async def connect(self, address: str, receive: Callable[[bytes], None]) -> DatagramSocket:
        family, resolved = await _resolve(*parse_address(address))
        connected = socket.socket(family, socket.SOCK_DGRAM)
        connected.setblocking(False)
        try:
            connected.connect(resolved)
        except OSError:
            connected.close()
            raise
        return _ConnectedSocket(connected, receive)


class _ListeningSocket:
    def __init__(self, address: str, receive: Callable[[bytes, SendReply], None]) -> None:
        self._receive = receive
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        host, port = parse_address(address)
        self._socket = socket.socket(
            socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM
        )
        try:
            self._socket.setblocking(False)
            self._socket.bind((host, port))
            if host in ("0.0.0.0", "::"):
                packetinfo.enable(self._socket)
        except OSError:
            self._socket.close()
            raise
        _enlarge_receive_buffer(self._socket)
        self._loop.add_reader(self._socket, self._read_first)

    def send(self, data: bytes) -> None:
        raise AssertionError("a listening socket can only send replies")

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(self._socket)
        self._socket.close()

    def _read_first(self) -> None:
        self._loop.remove_reader(self._socket)
        self._read()

    def _read(self) -> None:
        """Drain the socket and schedule the next poll, or wait for readability if it was empty."""
        for count in range(READ_BATCH_SIZE):
            try:
                data, source, sender = packetinfo.receive(self._socket, SIZE_LIMIT_BYTES)
            except BlockingIOError:
                if count == 0:
                    self._timer = None
                    self._loop.add_reader(self._socket, self._read_first)
                    return
                break
            except OSError:
                continue  # An earlier reply was refused.
            self._receive(data, partial(self._reply, source, sender))
        self._timer = self._loop.call_later(READ_INTERVAL_S, self._read)

    def _reply(self, source: packetinfo.Source, address: tuple[str, int], data: bytes) -> None:
        with contextlib.suppress(OSError):
            self._socket.sendmsg((data,), source, 0, address)


class _ConnectedSocket:
    def __init__(self, connected: socket.socket, receive: Callable[[bytes], None]) -> None:
        self._socket = connected
        self._receive = receive
        self._loop = asyncio.get_running_loop()
        # Pass the file descriptor. Given a socket object, asyncio spends time formatting it for an
        # error that it then ignores.
        self._loop.add_reader(connected.fileno(), self._read)

    def send(self, data: bytes) -> None:
        # If the peer is unreachable or refuses the datagram, the caller simply gets no reply.
        with contextlib.suppress(OSError):
            self._socket.send(data)

    def close(self) -> None:
        self._loop.remove_reader(self._socket)
        self._socket.close()

    def _read(self) -> None:
        with contextlib.suppress(OSError):
            self._receive(self._socket.recv(SIZE_LIMIT_BYTES))


async def _resolve(host: str, port: int) -> tuple[int, tuple[Any, ...]]:
    """Resolve a host to its address family and socket address. Raise OSError on failure."""
    try:
        addresses = socket.getaddrinfo(host, port, flags=socket.AI_NUMERICHOST)
    except OSError:
        addresses = await asyncio.get_running_loop().getaddrinfo(host, port)
    return addresses[0][0], addresses[0][4]


def _enlarge_receive_buffer(sock: socket.socket) -> None:
    """Enlarge the receive buffer, beyond the system limit if running as root."""
    force = 33  # SO_RCVBUFFORCE, which the socket module does not expose
    try:
        sock.setsockopt(socket.SOL_SOCKET, force, BUFFER_BYTES)
    except OSError:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
