"""A handle to a relay worker process and its control connection."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence

from skep.netproxy.ipc.adapters.client import ControlClient
from skep.netproxy.ipc.adapters.stream import SOCKETS_PER_CHUNK
from skep.netproxy.relay.core.protocol import (
    WORKER_MESSAGES,
    Applied,
    Apply,
    Key,
    Opened,
    Report,
    WorkerMessage,
)
from skep.runtime.env import Env

EXIT_POLL_S = 0.005
# A worker exits when its connection closes, but may have tens of thousands of sockets to close.
EXIT_S = 2.0


class WorkerProcess:
    """A running relay worker. The constructor starts it and raises OSError on failure."""

    def __init__(self, env: Env, number: int, on_report: Callable[[Report], None]) -> None:
        self.number = number
        self.has_responded = False
        self._env = env
        self._on_report = on_report
        ours, theirs = socket.socketpair()
        with theirs:
            arguments = ("--control-fd", str(theirs.fileno()), "--name", f"{env.node}.{number}")
            try:
                self._process = subprocess.Popen(
                    (sys.executable, "-m", "skep.netproxy.relay.main", *arguments),
                    pass_fds=(theirs.fileno(),),
                    stdin=subprocess.DEVNULL,
                )
            except BaseException:
                ours.close()
                raise
        self.control: ControlClient[WorkerMessage] = ControlClient(
            ours, WORKER_MESSAGES, self._is_report
        )

    @property
    def pid(self) -> int:
        """The worker's process ID."""
        return self._process.pid

    def send_listeners(self, listeners: Sequence[tuple[Key, socket.socket]]) -> None:
        """Pass listening sockets to the worker."""
        for start in range(0, len(listeners), SOCKETS_PER_CHUNK):
            part = listeners[start : start + SOCKETS_PER_CHUNK]
            opened = Opened(addresses=tuple(address for address, _ in part))
            self.control.send(opened, [listener for _, listener in part])

    async def wait_for_response(
        self, pending: asyncio.Future[WorkerMessage | None], timeout_s: float
    ) -> Applied | None:
        """Wait for the response to an `Apply`, or return None if the process has exited.

        Raises:
            TimeoutError: The worker did not respond within `timeout_s`.
        """
        response = await self._env.clock.within(timeout_s, pending)
        assert response is None or isinstance(response, Applied), response
        return response

    def send_apply(self, change: Apply) -> asyncio.Future[WorkerMessage | None]:
        """Send an `Apply` command, and return a future to pass to `wait_for_response`."""
        return self.control.call(change)

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit status.

        The process is killed if it does not exit soon after its connection closes.
        """
        await self.control.lost.wait()
        until = self._env.now() + EXIT_S
        while (status := self._process.poll()) is None:
            if self._env.now() >= until:
                self._process.kill()
            await self._env.clock.sleep(EXIT_POLL_S)
        return status

    def kill(self) -> None:
        """Kill the process."""
        self._process.kill()

    def _is_report(self, message: WorkerMessage) -> bool:
        self.has_responded = True
        if not isinstance(message, Report):
            return False
        self._on_report(message)
        return True
