"""Forward a Unix socket to a remote Docker engine through ssh(1).

Like the Docker CLI, the tunnel runs `docker system dial-stdio` on the remote host. Unlike
aiodocker's built-in SSH support, ssh(1) honors the user's entire SSH configuration and can prompt
for input.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import tempfile
import urllib.parse
from collections.abc import AsyncIterator

# ssh exits once its connection is closed, unless the remote host is unresponsive.
EXIT_TIMEOUT_S = 5.0


class SshTunnel:
    """Runs one ssh process for each connection to a private Unix socket."""

    def __init__(self, address: urllib.parse.SplitResult) -> None:
        destination = f"{address.username}@" if address.username else ""
        destination += address.hostname or ""
        port = ("-p", str(address.port)) if address.port else ()
        self._command = ("ssh", *port, "--", destination, "docker", "system", "dial-stdio")
        self._processes: list[subprocess.Popen[bytes]] = []
        self.error: OSError | None = None
        """The reason that ssh could not be started, if any."""

    @contextlib.asynccontextmanager
    async def listen(self) -> AsyncIterator[str]:
        """Accept connections until the context exits. Yields the path of the socket."""
        loop = asyncio.get_running_loop()
        with (
            tempfile.TemporaryDirectory(prefix="skep-") as directory,
            socket.socket(socket.AF_UNIX) as listener,
        ):
            path = f"{directory}/docker.sock"
            listener.bind(path)
            listener.listen()
            loop.add_reader(listener, self._accept, listener)
            try:
                yield path
            finally:
                loop.remove_reader(listener)
                await asyncio.to_thread(self._wait_for_processes)

    def _accept(self, listener: socket.socket) -> None:
        connection, _ = listener.accept()
        with connection:
            fd = connection.fileno()
            try:
                self._processes.append(subprocess.Popen(self._command, stdin=fd, stdout=fd))
            except OSError as error:
                self.error = error

    def _wait_for_processes(self) -> None:
        for process in self._processes:
            try:
                process.wait(EXIT_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
