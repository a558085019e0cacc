"""A fork server that runs `skep` commands and local cluster processes without starting Python.

`python -m tests.support.forked SOCKET` imports everything that they need and then forks for each
one. The processes behave as usual, but skip the imports, which account for most of their CPU time.
Each pytest process starts a server when it first needs one.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import ctypes
import fcntl
import functools
import gc
import importlib
import json
import os
import pkgutil
import runpy
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import IO, Any, NoReturn
from unittest import mock

from skep.discovery.local import procs
from skep.runtime import syscalls

ROOT = Path(__file__).resolve().parents[2]
START_DEADLINE_S = 60.0
KILLED_S = 10.0
REQUEST_BYTES = 1 << 20
BACKLOG = 16
# The maximum number of file descriptors passed to a fork, excluding its output, and a number that
# is higher than all of them.
MAX_PASSED_FDS = 4
MIN_TEMPORARY_FD = 512
MAX_COMMAND_BYTES = 4096
# Passed as the server's last argument, to reserve space for the command lines of its forks.
ROOM = " " * MAX_COMMAND_BYTES
# Environment variable that disables forks. Benchmarks set it, because forks start faster than real
# processes and share memory.
UNWANTED = "SKEP_TEST_NO_FORKS"
COMMAND = "skep.cli.main"
MODULES = (
    COMMAND,
    "skep.manager.main",
    "skep.worker.main",
    "skep.worker.purge",
    "skep.netproxy.main",
    "skep.netproxy.relay.main",
    "skep.netproxy.dns.main",
)
PYTHONPATH = os.environ.get("PYTHONPATH")
# Modules that the processes import lazily. The server itself must not use gRPC, which would not
# work in its forks afterwards.
LAZY_MODULES = (
    "skep.rpc.transport",
    "skep.netproxy.kernel.adapters.plane",
    "skep.netproxy.kernel.adapters.cleanup",
    "skep.worker.engine.docker.adapters.engine",
    "cryptography.x509",
    "cryptography.hazmat.primitives.ciphers.aead",
    "cryptography.hazmat.primitives.kdf.hkdf",
    "cryptography.hazmat.primitives.serialization",
    "uvloop",
)


class Fork:
    """A module running in a fork of the server. Implements the subset of `Popen` that clusters use.

    A detached fork outlives the process that started it. Otherwise, output is captured unless
    `written_to` specifies a file.
    """

    def __init__(
        self,
        command: Sequence[str],
        environ: Mapping[str, str],
        cwd: Path = ROOT,
        detached_to: IO[bytes] | None = None,
        passed: Sequence[int] = (),
        written_to: IO[bytes] | None = None,
    ) -> None:
        self.args = command
        self.returncode = 0
        self._connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._connection.connect(_server())
        output = detached_to or written_to
        files = (
            [output.fileno()] * 2
            if output
            else [syscalls.memfd_create("output"), syscalls.memfd_create("errors")]
        )
        request = [command, dict(environ), str(cwd), bool(detached_to), list(passed)]
        socket.send_fds(self._connection, [json.dumps(request).encode()], [*files, *passed])
        self.pid = int(self._connection.recv(16))
        if detached_to:
            self._connection.close()
        elif not output:
            self._written = files

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:
        """See `subprocess.Popen.communicate`."""
        if self._connection.fileno() >= 0:
            self._connection.settimeout(timeout)
            try:
                self.returncode = int(self._connection.recv(16))
            except TimeoutError:
                raise subprocess.TimeoutExpired(self.args, timeout or 0.0) from None
            self._connection.close()
        output, errors = map(_read_text, self._written)
        return output, errors

    def kill(self) -> None:
        """See `subprocess.Popen.kill`."""
        self.returncode = -signal.SIGKILL
        self._connection.close()


class Program(Fork):
    """A long-running fork. Implements the subset of `Popen` that nodes and managers use."""

    def __init__(
        self, command: Sequence[str], environ: Mapping[str, str], cwd: Path, output: IO[bytes]
    ) -> None:
        super().__init__(command, environ, cwd, written_to=output)
        self._status: int | None = None

    def poll(self) -> int | None:
        """See `subprocess.Popen.poll`."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0.0)
        return self._status

    def wait(self, timeout: float | None = None) -> int:
        """See `subprocess.Popen.wait`."""
        if self._status is None:
            self._connection.settimeout(timeout)
            try:
                self._status = int(self._connection.recv(16))
            except (BlockingIOError, TimeoutError):
                raise subprocess.TimeoutExpired(self.args, timeout or 0.0) from None
            self._connection.close()
        return self._status

    def terminate(self) -> None:
        """See `subprocess.Popen.terminate`."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """See `subprocess.Popen.kill`."""
        self.send_signal(signal.SIGKILL)

    def send_signal(self, number: signal.Signals) -> None:
        """See `subprocess.Popen.send_signal`."""
        if self.poll() is None:
            os.kill(self.pid, number)


class RelayWorker:
    """A forked relay worker. Implements the subset of `Popen` that netproxy uses."""

    def __init__(self, command: Sequence[str], pass_fds: Sequence[int], stdin: int) -> None:
        assert stdin == subprocess.DEVNULL
        self.pid = Fork(command, os.environ, Path.cwd(), sys.stderr.buffer, pass_fds).pid

    def poll(self) -> int | None:
        """Return None while the worker is running, then 0. The real exit status is not
        available.
        """
        process = procs.look_up(self.pid)
        return None if process and process.state != "Z" else 0

    def kill(self) -> None:
        """See `subprocess.Popen.kill`."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)


class DnsStarter:
    """The forked command that starts a DNS process.

    Implements the subset of `asyncio.subprocess.Process` that netproxy uses.
    """

    def __init__(self, command: Sequence[str]) -> None:
        self.returncode: int | None = None
        self._fork = Fork(command, os.environ, Path.cwd())

    async def communicate(self) -> tuple[bytes, bytes]:
        """See `asyncio.subprocess.Process.communicate`."""
        output, errors = await asyncio.to_thread(self._fork.communicate)
        self.returncode = self._fork.returncode
        return output.encode(), errors.encode()

    def kill(self) -> None:
        """See `asyncio.subprocess.Process.kill`."""
        self._fork.kill()

    async def wait(self) -> None:
        """See `asyncio.subprocess.Process.wait`."""


def _read_text(file: int) -> str:
    with open(file) as opened:
        opened.seek(0)
        return opened.read()


def is_enabled() -> bool:
    """Return whether forks may be used instead of new processes."""
    return UNWANTED not in os.environ


def start(
    command: Sequence[str],
    output: IO[bytes],
    environ: Mapping[str, str] = os.environ,
    directory: Path = ROOT,
) -> Program | subprocess.Popen[bytes]:
    """Start `python -m MODULE ...` without stdin.

    The command is forked, unless it has a prefix other than nsenter.
    """
    if is_enabled() and command[0] in (sys.executable, "nsenter"):
        return Program(command, environ, directory, output)
    return subprocess.Popen(
        command, env=environ, cwd=directory, stdin=subprocess.DEVNULL, stdout=output, stderr=output
    )


def run(
    words: tuple[str, ...],
    environ: Mapping[str, str],
    within_s: float,
    prefix: tuple[str, ...] = (),
) -> subprocess.CompletedProcess[str]:
    """Run `skep words...` in the repository root.

    The only supported `prefix` is an nsenter command. Raises subprocess.TimeoutExpired.
    """
    child = Fork((*prefix, sys.executable, "-m", COMMAND, *words), environ)
    process = procs.look_up(child.pid)
    try:
        output, errors = child.communicate(within_s)
    except BaseException:
        # Also kill the command on an interrupt: it holds the lock that `skep local down` needs.
        child.kill()
        procs.wait_for_exit([process] if process else [], KILLED_S)
        raise
    return subprocess.CompletedProcess(words, child.returncode, output, errors)


@contextmanager
def forking() -> Iterator[None]:
    """Use forks for all cluster processes that this process starts inside the context."""
    with mock.patch.object(procs, "subprocess", _with(subprocess, Popen=_popen)):
        yield


@contextmanager
def forking_for_netproxy() -> Iterator[None]:
    """Use forks for the relay workers and DNS processes started inside the context."""
    relay = importlib.import_module("skep.netproxy.relay.adapters.process")
    dns = importlib.import_module("skep.netproxy.dns.adapters.client")
    with (
        mock.patch.object(relay, "subprocess", _with(subprocess, Popen=_start_relay)),
        mock.patch.object(dns, "asyncio", _with(asyncio, create_subprocess_exec=_start_dns)),
    ):
        yield


def _popen(command: Sequence[str], **options: Any) -> Fork | subprocess.Popen[Any]:
    """Fork if the command is a Skep module of this release; otherwise start a subprocess."""
    is_other_release = options.get("env", os.environ).get("PYTHONPATH") != PYTHONPATH
    if is_other_release or _module_of(command) not in MODULES:
        return subprocess.Popen(command, **options)
    if options.get("start_new_session"):
        return Fork(command, options["env"], options["cwd"], options["stdout"])
    return Fork(command, os.environ, Path.cwd())


def _start_relay(command: Sequence[str], **options: Any) -> RelayWorker | subprocess.Popen[Any]:
    """Start a relay worker, as a subprocess if a node's network namespace hides the server."""
    try:
        return RelayWorker(command, **options)
    except ConnectionRefusedError:
        return subprocess.Popen(command, **options)


async def _start_dns(*command: str, **options: Any) -> DnsStarter | asyncio.subprocess.Process:
    """Start a DNS process, as a subprocess if a node's network namespace hides the server."""
    try:
        return DnsStarter(command)
    except ConnectionRefusedError:
        return await asyncio.create_subprocess_exec(*command, **options)


def ensure_server() -> None:
    """Start the server now, so that the first fork does not block an event loop."""
    _server()


def _with(module: ModuleType, **replaced: Any) -> SimpleNamespace:
    return SimpleNamespace(**{**vars(module), **replaced})


def _module_of(command: Sequence[str]) -> str:
    """Return the module that a Python command line runs, or "" for any other command."""
    if sys.executable not in command:
        return ""
    flag, *rest = [word for word in command[command.index(sys.executable) + 1 :] if word != "-P"]
    return rest[0] if flag == "-m" else ""


@functools.cache
def _server() -> str:
    """Return the server's address, starting a server tied to this process if there is none."""
    address = f"\0skep-test-commands-{os.getpid()}"
    # Use a separate process group, because cleanup commands still need the server after Ctrl-C.
    command = (sys.executable, "-m", "tests.support.forked", address[1:], ROOM)
    server = subprocess.Popen(command, cwd=ROOT, process_group=0)
    atexit.register(server.wait)
    atexit.register(server.terminate)
    deadline = time.monotonic() + START_DEADLINE_S
    while True:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as probe:
            if probe.connect_ex(address) == 0:
                return address
        assert server.poll() is None, "the fork server exited"
        assert time.monotonic() < deadline, "timed out waiting for the fork server to start"
        time.sleep(0.01)


# Server


def load() -> None:
    """Import the modules that forks need."""
    commands = importlib.import_module("skep.cli.commands")
    for module in pkgutil.iter_modules(commands.__path__, "skep.cli.commands."):
        importlib.import_module(module.name)
    for name in (*MODULES, *LAZY_MODULES):
        importlib.import_module(name)
    gc.freeze()


def serve(address: str) -> None:
    """Fork for each connection, until the parent process exits."""
    parent = syscalls.pidfd_open(os.getppid())
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
        forking(),
        forking_for_netproxy(),
    ):
        listener.bind(f"\0{address}")
        listener.listen(BACKLOG)
        while parent not in select.select([listener.fileno(), parent], [], [])[0]:
            connection, _ = listener.accept()
            with connection:
                if os.fork() == 0:
                    listener.close()
                    _handle_connection(connection, f"\0{address}")


def _handle_connection(connection: socket.socket, address: str) -> NoReturn:
    """Run the requested module and send its exit code. Kill it if the client disconnects."""
    # Commands start processes through the same server.
    globals()["_server"] = lambda: address
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    request, files, _, _ = socket.recv_fds(connection, REQUEST_BYTES, 2 + MAX_PASSED_FDS)
    if request:
        command, environ, cwd, is_detached, passed = json.loads(request)
        pid = os.fork()
        if pid == 0:
            show(command[command.index(sys.executable) :])
            if is_detached:
                os.setsid()
            connection.send(b"%d" % os.getpid())
            connection.close()
            _run_command(command, environ, cwd, dict(zip((1, 2, *passed), files, strict=True)))
        if not is_detached:
            pidfd = syscalls.pidfd_open(pid)
            if pidfd not in select.select([pidfd, connection.fileno()], [], [])[0]:
                os.kill(pid, signal.SIGKILL)
            code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            with contextlib.suppress(BrokenPipeError):
                connection.send(b"%d" % code)
    os._exit(0)


def show(command: Sequence[str]) -> None:
    """Replace the server's command line in /proc, which clusters use to find their processes.

    See proc(5) for arg_start and arg_end.
    """
    stat = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start, end = int(stat[45]), int(stat[46])
    size = end - start
    # Truncating is safe: clusters only search for daemons, which have short command lines. CLI
    # commands can have hundreds of arguments.
    text = b"".join(os.fsencode(word) + b"\0" for word in command)[:size].ljust(size, b"\0")
    ctypes.memmove(start, text, len(text))


def _enter(first: str, *rest: str) -> None:
    """Emulate nsenter with `--net=NAMESPACE` or with `--target=PID --mount --net`."""
    netns = importlib.import_module("skep.netproxy.linux.netns")
    name, _, value = first.partition("=")
    if name == "--net":
        netns.enter(Path(value))
        return
    assert (name, *rest) == ("--target", "--mount", "--net"), (first, *rest)
    mounts = os.open(f"/proc/{value}/ns/mnt", os.O_RDONLY)
    netns.enter(Path(f"/proc/{value}/ns/net"))
    if ctypes.CDLL(None, use_errno=True).setns(mounts, 0) != 0:
        raise OSError(ctypes.get_errno(), "failed to enter the mount namespace")
    os.close(mounts)


def _run_command(
    command: Sequence[str], environ: Mapping[str, str], cwd: str, files: Mapping[int, int]
) -> NoReturn:
    """Run the command in this process. `files` maps target descriptor numbers to open
    descriptors.
    """
    if command[0] != sys.executable:
        _enter(*command[1 : command.index("--")])
    # An exec would reset the test runner's handler, whose exception a finalizer can swallow.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    # gRPC reads its environment variables when it is imported.
    grpc = {name: value for name, value in os.environ.items() if name.startswith("GRPC_")}
    os.environ.clear()
    os.environ.update({**grpc, **environ})
    os.chdir(cwd)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    # Move the descriptors out of the way first, because a target number may be in use by another.
    moved = {
        number: fcntl.fcntl(file, fcntl.F_DUPFD, MIN_TEMPORARY_FD) for number, file in files.items()
    }
    for file in files.values():
        os.close(file)
    for number, file in moved.items():
        os.dup2(file, number)
        os.close(file)
    module = _module_of(command)
    sys.argv = [module, *command[command.index(module) + 1 :]]
    code: object = 1
    try:
        if module in MODULES:
            code = importlib.import_module(module).main()
        else:
            runpy.run_module(module, run_name="__main__", alter_sys=True)
            code = 0
    except SystemExit as end:
        code = end.code
        if isinstance(code, str):
            print(code, file=sys.stderr)
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code if isinstance(code, int) else int(code is not None))


if __name__ == "__main__":
    load()
    serve(sys.argv[1])
