"""The production `Datagrams` of `skep.runtime.env`: UDP sockets."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any

from skep.domain.address import parse_address
from skep.runtime.env import Answer, DatagramSocket

# While datagrams arrive, the socket is read in this interval and not for each one: waking the event
# loop costs more than reading.
READ_INTERVAL_S = 0.05
# The most in one go, so that nothing else waits for long.
READ_AT_ONCE = 512
SIZE_LIMIT_BYTES = 2048
# Some seconds of a thousand workers' heartbeats, for a process that is busy. The kernel counts
# 768 bytes for each, and may allow less.
BUFFER_BYTES = 4 << 20


class UdpSockets:
    """See `skep.runtime.env.Datagrams`."""

    def listen(self, address: str, receive: Callable[[bytes, Answer], None]) -> DatagramSocket:
        return _Listening(address, receive)

    async def connect(self, address: str, receive: Callable[[bytes], None]) -> DatagramSocket:
        family, resolved = await _resolved(*parse_address(address))
        connected = socket.socket(family, socket.SOCK_DGRAM)
        connected.setblocking(False)
        try:
            connected.connect(resolved)
        except OSError:
            connected.close()
            raise
        return _Connected(connected, receive)


class _Listening:
    def __init__(self, address: str, receive: Callable[[bytes, Answer], None]) -> None:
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
        except OSError:
            self._socket.close()
            raise
        _enlarge(self._socket)
        self._loop.add_reader(self._socket, self._read_first)

    def send(self, data: bytes) -> None:
        raise AssertionError("there are only answers")

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(self._socket)
        self._socket.close()

    def _read_first(self) -> None:
        self._loop.remove_reader(self._socket)
        self._read()

    def _read(self) -> None:
        """Read all that has arrived, and again soon; or wait if there was nothing."""
        for count in range(READ_AT_ONCE):
            try:
                data, sender = self._socket.recvfrom(SIZE_LIMIT_BYTES)
            except BlockingIOError:
                if count == 0:
                    self._timer = None
                    self._loop.add_reader(self._socket, self._read_first)
                    return
                break
            except OSError:
                continue  # An earlier answer was refused.
            self._receive(data, lambda answer, to=sender: self._answer(answer, to))  # type: ignore[misc]
        self._timer = self._loop.call_later(READ_INTERVAL_S, self._read)

    def _answer(self, data: bytes, to: tuple[str, int]) -> None:
        with contextlib.suppress(OSError):
            self._socket.sendto(data, to)


class _Connected:
    def __init__(self, connected: socket.socket, receive: Callable[[bytes], None]) -> None:
        self._socket = connected
        self._receive = receive
        self._loop = asyncio.get_running_loop()
        # By its number: asyncio would describe a socket, in an error that it then ignores.
        self._loop.add_reader(connected.fileno(), self._read)

    def send(self, data: bytes) -> None:
        # Refused, or unreachable: then there is no answer.
        with contextlib.suppress(OSError):
            self._socket.send(data)

    def close(self) -> None:
        self._loop.remove_reader(self._socket)
        self._socket.close()

    def _read(self) -> None:
        with contextlib.suppress(OSError):
            self._receive(self._socket.recv(SIZE_LIMIT_BYTES))


async def _resolved(host: str, port: int) -> tuple[int, tuple[Any, ...]]:
    """The family and address of a host. Raises OSError."""
    try:
        found = socket.getaddrinfo(host, port, flags=socket.AI_NUMERICHOST)
    except OSError:
        found = await asyncio.get_running_loop().getaddrinfo(host, port)
    return found[0][0], found[0][4]


def _enlarge(bound: socket.socket) -> None:
    """Have the kernel keep more datagrams: as root beyond its limit for others."""
    force = 33  # SO_RCVBUFFORCE, which the module doesn't have
    try:
        bound.setsockopt(socket.SOL_SOCKET, force, BUFFER_BYTES)
    except OSError:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
