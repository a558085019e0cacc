"""Starts task processes in isolation from the agent's environment and restrictions.

Tasks do not inherit the agent's environment variables, working directory or keyring. Child
processes do inherit the restrictions that systemd places on the agent, and cannot drop them. When
the agent is restricted, tasks are therefore started by a separate process, `skep.worker.launcher`.
It receives a `Program` and its file descriptors over a socket, responds with the new process, and
later sends the exit code.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import errno
import os
import signal
import socket
import struct
import subprocess
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from skep.api import codec
from skep.domain.base import Struct, encode
from skep.errors import Rejected
from skep.runtime import syscalls

# libc has no wrapper for keyctl. The system call numbers are from the kernel's asm/unistd.h.
_KEYCTL = {"x86_64": 250, "aarch64": 219}.get(os.uname().machine)
_JOIN_SESSION_KEYRING = 1
_CLONE_NEWPID = 0x20000000

# The launcher responds within milliseconds. If it crashes, systemd restarts it within seconds.
_RESPONSE_TIMEOUT_S = 20.0
_FILES = 4
# Larger than the kernel's limit on the size of process arguments.
_REQUEST_LIMIT_BYTES = 8 << 20
_LENGTH, _STARTED, _EXIT = struct.Struct("!I"), struct.Struct("!II"), struct.Struct("!i")

_libc = ctypes.CDLL(None, use_errno=True)


class Program(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to start a process.

    Unknown fields are forbidden. During an upgrade, the launcher must reject options that it does
    not understand, because ignoring them could be unsafe.
    """

    argv: tuple[str, ...]
    umask: int = -1
    """The process's umask, or negative to inherit it."""
    leads_session: bool = True
    """Whether to start a new session."""
    creates_pid_namespace: bool = False
    """Whether to run as the first process of a new PID namespace."""


class RunningProcess(NamedTuple):
    """A started process. Its PID cannot be reused until `reap` is called."""

    pid: int
    pidfd: int
    launcher: socket.socket | None = None

    def reap(self) -> int:
        """Wait for the process to exit. Return its exit code, or the negated signal number."""
        os.close(self.pidfd)
        if self.launcher is None:
            return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        with self.launcher:
            self.launcher.settimeout(None)
            response = self.launcher.recv(_EXIT.size)
        # There is no response if the launcher's helper process was killed.
        return _EXIT.unpack(response)[0] if response else -signal.SIGKILL

    def reap_later(self, loop: asyncio.AbstractEventLoop) -> None:
        """Reap the process from the event loop when it exits."""

        def reap() -> None:
            loop.remove_reader(self.pidfd)
            self.reap()

        loop.add_reader(self.pidfd, reap)

    def release(self) -> None:
        """Close the handles without waiting for the process to exit."""
        os.close(self.pidfd)
        if self.launcher is not None:
            self.launcher.close()


def start(launcher: str, program: Program, files: Sequence[int]) -> RunningProcess:
    """Start a process. This call blocks, and raises OSError on failure.

    Args:
        launcher: Socket of the launcher, or "" to start the process directly.
        program: The command and its options.
        files: Descriptors for stdin, stdout, stderr and, optionally, a PID namespace to join.
    """
    if not launcher:
        pid = spawn(program, files)
        return RunningProcess(pid, syscalls.pidfd_open(pid))
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(_RESPONSE_TIMEOUT_S)
        connection.connect(launcher)
        message = encode(program)
        socket.send_fds(connection, [_LENGTH.pack(len(message))], files)
        connection.sendall(message)
        flags = socket.MSG_CMSG_CLOEXEC
        response, pidfds, _, _ = socket.recv_fds(connection, _STARTED.size, 1, flags)
        error_number, pid = _STARTED.unpack(response)
    except (OSError, struct.error) as error:
        connection.close()
        raise OSError(errno.EIO, f"no response from skep-launcher at {launcher}: {error}") from None
    if error_number:
        connection.close()
        raise OSError(error_number, os.strerror(error_number))
    return RunningProcess(pid, pidfds[0], connection)


def receive(connection: socket.socket) -> tuple[Program, list[int]]:
    """Receive a request sent by `start`.

    Raises:
        EOFError: The connection was closed.
        Rejected: The request is malformed.
    """
    flags = socket.MSG_CMSG_CLOEXEC
    length, files, _, _ = socket.recv_fds(connection, _LENGTH.size, _FILES, flags)
    if not length:
        raise EOFError
    if len(length) < _LENGTH.size or (size := _LENGTH.unpack(length)[0]) > _REQUEST_LIMIT_BYTES:
        raise Rejected("invalid request length")
    with connection.makefile("rb") as stream:
        program = codec.decode(Program, stream.read(size))
    if len(files) < _FILES - 1:
        raise Rejected("stdin, stdout and stderr are required")
    if not program.argv or any("\0" in argument for argument in program.argv):
        raise Rejected("argv: must not be empty or contain NUL bytes")
    if not -1 <= program.umask <= 0o7777:
        raise Rejected(f"umask: {program.umask} is out of range")
    return program, files


def send_started(connection: socket.socket, pid: int, pidfd: int) -> None:
    """Send a success response to `start`, with the PID and pidfd of the new process."""
    socket.send_fds(connection, [_STARTED.pack(0, pid)], [pidfd])


def send_error(connection: socket.socket, number: int) -> None:
    """Send an error response to `start`, which raises the errno as an OSError."""
    connection.sendall(_STARTED.pack(number, 0))


def send_exit(connection: socket.socket, code: int) -> None:
    """Send the exit code that `RunningProcess.reap` returns."""
    connection.sendall(_EXIT.pack(code))


def spawn(program: Program, files: Sequence[int]) -> int:
    """Start a child process and return its PID. The arguments are as for `start`.

    systemd gives each service a session keyring, which all tasks would inherit regardless of their
    user. This thread therefore joins a new keyring first. If the kernel denies that, as in some
    containers, it also denies keyring access to tasks.
    """
    stdin, stdout, stderr, *pids = files
    if _KEYCTL is not None:
        _libc.syscall(_KEYCTL, _JOIN_SESSION_KEYRING, None)
    with _pid_namespace(pids, create=program.creates_pid_namespace):
        process = subprocess.Popen(
            program.argv,
            env={},
            cwd="/",
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            start_new_session=program.leads_session,
            umask=program.umask,
        )
    # The process is reaped elsewhere, so keep Popen from waiting for it.
    process.returncode = 0
    return process.pid


@contextlib.contextmanager
def _pid_namespace(namespace_fds: Sequence[int], *, create: bool) -> Iterator[None]:
    """Temporarily switch the PID namespace used for child processes.

    Processes started inside the context join an existing namespace or create a new one. The calling
    thread itself is unaffected.
    """
    if not namespace_fds and not create:
        yield
        return
    original_fd = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
    try:
        if create:
            _check(_libc.unshare(_CLONE_NEWPID))
        else:
            _check(_libc.setns(namespace_fds[0], _CLONE_NEWPID))
        yield
    finally:
        _check(_libc.setns(original_fd, _CLONE_NEWPID))
        os.close(original_fd)


def _check(result: int) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
