"""Starts the programs of tasks, with nothing of the agent's own: no environment, folder, keys or
restrictions.

What systemd denies the agent, its children could never do again. So where the agent is restricted,
another program, `skep.worker.launcher`, starts those of tasks. It gets a `Program` and its open
files from a socket, and answers with the process and, at its end, with the exit code."""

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

# The C library doesn't have this call. Its numbers are in the kernel's asm/unistd.h.
_KEYCTL = {"x86_64": 250, "aarch64": 219}.get(os.uname().machine)
_JOIN_SESSION_KEYRING = 1
_CLONE_NEWPID = 0x20000000

# It answers within milliseconds. After a crash, systemd starts it again within seconds.
_ANSWER_S = 20.0
_FILES = 4
# More than the kernel accepts as a program's arguments.
_REQUEST_LIMIT_BYTES = 8 << 20
_LENGTH, _STARTED, _EXIT = struct.Struct("!I"), struct.Struct("!II"), struct.Struct("!i")

_libc = ctypes.CDLL(None, use_errno=True)


class Program(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A program and how it starts: as the leader of a session, and as the first process of a new
    pid namespace. A negative umask is the usual one. A launcher of an earlier release must refuse
    what it doesn't know, since a program could do harm without it."""

    argv: tuple[str, ...]
    umask: int = -1
    leads_session: bool = True
    begins_pids: bool = False


class Running(NamedTuple):
    """A started program. No other process gets its id before `reap`."""

    pid: int
    pidfd: int
    launcher: socket.socket | None = None

    def reap(self) -> int:
        """Wait for its end. Returns the exit code, or the negative number of a signal."""
        os.close(self.pidfd)
        if self.launcher is None:
            return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        with self.launcher:
            self.launcher.settimeout(None)
            answer = self.launcher.recv(_EXIT.size)
        # There is no answer if the process that was to give it was killed.
        return _EXIT.unpack(answer)[0] if answer else -signal.SIGKILL

    def reap_later(self, loop: asyncio.AbstractEventLoop) -> None:
        """Have the loop reap it at its end."""

        def reap() -> None:
            loop.remove_reader(self.pidfd)
            self.reap()

        loop.add_reader(self.pidfd, reap)

    def release(self) -> None:
        """Leave it to others to wait for its end."""
        os.close(self.pidfd)
        if self.launcher is not None:
            self.launcher.close()


def start(launcher: str, program: Program, files: Sequence[int]) -> Running:
    """Start a program, by the launcher at this socket if it isn't "". `files` are its stdin, stdout
    and stderr, and perhaps a pid namespace for it. Blocks. Raises OSError."""
    if not launcher:
        pid = begin(program, files)
        return Running(pid, os.pidfd_open(pid))
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(_ANSWER_S)
        connection.connect(launcher)
        message = encode(program)
        socket.send_fds(connection, [_LENGTH.pack(len(message))], files)
        connection.sendall(message)
        flags = socket.MSG_CMSG_CLOEXEC
        answer, pidfds, _, _ = socket.recv_fds(connection, _STARTED.size, 1, flags)
        number, pid = _STARTED.unpack(answer)
    except (OSError, struct.error) as error:
        connection.close()
        raise OSError(errno.EIO, f"skep-launcher doesn't answer at {launcher}: {error}") from None
    if number:
        connection.close()
        raise OSError(number, os.strerror(number))
    return Running(pid, pidfds[0], connection)


def receive(connection: socket.socket) -> tuple[Program, list[int]]:
    """A request of `start`. Raises EOFError, and Rejected for a malformed one."""
    flags = socket.MSG_CMSG_CLOEXEC
    length, files, _, _ = socket.recv_fds(connection, _LENGTH.size, _FILES, flags)
    if not length:
        raise EOFError
    if len(length) < _LENGTH.size or (size := _LENGTH.unpack(length)[0]) > _REQUEST_LIMIT_BYTES:
        raise Rejected("the request has an invalid length")
    with connection.makefile("rb") as stream:
        program = codec.decode(Program, stream.read(size))
    if len(files) < _FILES - 1:
        raise Rejected("stdin, stdout and stderr are required")
    if not program.argv or any("\0" in argument for argument in program.argv):
        raise Rejected("argv: a program is required, and no argument may contain a NUL")
    if not -1 <= program.umask <= 0o7777:
        raise Rejected(f"umask: {program.umask} is out of range")
    return program, files


def send_started(connection: socket.socket, pid: int, pidfd: int) -> None:
    """Have `start` return this process."""
    socket.send_fds(connection, [_STARTED.pack(0, pid)], [pidfd])


def send_error(connection: socket.socket, number: int) -> None:
    """Have `start` raise an OSError with this number."""
    connection.sendall(_STARTED.pack(number, 0))


def send_exit(connection: socket.socket, code: int) -> None:
    """Have `Running.reap` return this exit."""
    connection.sendall(_EXIT.pack(code))


def begin(program: Program, files: Sequence[int]) -> int:
    """Start a program as a child of this process, and return its id. See `start`.

    systemd gives each service a session keyring, which all tasks would inherit, whatever their
    users are. So this thread gets a new one, for the program. Where the kernel refuses that, as in
    some containers, it refuses keys to tasks, too."""
    stdin, stdout, stderr, *pids = files
    if _KEYCTL is not None:
        _libc.syscall(_KEYCTL, _JOIN_SESSION_KEYRING, None)
    with _pids(pids, begins=program.begins_pids):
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
    # Others watch and reap it, and not Popen.
    process.returncode = 0
    return process.pid


@contextlib.contextmanager
def _pids(others: Sequence[int], *, begins: bool) -> Iterator[None]:
    """Start processes in another pid namespace. The kernel gives it only to a thread's next
    children, so the thread changes it for that moment."""
    if not others and not begins:
        yield
        return
    own = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
    try:
        if begins:
            _check(_libc.unshare(_CLONE_NEWPID))
        else:
            _check(_libc.setns(others[0], _CLONE_NEWPID))
        yield
    finally:
        _check(_libc.setns(own, _CLONE_NEWPID))
        os.close(own)


def _check(result: int) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
