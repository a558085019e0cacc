"""The driver for wireguard-go, used on kernels without WireGuard support.

Each process serves one device. The process exits when its device is deleted, and vice versa. After
a restart, netproxy finds the process by the device name. A hung process is killed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.sandbox import Sandbox
from skep.netproxy.kernel.wireguard.core import Change, Device, parse_device, request_of
from skep.netproxy.linux import netns
from skep.runtime import syscalls
from skep.runtime.pidfd import open_process
from skep.runtime.privileges import limit_capabilities

PROGRAM = "wireguard-go"
# For its device, and for a port below 1024. It opens a new UDP socket when the port changes.
CAPABILITIES = ("net_admin", "net_bind_service")
# The directory of wireguard-go's control sockets.
SOCKETS = Path("/var/run/wireguard")
PROC = Path("/proc")
# The process normally starts in 20 ms and responds in 1 ms. All other work is blocked while waiting
# for it.
START_TIMEOUT_S, RESPONSE_TIMEOUT_S = 10.0, 1.0
# The process normally exits a few milliseconds after its device is deleted. Otherwise it is killed.
EXIT_TIMEOUT_S, KILL_TIMEOUT_S, POLL_PERIOD_S = 0.5, 5.0, 0.01
RESPONSE_BYTES = 1 << 16
GET = "get=1\n\n"


class Unresponsive(OSError):
    """The wireguard-go process is hung, exiting or not running, and must be replaced."""


class UserspaceDriver:
    """The `device.Driver` for wireguard-go. It starts one process per device."""

    description, kind = PROGRAM, "tun"

    def create(self, sandbox: Sandbox, name: str) -> None:
        """Create the device by starting wireguard-go.

        The process daemonizes in the caller's namespace.
        """
        try:
            process = subprocess.run(
                ("setpriv", *limit_capabilities(CAPABILITIES), "--", PROGRAM, name),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                cwd="/",
                # If LOG_LEVEL were set, the daemon would keep the pipe open and `run` would wait
                # for it to exit.
                env={"PATH": os.environ.get("PATH", os.defpath)},
                start_new_session=True,
                text=True,
                timeout=START_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise OSError(
                errno.ETIMEDOUT, f"{PROGRAM} did not start within {START_TIMEOUT_S:g} s"
            ) from None
        if process.returncode != 0:
            output = process.stdout.strip().splitlines()
            raise OSError(errno.EIO, f"{PROGRAM}: {output[-1] if output else process.returncode}")
        # The process looks up its device in its own namespace, so move the device only after the
        # process has responded.
        _call(name, GET)
        with netns.open_namespace(sandbox.config.tunnel) as fd:
            index = messages.index_named(sandbox.host, name)
            sandbox.host.execute([messages.move_link(index, fd)])

    def configure(self, sandbox: Sandbox, name: str, step: Change) -> None:
        _call(name, request_of(step, sandbox.config.wireguard_port))

    def read(self, sandbox: Sandbox, name: str) -> Device:
        try:
            return parse_device(_call(name, GET))
        except Unresponsive:
            raise
        except (OSError, ValueError) as error:
            raise Unresponsive(errno.EPROTO, f"{PROGRAM}: {error}") from error

    def clean_up(self, name: str) -> None:
        stop_process(name)


def stop_process(name: str) -> None:
    """Wait for a deleted device's process to exit, killing it if needed, and remove its socket.

    The calling thread must be in the node's namespace, like the process. Raises OSError.
    """
    started_at = time.monotonic()
    while pids := list(_processes(name)):
        elapsed_s = time.monotonic() - started_at
        if elapsed_s > EXIT_TIMEOUT_S + KILL_TIMEOUT_S:
            raise OSError(errno.ETIMEDOUT, f"failed to kill {PROGRAM} (PID {pids[0]})")
        if elapsed_s > EXIT_TIMEOUT_S:
            for pid in pids:
                _kill(pid, name)
        time.sleep(POLL_PERIOD_S)
    (SOCKETS / f"{name}.sock").unlink(missing_ok=True)


def _processes(name: str) -> Iterator[int]:
    for pid in os.listdir(PROC):
        if pid.isdigit() and _serves_device(int(pid), name):
            yield int(pid)


def _serves_device(pid: int, name: str) -> bool:
    with contextlib.suppress(OSError):  # the process has exited
        command = (PROC / str(pid) / "cmdline").read_bytes().split(b"\0")
        if os.path.basename(command[0]) == PROGRAM.encode() and command[1:] == [name.encode(), b""]:
            return os.path.samefile(PROC / str(pid) / "ns/net", netns.OWN)
    return False


def _kill(pid: int, name: str) -> None:
    fd = open_process(pid)
    if fd is None:
        return
    try:
        # The PID may have been reused by another process.
        if _serves_device(pid, name):
            with contextlib.suppress(ProcessLookupError):
                syscalls.pidfd_send_signal(fd, signal.SIGKILL)
    finally:
        os.close(fd)


def _call(name: str, request: str) -> str:
    """Send a request to wireguard-go and return the response.

    Raises:
        Unresponsive: The process did not send a valid response.
        OSError: The process rejected the request.
    """
    try:
        response, _, code = _exchange(name, request).strip().rpartition("errno=")
        number = abs(int(code))
    except (OSError, ValueError) as error:
        raise Unresponsive(errno.ETIMEDOUT, f"{PROGRAM}: {error}") from error
    if number:
        raise OSError(number, f"{PROGRAM}: {os.strerror(number)}")
    return response


def _exchange(name: str, request: str) -> str:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(RESPONSE_TIMEOUT_S)
        connection.connect(str(SOCKETS / f"{name}.sock"))
        connection.sendall(request.encode())
        response = ""
        while not response.endswith("\n\n"):
            data = connection.recv(RESPONSE_BYTES)
            if not data:
                raise OSError(errno.EPIPE, "connection closed unexpectedly")
            response += data.decode()
    return response
