"""Serves `GET /ready` over plain HTTP, to clients that do not authenticate."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Awaitable, Callable
from http import HTTPStatus

from skep.domain.address import READINESS_PATH, Address
from skep.netproxy.readiness.core import Readiness
from skep.rpc.admission import BoundedServer, stream_factory
from skep.runtime.env import Env

log = logging.getLogger(__name__)

REQUEST_LIMIT_BYTES, REQUEST_TIMEOUT_S = 8192, 5.0
# Each check sends a request to the router, so all clients share one result for this long.
CACHE_S = 0.2
LISTEN_RETRY_S = 5.0


class ReadinessServer:
    """Responds with the result of `check`. An empty host in `address` means all addresses.

    Attributes:
        warnings: Why the URL is not served, if the port is unavailable.
    """

    def __init__(
        self, env: Env, address: Address, check: Callable[[], Awaitable[Readiness]]
    ) -> None:
        self.warnings: tuple[str, ...] = ()
        self._env = env
        self._address = address
        self._check = check
        self._checking = asyncio.Lock()
        self._result: Readiness | None = None
        self._expires_at = 0.0

    async def run(self) -> None:
        """Serve until canceled. If the port is unavailable, keep trying to listen."""
        while (sock := self._listen()) is None:
            await self._env.clock.sleep(LISTEN_RETRY_S)
        factory = stream_factory(self._accept, REQUEST_LIMIT_BYTES)
        with contextlib.closing(BoundedServer(sock, factory, timeout_s=REQUEST_TIMEOUT_S)):
            await asyncio.Event().wait()

    def _listen(self) -> socket.socket | None:
        host, port = self._address
        is_dual = not host and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual else socket.AF_INET
        try:
            sock = socket.create_server((host, port), family=family, dualstack_ipv6=is_dual)
        except OSError as error:
            reason = os.strerror(error.errno or 0).lower()
            warning = (
                f"the readiness URL is not served: cannot listen on TCP port {port} ({reason})"
            )
            if not self.warnings:
                log.error("readiness=unserved why=%r", warning)
            self.warnings = (warning,)
            return None
        self.warnings = ()
        return sock

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._env.spawn("readiness/request", self._respond(reader, writer))

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        errors = (asyncio.IncompleteReadError, asyncio.LimitOverrunError, ValueError, OSError)
        with contextlib.closing(writer), contextlib.suppress(*errors):
            method, target, _ = (await reader.readuntil(b"\r\n\r\n")).split(b" ", 2)
            status, text = HTTPStatus.NOT_FOUND, f"not found; use {READINESS_PATH}"
            # The method is ignored, because HAProxy checks with OPTIONS by default.
            if target.partition(b"?")[0] == READINESS_PATH.encode():
                result = await self._get_result()
                is_ready, text = result is Readiness.READY, result.value
                status = HTTPStatus.OK if is_ready else HTTPStatus.SERVICE_UNAVAILABLE
            head = (
                f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: text/plain\r\n"
                f"Content-Length: {len(text) + 1}\r\nCache-Control: no-store\r\n"
                "Connection: close\r\n\r\n"
            )
            if not writer.is_closing():
                writer.write((head if method == b"HEAD" else f"{head}{text}\n").encode())

    async def _get_result(self) -> Readiness:
        async with self._checking:
            if self._result is None or self._env.now() >= self._expires_at:
                previous, self._result = self._result, await self._check()
                self._expires_at = self._env.now() + CACHE_S
                if self._result is not previous:
                    log.info("readiness=%r", self._result.value)
            return self._result
