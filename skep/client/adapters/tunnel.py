"""Channels to managers with an ssh:// address.

ssh forwards a local endpoint to the manager's control port, and the usual mutual TLS runs on top.
Where connections are shared, the endpoint is a Unix socket of the background connection, which
later commands reuse. Otherwise, it is a loopback port of an ssh that exits with this process.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Protocol, TypeVar

from skep import portability, ssh
from skep.errors import FAILED_ADDRESS, LOGIN_FAILED, CallError, Code, connection_error
from skep.patterns import Pattern
from skep.runtime.env import Channel, Clock, Spawn, Stream

POLL_INTERVAL_S = 0.01
# These apply unless the user has configured ConnectTimeout. With a proxy, the timeout includes the
# login to the jump host, which may prompt.
CONNECT_TIMEOUT_S = 5
PROXY_CONNECT_TIMEOUT_S = 30
# A connection attempt that takes this long to fail was not refused, but lost.
SILENCE_S = 1.5
# The delay after an attempt that reached no server, and so cannot have prompted.
RECONNECT_DELAY_S = 3.0
# The delay after any other login that did not lead to a response. It doubles each time.
LOGIN_DELAY_S = 30.0

_UNREACHABLE = Pattern(r"ssh: (connect to host|Could not resolve)|timed out during banner exchange")
_DENIED = Pattern(r"Permission denied|Host key verification failed|Too many authentication")
_OPEN_FAILED = Pattern(r"open failed: (.+)")

# Runs a command until stdin closes, which also happens if the parent is killed. It ignores Ctrl-C,
# because the parent may still need the tunnel to clean up.
_SUPERVISOR = """
import os, signal, subprocess, sys, threading
signal.signal(signal.SIGINT, signal.SIG_IGN)
child = subprocess.Popen(sys.argv[1:], stdin=subprocess.DEVNULL)
threading.Thread(target=lambda: (os.read(0, 1), child.terminate()), daemon=True).start()
os._exit(child.wait() and 1)
"""

T = TypeVar("T")


class _LoginFailed(Exception):
    """ssh could not set up the forwarding. The message is ssh's."""


class _Forwarding(Protocol):
    """A local endpoint that ssh forwards to a control port."""

    target: str
    """The endpoint, as a gRPC target."""

    def is_open(self) -> bool:
        """Return whether the endpoint accepts connections."""

    async def open(self) -> None:
        """Log in if necessary, and start forwarding. Raise _LoginFailed or OSError on failure."""

    async def discard(self) -> None:
        """Stop using a connection that no longer responds."""

    def read_log(self) -> str:
        """Return ssh's messages since the previous call."""

    def close(self) -> None:
        """Stop whatever must not outlive this process."""


class TunnelChannel:
    """A `skep.client.calls.LoginChannel` over SSH.

    `open_channel` returns a channel to a local target. Without `log_in`, only a tunnel that is
    already open is used.
    """

    def __init__(
        self,
        address: str,
        open_channel: Callable[[str], Channel],
        clock: Clock,
        tasks: Spawn,
        *,
        log_in: bool = True,
    ) -> None:
        self._address = address
        self._open_channel = open_channel
        self._clock = clock
        self._tasks = tasks
        tunnel = ssh.parse_address(address)
        path = ssh.find_forwarded_socket(tunnel)
        self._forwarding: _Forwarding = (
            _SharedForwarding(tunnel, path, clock) if path else _PrivateForwarding(tunnel, clock)
        )
        self._channel: Channel | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._is_working = False
        self._is_silent = False
        self._refusal = ""
        # The number of logins since the manager last responded.
        self._logins = 0
        self._next_login_at = -math.inf if log_in else math.inf
        self._failure = "not logged in"

    async def log_in(self) -> None:
        """Open the tunnel unless it is open. Raise CallError on failure."""
        if self._is_working:
            return
        if self._connecting is None or self._connecting.done():
            self._connecting = self._tasks.spawn("ssh/login", self._connect())
        # Concurrent calls share one login, and a canceled call does not interrupt its prompt.
        await asyncio.shield(self._connecting)
        self._get_channel()

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        """Send a request and return the response. Raise CallError on failure."""
        return await self._observe(self._get_channel().call(method, request, deadline_s=deadline_s))

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        """Open a stream. Raise CallError on failure."""
        return await self._observe(self._get_channel().open(method, deadline_s=deadline_s))

    async def close(self) -> None:
        """Close the channel. A shared SSH connection stays open."""
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait([self._connecting])
        await self._close_channel()
        self._forwarding.close()

    def _get_channel(self) -> Channel:
        if self._channel is None:
            raise self._create_error()
        return self._channel

    def _create_error(self) -> CallError:
        is_final = self._next_login_at - self._clock.now() > RECONNECT_DELAY_S
        details = {LOGIN_FAILED: "true"} if is_final else {}
        return connection_error(Code.UNAVAILABLE, self._address, self._failure, details)

    async def _close_channel(self) -> None:
        channel, self._channel, self._is_working = self._channel, None, False
        if channel is not None:
            await channel.close()

    async def _connect(self) -> None:
        may_log_in = self._clock.now() >= self._next_login_at
        try:
            # If a new connection is silent too, the cause is the manager.
            if self._is_silent and may_log_in and not self._logins:
                await self._forwarding.discard()
            self._is_silent = False
            if not self._forwarding.is_open():
                await self._close_channel()
                if not may_log_in:
                    return
                if shutil.which("ssh") is None:
                    raise _LoginFailed("ssh not found; install the OpenSSH client")
                await self._forwarding.open()
                self._postpone_login("the SSH connection was closed")
        except (_LoginFailed, OSError) as error:
            await self._close_channel()
            self._postpone_login(str(error))
            return
        if self._channel is None:
            self._forwarding.read_log()
            self._channel = self._open_channel(self._forwarding.target)

    def _postpone_login(self, failure: str) -> None:
        """Limit logins, because each one may prompt, and servers ban clients that keep failing."""
        if _DENIED.search(failure):
            delay_s = math.inf
        elif _UNREACHABLE.search(failure):
            delay_s = RECONNECT_DELAY_S
        else:
            delay_s = LOGIN_DELAY_S * 2**self._logins
            self._logins += 1
        self._failure, self._next_login_at = failure, self._clock.now() + delay_s

    async def _observe(self, attempt: Awaitable[T]) -> T:
        started_at = self._clock.now()
        try:
            result = await attempt
        except CallError as error:
            if error.details.get(FAILED_ADDRESS) != self._address:
                self._record_response()
                raise
            self._is_working = False
            if error.code is Code.UNAVAILABLE:
                self._is_silent |= self._clock.now() - started_at > SILENCE_S
                await self._raise_if_not_forwarded()
            raise
        self._record_response()
        return result

    def _record_response(self) -> None:
        self._is_working, self._is_silent, self._refusal = True, False, ""
        if self._logins:
            self._logins, self._next_login_at = 0, -math.inf

    async def _raise_if_not_forwarded(self) -> None:
        """Raise the reason why the server does not forward connections, if ssh has logged one."""
        # gRPC fails some calls without connecting again, so the reason must be remembered.
        if match := _OPEN_FAILED.search(self._forwarding.read_log()):
            self._refusal = match[1].strip()
        control = ssh.parse_address(self._address).control_address
        if "prohibited" in self._refusal:
            self._next_login_at = math.inf
            self._failure = (
                f"the SSH server prohibits forwarding to {control}; check AllowTcpForwarding and "
                "PermitOpen in its sshd_config, and the key's options in authorized_keys"
            )
            # Corrected permissions apply only to a new connection.
            await self._forwarding.discard()
            raise self._create_error() from None
        if self._refusal:
            reason = f"the server finds no manager at {control} ({self._refusal})"
            if control == ssh.DEFAULT_CONTROL_ADDRESS:
                reason += "; if it listens elsewhere, append ?control=HOST:PORT to the address"
            raise connection_error(Code.UNAVAILABLE, self._address, reason) from None


class _SharedForwarding:
    """A Unix socket of the destination's background connection."""

    def __init__(self, tunnel: ssh.Tunnel, path: str, clock: Clock) -> None:
        self.target = f"unix:{path}"
        self._destination = tunnel.destination
        self._specification = f"{path}:{tunnel.control_address}"
        self._path = Path(path)
        self._created_at_ns = 0
        self._clock = clock
        self._control_socket = ssh.find_control_socket(tunnel.destination)
        self._lock_path = Path(f"{self._control_socket}.lock")
        self._log = _Log(Path(f"{self._control_socket}.log"))

    def is_open(self) -> bool:
        self._created_at_ns = self._read_creation_time()
        return _accepts_connections(str(self._path))

    async def open(self) -> None:
        async with self._lock():
            if self.is_open():
                return
            if _accepts_connections(self._control_socket):
                # ssh ignores a request for a forwarding that it has, even if the socket is gone.
                await self._control("cancel", "-L", self._specification)
            else:
                await self._log_in()
            self._path.unlink(missing_ok=True)
            status, output = await self._control("forward", "-L", self._specification)
            if status != 0:
                raise _LoginFailed(_format_output(output))
            self._created_at_ns = self._read_creation_time()

    async def discard(self) -> None:
        async with self._lock():
            # Another command may have replaced the connection already.
            if self._created_at_ns == self._read_creation_time():
                # Unlike "exit", this does not interrupt other commands that use the connection.
                await self._control("stop")
                self._path.unlink(missing_ok=True)

    def read_log(self) -> str:
        return self._log.read()

    def close(self) -> None:
        pass

    @contextlib.asynccontextmanager
    async def _lock(self) -> AsyncIterator[None]:
        with self._lock_path.open("ab") as file:
            while not portability.try_lock(file.fileno()):
                await self._clock.sleep(POLL_INTERVAL_S)
            yield

    def _read_creation_time(self) -> int:
        try:
            return self._path.stat().st_mtime_ns
        except FileNotFoundError:
            return 0

    async def _log_in(self) -> None:
        options = await _list_login_options(self._destination, self._clock)
        options += ("-f", "-o", "ClearAllForwardings=yes", "-E", str(self._log.path))
        self._log.clear()
        process = _start_login(ssh.build_command(self._destination, *options), self._log)
        if await _wait(process, self._clock) != 0:
            raise _LoginFailed(_format_output(self._log.read()))

    async def _control(self, request: str, *options: str) -> tuple[int, str]:
        # The user's configuration would add its own forwardings to the request.
        command = ("ssh", "-F", os.devnull, "-S", self._control_socket, "-O", request, *options)
        return await _run((*command, "--", str(self._destination)), self._clock)


class _PrivateForwarding:
    """A loopback port of an ssh process that belongs to this process."""

    def __init__(self, tunnel: ssh.Tunnel, clock: Clock) -> None:
        self.target = ""
        self._tunnel = tunnel
        self._clock = clock
        self._process: subprocess.Popen[bytes] | None = None
        self._log: _Log | None = None

    def is_open(self) -> bool:
        return self._process is not None and self._process.poll() is None

    async def open(self) -> None:
        self.close()
        options = await _list_login_options(self._tunnel.destination, self._clock)
        with socket.create_server(("127.0.0.1", 0)) as reservation:
            port = reservation.getsockname()[1]
        self.target = f"127.0.0.1:{port}"
        options += ("-L", f"{self.target}:{self._tunnel.control_address}")
        options += ("-o", "ClearAllForwardings=no", "-o", "ControlPath=none")
        # Another session may hold the ports that the user's configuration forwards.
        options += ("-o", "ExitOnForwardFailure=no")
        descriptor, path = tempfile.mkstemp(prefix="skep-ssh-")
        os.close(descriptor)
        self._log = _Log(Path(path))
        options += ("-E", path) if os.isatty(2) else ()
        command = ssh.build_command(self._tunnel.destination, *options)
        supervisor = (sys.executable, "-I", "-S", "-c", _SUPERVISOR)
        self._process = _start_login((*supervisor, *command), self._log, stdin=subprocess.PIPE)
        output = ""
        while not _accepts_connections(("127.0.0.1", port)):
            has_exited = not self.is_open()
            output += self._log.read()
            if has_exited or f"cannot listen to port: {port}" in output:
                self.close()
                raise _LoginFailed(_format_output(output))
            await self._clock.sleep(POLL_INTERVAL_S)

    async def discard(self) -> None:
        self.close()

    def read_log(self) -> str:
        return "" if self._log is None else self._log.read()

    def close(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            # This closes the supervisor's stdin.
            process.communicate()
        if self._log is not None:
            self._log.clear()


class _Log:
    """The file to which ssh appends its messages."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._offset = 0

    def read(self) -> str:
        """Return the text that was added since the previous call."""
        try:
            with self.path.open("rb") as file:
                file.seek(self._offset)
                data = file.read()
        except OSError:
            return ""
        self._offset += len(data)
        return data.decode(errors="replace")

    def clear(self) -> None:
        """Delete the file."""
        self._offset = 0
        with contextlib.suppress(OSError):
            self.path.unlink()


async def _list_login_options(destination: ssh.Destination, clock: Clock) -> tuple[str, ...]:
    """Return the options of a login that runs no command, and so needs no shell."""
    _, output = await _run(ssh.build_command(destination, "-G"), clock)
    settings = dict(line.partition(" ")[::2] for line in output.splitlines())
    # ssh logs a connection that the server does not forward at this level.
    options: tuple[str, ...] = ("-N", "-o", "LogLevel=INFO")
    if settings.get("stricthostkeychecking") == "false":
        # If the key has changed, ssh would stay connected, but ignore -L.
        options += ("-o", "StrictHostKeyChecking=accept-new")
    if settings.get("connecttimeout", "none") != "none":
        return options
    has_proxy = "proxyjump" in settings or "proxycommand" in settings
    timeout_s = PROXY_CONNECT_TIMEOUT_S if has_proxy else CONNECT_TIMEOUT_S
    return (*options, "-o", f"ConnectTimeout={timeout_s}")


def _start_login(
    command: Sequence[str], log: _Log, stdin: int = subprocess.DEVNULL
) -> subprocess.Popen[bytes]:
    """Start a process that inherits none of this command's pipes. ssh prompts on /dev/tty."""
    with log.path.open("ab") as file:
        # ssh asks the user to touch a hardware key only if stderr is a terminal.
        stderr = None if os.isatty(2) else file
        return subprocess.Popen(command, stdin=stdin, stdout=subprocess.DEVNULL, stderr=stderr)


async def _run(command: Sequence[str], clock: Clock) -> tuple[int, str]:
    """Run a command, and return its exit status and output."""
    with tempfile.TemporaryFile() as output:
        # asyncio's subprocesses are not available on every event loop on Windows.
        process = subprocess.Popen(  # noqa: ASYNC220
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
        status = await _wait(process, clock)
        output.seek(0)
        return status, output.read().decode(errors="replace")


async def _wait(process: subprocess.Popen[bytes], clock: Clock) -> int:
    """Return a process's exit status. The process is terminated if the wait is canceled."""
    try:
        while (status := process.poll()) is None:
            await clock.sleep(POLL_INTERVAL_S)
        return status
    finally:
        process.terminate()
        process.wait()


def _accepts_connections(address: str | tuple[str, int]) -> bool:
    with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET) as probe:
        # Windows takes two seconds to report a refused connection.
        probe.settimeout(0.1)
        return probe.connect_ex(address) == 0


def _format_output(output: str) -> str:
    """Return ssh's messages on one line, without repetitions and decoration."""
    lines = (line.strip("@ \t") for line in output.splitlines())
    text = " ".join(dict.fromkeys(filter(None, lines)))
    if "UNKNOWN port 65535" in text:
        # ssh discards the proxy's messages if the connection is shared.
        text += "; the jump host or proxy command failed: run ssh with this host to see why"
    return "".join(filter(str.isprintable, text)) or "ssh failed without a message"
