"""Passes connections to the probe process, so that the agent never parses a task's response.

The process starts with the first HTTP probe, and exits when probes stop. If it fails, its probes
have no result, which does not count against a task. Its results are untrusted.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import socket
import subprocess
import sys

from skep.domain.spec.probes import ProbeTarget
from skep.errors import Retryable
from skep.runtime.env import Clock
from skep.worker.engine.core.probe_results import (
    FAILED,
    MESSAGE_LIMIT_BYTES,
    PASSED,
    TIMED_OUT,
    to_printable,
)

log = logging.getLogger(__name__)

MODULE = "skep.worker.engine.adapters.http_probe"
# The process enforces a probe's timeout. It is replaced if a result is this much later, which also
# allows for its startup on a busy node.
GRACE_S = 10.0
# Longer than common health check intervals.
IDLE_S = 90.0


class HttpProber:
    """The node's probe process, which all engines share. Use it from a single event loop."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._process: subprocess.Popen[bytes] | None = None
        self._requests: socket.socket | None = None
        self._pending = 0
        self._idle: asyncio.TimerHandle | None = None

    @property
    def pid(self) -> int | None:
        """The ID of the process, or None if it has not been started."""
        return None if self._process is None else self._process.pid

    async def get(self, client: socket.socket, target: ProbeTarget, timeout_s: float) -> str | None:
        """Send a GET request on a connection. Return None on success, and the reason otherwise.

        Raises:
            TimeoutError: The task did not respond within `timeout_s`.
            Retryable: The process failed. This does not mean that the task is unhealthy.
        """
        if self._idle is not None:
            self._idle.cancel()
        self._pending += 1
        try:
            request = json.dumps((target.scheme, target.port, target.path, timeout_s)).encode()
            result = await self._call(request, client, timeout_s + GRACE_S)
        except OSError as error:
            raise Retryable(f"the probe process is unavailable: {error}") from None
        finally:
            # After a cancellation, this ends the request, whose thread holds a duplicate.
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)
            self._pending -= 1
            if not self._pending:
                self._idle = asyncio.get_running_loop().call_later(IDLE_S, self.close)
        if result == TIMED_OUT:
            raise TimeoutError
        if result.startswith(FAILED):
            return to_printable(result.removeprefix(FAILED).decode(errors="replace")) or "failed"
        if result != PASSED:
            raise Retryable("the probe process exited without a result")
        return None

    async def _call(self, request: bytes, client: socket.socket, limit_s: float) -> bytes:
        results, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with results:
            with theirs:
                socket.send_fds(self._connect(), [request], [client.fileno(), theirs.fileno()])
            process = self._process
            results.setblocking(False)
            receiving = asyncio.get_running_loop().sock_recv(results, MESSAGE_LIMIT_BYTES)
            try:
                return await self._clock.within(limit_s, receiving)
            except TimeoutError:
                if self._process is process:
                    log.warning("probe process killed pid=%s why=unresponsive", self.pid)
                    self.close()
                raise Retryable("the probe process did not respond") from None

    def _connect(self) -> socket.socket:
        if self._process is not None and (code := self._process.poll()) is not None:
            log.warning("probe process exited pid=%d code=%d", self._process.pid, code)
            self.close()
        if self._requests is None:
            ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with theirs, contextlib.ExitStack() as on_failure:
                on_failure.enter_context(ours)
                command = (sys.executable, "-P", "-m", MODULE)
                self._process = subprocess.Popen(
                    command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL
                )
                on_failure.pop_all()
            ours.setblocking(False)
            self._requests = ours
        return self._requests

    def close(self) -> None:
        """Stop the process. The next probe starts a new one."""
        if self._idle is not None:
            self._idle.cancel()
        if self._process is not None and self._requests is not None:
            self._requests.close()
            self._process.kill()
            # A process that is stuck in the kernel is reaped when the next one is started.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(1.0)
        self._process = self._requests = None
