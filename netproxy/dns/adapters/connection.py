"""A control connection from the netproxy to the DNS process."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import struct
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TypeVar

from skep.errors import Retryable
from skep.netproxy.dns.core import protocol
from skep.netproxy.dns.core.protocol import (
    Applied,
    End,
    Hello,
    Request,
    Response,
    Status,
    Welcome,
)
from skep.netproxy.ipc.adapters.client import ControlClient
from skep.runtime import syscalls
from skep.runtime.env import Env
from skep.runtime.pidfd import open_process

# Requests are executed immediately.
REQUEST_DEADLINE_S = 10.0

log = logging.getLogger(__name__)

PROC = Path("/proc")
R = TypeVar("R", Welcome, Applied, Status)
_CREDENTIALS = struct.Struct("3i")


class Unresponsive(Retryable):
    """The DNS process is running but does not respond."""


class DnsConnection:
    """A control connection to the DNS process. It cannot be reused after a failure."""

    def __init__(self, env: Env, connected: socket.socket) -> None:
        self._env = env
        raw = connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        self.pid: int = _CREDENTIALS.unpack(raw)[0]  # PID of the listening process
        self._control: ControlClient[Response] = ControlClient(connected, protocol.RESPONSES)
        self.lost = self._control.lost
        self.close = self._control.close

    @staticmethod
    async def open(env: Env, path: Path) -> DnsConnection:
        """Connect to the control socket.

        Raises:
            OSError: No process is listening at `path`.
        """
        connecting = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            await asyncio.get_running_loop().sock_connect(connecting, str(path))
        except BaseException:
            connecting.close()
            raise
        return DnsConnection(env, connecting)

    async def call(
        self, request: Request, kind: type[R], sockets: Sequence[socket.socket] = ()
    ) -> R:
        """Send a request, with duplicates of `sockets`, and return the response.

        Raises:
            Retryable: The process timed out, closed the connection, or sent a response that is not
                of type `kind`. It reads tasks' queries, so it must not be able to crash netproxy.
        """
        try:
            waiting = self._control.call(request, sockets)
            response = await self._env.clock.within(REQUEST_DEADLINE_S, waiting)
        except TimeoutError:
            self.close()
            raise Unresponsive(
                f"the DNS process did not respond within {REQUEST_DEADLINE_S:g} s"
            ) from None
        if response is None:
            raise Retryable("lost connection to the DNS process")
        if isinstance(response, kind):
            return response
        self.close()
        raise Retryable(f"unexpected response to {type(request).__name__}: {response!r:.300}")

    async def hello(self) -> Welcome:
        """Perform the handshake, and return the process's protocol version and PID."""
        return await self.call(Hello(protocol.FORMAT), Welcome)

    async def stop_process(self, deadline_s: float) -> None:
        """Tell the process to exit, and wait until it has closed all its sockets.

        Raises:
            Retryable: The process did not exit within `deadline_s`.
        """
        self._control.send(End())
        try:
            await self._env.clock.within(deadline_s, self.lost.wait())
        except TimeoutError:
            raise Retryable("timed out waiting for the DNS process to exit") from None
        finally:
            self.close()

    def kill_process(self) -> None:
        """Kill an unresponsive process.

        The connection is still open, so the PID cannot have been reused.
        """
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)


def kill_unreachable(module: str, path: Path) -> None:
    """Kill a DNS process that is unreachable because its control socket was deleted.

    Such a process still holds the state directory lock, which prevents a new one from starting.
    """
    args = {module.encode(), os.fsencode(path)}
    for name in filter(str.isdecimal, os.listdir(PROC)):
        if not _has_args(name, args) or (fd := open_process(int(name))) is None:
            continue
        try:
            # Check again, because the PID may have been reused.
            if _has_args(name, args):
                log.warning("dns=%s pid=%s state=killed why=control socket was deleted", path, name)
                with contextlib.suppress(ProcessLookupError):
                    syscalls.pidfd_send_signal(fd, signal.SIGKILL)
        finally:
            os.close(fd)


def _has_args(pid: str, args: Collection[bytes]) -> bool:
    try:
        return set(args) <= set((PROC / pid / "cmdline").read_bytes().split(b"\0"))
    except OSError:
        return False
