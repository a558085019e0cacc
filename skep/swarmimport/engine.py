"""A blocking wrapper around aiodocker, for any address that `docker --host` accepts.

Like the Docker CLI, the tunnel runs `docker system dial-stdio` on the remote host. Unlike
aiodocker's built-in SSH support, ssh(1) honors the user's entire SSH configuration and can prompt
for input.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import subprocess
import tempfile
import urllib.parse
from collections.abc import AsyncIterator, Coroutine
from pathlib import Path
from typing import Any, TypeVar

import aiodocker
import aiohttp

from skep.errors import ErrorKind, OperationError

T = TypeVar("T")

DEFAULT_HOST = "unix:///var/run/docker.sock"
# A busy manager of a large Swarm needs a few seconds to list its tasks.
CALL_DEADLINE_S = 60.0
_TLS_PORT, _PORT = 2376, 2375
_STDOUT = 1
# The status that aiodocker reports for connection errors.
_CONNECTION_FAILED = 900

# ssh exits once its connection is closed, unless the remote host is unresponsive.
EXIT_TIMEOUT_S = 5.0


class EngineError(Exception):
    """The engine responded with an error."""


class Engine:
    """A client for one Docker engine.

    Methods raise OperationError if the engine is unreachable, and EngineError if it responds with
    an error.
    """

    def __init__(self, host: str | None) -> None:
        """Use the engine at `host`, which defaults to $DOCKER_HOST and then to the local socket."""
        self.host = host or os.environ.get("DOCKER_HOST") or DEFAULT_HOST
        if not _is_address(self.host):
            raise OperationError(
                f"invalid --host {self.host}: must be unix:///SOCKET, tcp://HOST:PORT or "
                "ssh://USER@HOST",
                ErrorKind.INVALID,
            )
        self._tunnel: SshTunnel | None = None
        self._resources = contextlib.AsyncExitStack()
        self._runner = asyncio.Runner()
        try:
            self._docker = self._runner.run(self._open())
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close all connections."""
        with self._runner:
            self._runner.run(self._resources.aclose())

    def version(self) -> Any:
        """Return the engine's version information."""
        return self._call(self._docker.version())

    def info(self) -> Any:
        """Return the engine's system information."""
        return self._call(self._docker.system.info())

    def list(self, kind: str) -> Any:
        """List all "services", "tasks", "nodes", "networks", "configs" or "secrets"."""
        return self._call(getattr(self._docker, kind).list())

    def network(self, network_id: str) -> Any:
        """Inspect a network."""
        return self._call(self._call(self._docker.networks.get(network_id)).show())

    def run(self, container: str, *command: str) -> bytes:
        """Run a command as root in a running container, and return its stdout."""
        return self._call(self._exec(container, command))

    async def _exec(self, container: str, command: tuple[str, ...]) -> bytes:
        execution = await self._docker.containers.container(container).exec(command, user="0")
        output = bytearray()
        async with execution.start() as stream:
            while (message := await stream.read_out()) is not None:
                if message.stream == _STDOUT:
                    output += message.data
        if (await execution.inspect())["ExitCode"]:
            raise EngineError(f"'{command[0]}' failed in container {container[:12]}")
        return bytes(output)

    def _call(self, request: Coroutine[Any, Any, T]) -> T:
        reason: BaseException
        try:
            return self._runner.run(asyncio.wait_for(request, CALL_DEADLINE_S))
        except aiodocker.DockerError as error:
            if error.status != _CONNECTION_FAILED:
                raise EngineError(error.message) from None
            reason = error.__context__ or error
        except (OSError, aiohttp.ClientError) as error:
            reason = error
        if self._tunnel is not None and self._tunnel.error is not None:
            reason = self._tunnel.error
        detail = getattr(reason, "strerror", None) or str(reason) or type(reason).__name__
        raise OperationError(
            f"cannot connect to the Docker engine at {self.host} ({detail}); specify a Swarm "
            "manager with --host unix:///SOCKET or --host ssh://USER@HOST",
            ErrorKind.UNREACHABLE,
        )

    async def _open(self) -> aiodocker.Docker:
        address = urllib.parse.urlsplit(self.host)
        url, tls = self.host, None
        if address.scheme == "ssh":
            self._tunnel = SshTunnel(address)
            url = f"unix://{await self._resources.enter_async_context(self._tunnel.listen())}"
        elif address.scheme == "tcp":
            tls = _load_tls_context()
            port = "" if address.port else f":{_TLS_PORT if tls else _PORT}"
            url = f"{'https' if tls else 'http'}://{address.netloc}{port}"
        docker = aiodocker.Docker(url, ssl_context=tls)
        self._resources.push_async_callback(docker.close)
        return docker


def _load_tls_context() -> ssl.SSLContext | None:
    """Configure TLS from Docker's environment variables, with the Docker CLI's defaults."""
    if not os.environ.get("DOCKER_TLS_VERIFY"):
        return None
    directory = Path(os.environ.get("DOCKER_CERT_PATH") or Path.home() / ".docker")
    context = ssl.create_default_context(cafile=directory / "ca.pem")
    # Unlike Docker, Python 3.13 and later reject a CA without the key usage extension.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    return context


def _is_address(text: str) -> bool:
    try:
        url = urllib.parse.urlsplit(text)
        _ = url.port  # raises ValueError if the port is invalid
    except ValueError:
        return False
    return bool(url.path if url.scheme == "unix" else url.hostname) and (
        url.scheme in ("unix", "tcp", "ssh")
    )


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
