"""The differences between the client's platforms: Linux, macOS and Windows.

No other module of the client checks the platform. The CLI loads this module on every run, so it
must not import anything slow.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import stat
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    import socket
    from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
    from pathlib import Path
    from typing import Any

_IS_WINDOWS = sys.platform == "win32"

IS_LINUX = sys.platform == "linux"
"""Whether this machine can be a node. Elsewhere, container engines run in a virtual machine."""
HAS_UNIX_FILES = not _IS_WINDOWS
"""Whether files have execute bits, and every user can create symbolic links."""
HOME_VARIABLE = "USERPROFILE" if _IS_WINDOWS else "HOME"
LINGER_FORMAT = "HH" if _IS_WINDOWS else "ii"
"""The layout of the socket option SO_LINGER, for `struct`."""

# The interval at which Windows is polled for events that its event loop cannot wait for.
_POLL_S = 0.02
# Readers and virus scanners keep a file open only briefly.
_REPLACE_ATTEMPTS = 100
# FS_IOC_GETVERSION on 64-bit Linux.
_GET_GENERATION = 0x80087601
_RESERVED_NAME = (
    r'(?is).*[\x00-\x1f\\/:*?"<>|].*|.*[. ]'
    r"|(con|conin\$|conout\$|prn|aux|nul|(com|lpt)[0-9¹²³]) *(\..*)?"
)
# The flags of SetConsoleMode.
_PROCESSED_INPUT, _LINE_INPUT, _ECHO_INPUT, _TERMINAL_INPUT = 0x1, 0x2, 0x4, 0x200
_TERMINAL_OUTPUT = 0x1 | 0x4


# ------------------------------------------------------------------------------- the process


def prepare_process() -> None:
    """Make a command behave on Windows as it does elsewhere.

    Redirected streams use UTF-8 and LF, consoles interpret escape sequences, and executables are
    not looked up in the working directory, which may be an untrusted checkout.
    """
    if not _IS_WINDOWS:
        return
    os.environ["NoDefaultCurrentDirectoryInExePath"] = "1"  # noqa: SIM112 - its documented name
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        stream = getattr(sys, name)
        if stream is None or stream is not getattr(sys, f"__{name}__"):
            continue
        mode = _read_console_mode(fd)
        if mode is None and fd == 0:
            # PowerShell may start its pipes with a byte order mark.
            reader = io.BufferedReader(_Redirected(fd, "r", closefd=False))
            sys.stdin = io.TextIOWrapper(reader, "utf-8-sig")
        elif mode is None:
            writer = io.BufferedWriter(_Redirected(fd, "w", closefd=False))
            text = io.TextIOWrapper(writer, "utf-8", newline="\n", line_buffering=fd == 2)
            setattr(sys, name, text)
        elif fd:
            _call_console("SetConsoleMode", fd, mode | _TERMINAL_OUTPUT)


class _Redirected(io.FileIO):
    """A standard stream on Windows that is not a console."""

    def isatty(self) -> bool:
        """Return False. Windows reports NUL as a terminal."""
        return False

    def write(self, data: Any) -> int:
        """Write data. Windows reports a closed pipe as an invalid argument."""
        try:
            return super().write(data)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None


def get_user_id() -> int:
    """Return the effective user ID. On Windows, it is -1, so the user is never root."""
    return -1 if _IS_WINDOWS else os.geteuid()


def is_owned(path: str) -> bool:
    """Return whether a file belongs to this user, which Windows assumes. Raises OSError."""
    return os.stat(path).st_uid == get_user_id() or _IS_WINDOWS


def read_load() -> tuple[float, ...]:
    """Return the load averages, which Windows does not have."""
    return () if _IS_WINDOWS else os.getloadavg()


def find_variable(variables: Mapping[str, str], name: str) -> str | None:
    """Return the value of a variable. On Windows, those of the process match in any case."""
    if _IS_WINDOWS and name in os.environ and name.upper() in variables:
        name = name.upper()
    return variables.get(name)


@contextlib.contextmanager
def handle_signals(handlers: Mapping[str, Callable[[], object]]) -> Iterator[None]:
    """Run handlers in the event loop when signals such as "SIGINT" arrive.

    On Windows, SIGINT is Ctrl-C, SIGWINCH is emulated, and the other signals never arrive.
    """
    import asyncio
    import signal

    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        for name, handler in handlers.items():
            if not _IS_WINDOWS:
                loop.add_signal_handler(signal.Signals[name], handler)
                stack.callback(loop.remove_signal_handler, signal.Signals[name])
            elif name == "SIGINT":
                previous = signal.signal(
                    signal.SIGINT, lambda *_: loop.call_soon_threadsafe(handlers["SIGINT"])
                )
                stack.callback(signal.signal, signal.SIGINT, previous)
            elif name == "SIGWINCH":
                stack.callback(_watch_terminal_size(handler))
        yield


def is_signal_ignored(name: str) -> bool:
    """Return whether this process ignores a signal, or the platform does not have it."""
    import signal

    return not hasattr(signal, name) or signal.getsignal(signal.Signals[name]) is signal.SIG_IGN


def _watch_terminal_size(handler: Callable[[], object]) -> Callable[[], None]:
    size = os.get_terminal_size(1)

    def check() -> None:
        nonlocal size
        previous, size = size, os.get_terminal_size(1)
        if size != previous:
            handler()

    return _poll(check)


def _poll(callback: Callable[[], object]) -> Callable[[], None]:
    """Call a function regularly in the event loop. Return the function that stops this."""
    import asyncio

    def run() -> None:
        timers[0] = loop.call_later(_POLL_S, run)
        callback()

    loop = asyncio.get_running_loop()
    timers: list[asyncio.TimerHandle] = [loop.call_later(0, run)]
    return lambda: timers[0].cancel()


# ------------------------------------------------------------------------------- streams


@contextlib.contextmanager
def read_keys(*, raw: bool) -> Iterator[None]:
    """Make the terminal on stdin deliver each key without an echo, and with `raw` also Ctrl-C."""
    fd = sys.stdin.fileno()
    if _IS_WINDOWS:
        mode = _read_console_mode(fd) or 0
        cleared = _LINE_INPUT | _ECHO_INPUT | (_PROCESSED_INPUT if raw else 0)
        _call_console("SetConsoleMode", fd, mode & ~cleared | _TERMINAL_INPUT)
        try:
            yield
        finally:
            _call_console("SetConsoleMode", fd, mode)
        return
    import termios
    import tty

    attributes = termios.tcgetattr(fd)
    (tty.setraw if raw else tty.setcbreak)(fd, termios.TCSADRAIN)
    try:
        yield
    finally:
        with contextlib.suppress(termios.error):  # The terminal may have been closed.
            termios.tcsetattr(fd, termios.TCSADRAIN, attributes)


async def read_chunks(fd: int, size_bytes: int) -> AsyncIterator[bytes]:
    """Yield the data of a terminal, a pipe or a file, without blocking the event loop."""
    while True:
        if IS_LINUX:
            await _wait_ready(fd, for_writing=False)
            data = os.read(fd, size_bytes)
        else:
            # Windows can only wait for sockets, and kqueue neither for /dev/tty nor for an EOF.
            data = await _run_in_thread(lambda: _read_blocking(fd, size_bytes))
        if not data:
            return
        yield data


def open_output(fd: int) -> Callable[[bytes], Any]:
    """Return a coroutine function that writes to a terminal, a pipe or a file.

    It does not block the event loop, which must keep connections alive under a pager. The
    descriptor is shared with other processes, so it cannot be made non-blocking.
    """
    import codecs
    import select

    async def write_when_ready(data: bytes) -> None:
        remaining = memoryview(data)
        while remaining:
            if not select.select((), (fd,), (), 0)[1]:
                await _wait_ready(fd, for_writing=True)
            # A pipe that is ready accepts this much at once.
            remaining = remaining[os.write(fd, remaining[: select.PIPE_BUF]) :]

    if IS_LINUX:
        return write_when_ready
    is_console = _read_console_mode(fd) is not None
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    if _IS_WINDOWS and not is_console:
        file: io.FileIO = _Redirected(fd, "w", closefd=False)
    else:
        file = open(fd, "wb", buffering=0, closefd=False)  # noqa: SIM115 - it owns nothing

    def write(data: bytes) -> bytes:
        # A Windows console only accepts whole characters.
        remaining = memoryview(decoder.decode(data).encode() if is_console else data)
        while remaining:
            remaining = remaining[file.write(remaining) :]
        return b""

    return lambda data: _run_in_thread(lambda: write(data))


def read_available(fd: int, size_bytes: int, timeout_s: float) -> bytes | None:
    """Read from a pipe. Return b"" at its end, and None if no data arrives in time."""
    if sys.platform == "win32":
        import _winapi
        import msvcrt
        import time

        try:
            if not _winapi.PeekNamedPipe(msvcrt.get_osfhandle(fd))[0]:
                time.sleep(timeout_s)
                return None
        except BrokenPipeError:
            return b""
    else:
        import select

        if not select.select((fd,), (), (), timeout_s)[0]:
            return None
    return os.read(fd, size_bytes)


@contextlib.contextmanager
def name_stdin(data: bytes) -> Iterator[str]:
    """Yield a path from which a child process can read `data`, if that is also its stdin."""
    if not _IS_WINDOWS:
        yield "/dev/stdin"
        return
    import tempfile

    with tempfile.TemporaryDirectory(prefix="skep-") as directory:
        with open(path := os.path.join(directory, "stdin"), "wb") as file:
            file.write(data)
        yield path


async def _wait_ready(fd: int, *, for_writing: bool) -> None:
    import asyncio

    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    try:
        (loop.add_writer if for_writing else loop.add_reader)(fd, ready.set)
    except PermissionError:
        return  # Files are always ready.
    try:
        await ready.wait()
    finally:
        (loop.remove_writer if for_writing else loop.remove_reader)(fd)


async def _run_in_thread(work: Callable[[], bytes]) -> bytes:
    """Like `asyncio.to_thread`, but the process can exit while `work` is blocked."""
    import asyncio
    import concurrent.futures
    import threading

    future = concurrent.futures.Future[bytes]()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(work())
            except OSError as error:
                future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(future)


def _read_blocking(fd: int, size_bytes: int) -> bytes:
    if sys.platform == "win32" and (mode := _read_console_mode(fd)) is not None:
        import ctypes

        # `os.read` would use the console's code page, and `sys.stdin` treats Ctrl-Z as the end.
        buffer, count = ctypes.create_string_buffer(size_bytes), ctypes.c_ulong()
        _call_console("ReadConsoleW", fd, buffer, size_bytes // 2, ctypes.byref(count), None)
        text = buffer.raw[: 2 * count.value].decode("utf-16-le", "replace")
        if mode & _LINE_INPUT:
            text = "" if text.startswith("\x1a") else text.replace("\r\n", "\n")
        return text.encode()
    if sys.platform != "win32":
        import select

        # Another process may have made the descriptor non-blocking.
        select.select((fd,), (), ())
    return os.read(fd, size_bytes)


def _read_console_mode(fd: int) -> int | None:
    """Return the mode of a Windows console, or None for any other file."""
    if not (_IS_WINDOWS and os.isatty(fd)):
        return None
    import ctypes

    mode = ctypes.c_ulong()
    return mode.value if _call_console("GetConsoleMode", fd, ctypes.byref(mode)) else None


def _call_console(function: str, fd: int, *arguments: object) -> bool:
    if sys.platform == "win32":
        import ctypes
        import msvcrt

        handle = ctypes.c_void_p(msvcrt.get_osfhandle(fd))
        return bool(getattr(ctypes.windll.kernel32, function)(handle, *arguments))
    return False


# ------------------------------------------------------------------------------- paths


def split_drive(text: str) -> tuple[str, str]:
    """Split off a drive such as "C:" if the text starts with an absolute Windows path."""
    has_drive = _IS_WINDOWS and text[:1].isalpha() and text[1:3] in (":\\", ":/")
    return (text[:2], text[2:]) if has_drive else ("", text)


def to_posix_path(path: str) -> str:
    """Convert a local path for `posixpath`. As in Git Bash, C:\\app becomes /c/app."""
    if not _IS_WINDOWS:
        return path
    drive, rest = split_drive(path.removeprefix("\\\\?\\"))
    return (drive and f"/{drive[0].lower()}") + rest.replace("\\", "/")


def to_native_path(path: str) -> str:
    """Reverse `to_posix_path`."""
    if not _IS_WINDOWS:
        return path
    if path[:1] == "/" and path[1:2].isalpha() and path[2:3] in ("", "/"):
        path = f"{path[1].upper()}:/{path[3:]}"
    return path.replace("/", "\\")


def shorten_path(path: str | Path) -> str:
    """Return a path relative to the working directory, unless it is on another drive."""
    try:
        return os.path.relpath(path)
    except ValueError:
        return os.fspath(path)


# ------------------------------------------------------------------------------- files


def read_mode(status: os.stat_result) -> int:
    """Return the type and permissions with which a local file is sent to a node.

    Windows has neither owners nor permissions to send. As in Docker Desktop, every user of a task
    may then create files in a directory. A junction counts as a link.
    """
    if not _IS_WINDOWS:
        return status.st_mode
    # The flag of the reparse points that stand for another file.
    if getattr(status, "st_reparse_tag", 0) & 0x20000000:
        return stat.S_IFLNK | 0o777
    return stat.S_IFMT(status.st_mode) | (0o777 if stat.S_ISDIR(status.st_mode) else 0o644)


def read_unfollowed(path: bytes, size_bytes: int) -> bytes:
    """Read a file, which may have been replaced with a link or a FIFO. Raises OSError."""
    flags = os.O_RDONLY if _IS_WINDOWS else os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    with open(os.open(path, flags), "rb") as file:
        return file.read(size_bytes)


def read_inode(path: str) -> tuple[int, bytes]:
    """Return a directory's inode number and, if there is one, its generation. Raises OSError.

    The generation tells the directory from a deleted one with the same inode.
    """
    if not IS_LINUX:
        return os.stat(path).st_ino, b""
    import fcntl

    fd, generation = os.open(path, os.O_RDONLY | os.O_DIRECTORY), b""
    try:
        with contextlib.suppress(OSError):
            generation = fcntl.ioctl(fd, _GET_GENERATION, bytes(8))
        return os.fstat(fd).st_ino, generation
    finally:
        os.close(fd)


def replace(source: str | Path, target: str | Path) -> None:
    """Like `os.replace`, but wait for the readers of `target`, which prevent it on Windows."""
    import time

    for _ in range(_REPLACE_ATTEMPTS if _IS_WINDOWS else 0):
        with contextlib.suppress(PermissionError):
            return os.replace(source, target)
        time.sleep(_POLL_S)
    return os.replace(source, target)


def sync_directory(path: Path) -> None:
    """Make a directory's entries durable, except on Windows, which cannot. Raises OSError."""
    with Directory(os.fspath(path)) as directory:
        if directory.fd is not None:
            os.fsync(directory.fd)


@contextlib.contextmanager
def lock_directory(path: Path) -> Iterator[None]:
    """Wait for a directory's exclusive lock, and hold it. Raises OSError."""
    if sys.platform == "win32":
        import msvcrt

        with open(path / ".lock", "ab") as file:
            msvcrt.locking(file.fileno(), msvcrt.LK_LOCK, 1)
            try:
                yield
            finally:
                msvcrt.locking(file.fileno(), msvcrt.LK_UNLCK, 1)
    else:
        import fcntl

        with Directory(os.fspath(path)) as directory:
            assert directory.fd is not None
            fcntl.flock(directory.fd, fcntl.LOCK_EX)
            yield


class Directory:
    """An open directory, for creating files with untrusted names. Its methods raise OSError.

    Pass `locate(name)` and `dir_fd=fd` to the functions of `os`. Windows has no directory
    descriptors, so a concurrent local process could replace a parent with a link there.
    """

    def __init__(self, path: str, parent: Directory | None = None) -> None:
        self.path = parent.locate(path) if parent else path
        self.fd: int | None = None
        if not _IS_WINDOWS:
            flags = os.O_RDONLY | os.O_DIRECTORY | (os.O_NOFOLLOW if parent else 0)
            self.fd = os.open(path, flags, dir_fd=parent.fd if parent else None)
        elif not stat.S_ISDIR(read_mode(os.stat(self.path, follow_symlinks=not parent))):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)

    def __enter__(self) -> Directory:
        return self

    def __exit__(self, *_: object) -> None:
        if self.fd is not None:
            os.close(self.fd)

    @contextlib.contextmanager
    def descend(self, names: Sequence[str]) -> Iterator[Directory]:
        """Open a directory below this one, without following links."""
        directory = self
        with contextlib.ExitStack() as stack:
            for name in names:
                directory = Directory(name, directory)
                stack.close()
                stack.enter_context(directory)
            yield directory

    def locate(self, name: str) -> str:
        """Return the path of an entry. On Windows, a name cannot select a drive or a device."""
        if not _IS_WINDOWS:
            return name
        import re

        if re.fullmatch(_RESERVED_NAME, name):
            raise OSError(errno.EINVAL, "Windows does not allow this file name", name)
        return os.path.join(self.path, name)


def set_metadata(
    fd: int | None, path: str, mode: int, mtime: float, owner: tuple[int, int] | None
) -> None:
    """Set the attributes of an open file or `Directory`. Windows only sets the time."""
    if _IS_WINDOWS or fd is None:
        os.utime(path, (mtime, mtime))
        return
    if owner is not None:
        os.fchown(fd, *owner)
    os.fchmod(fd, mode)
    os.utime(fd, (mtime, mtime))


# ------------------------------------------------------------------------------- sockets


def allow_rebinding(sock: socket.socket) -> None:
    """Let a listener ignore closed connections. On Windows, the option would share its port."""
    import socket

    if not _IS_WINDOWS:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def watch_listener(sock: socket.socket, accept: Callable[[], object]) -> Callable[[], object]:
    """Call `accept` when a non-blocking socket may have a connection, until the result is called.

    The default event loop of Windows cannot watch a socket.
    """
    import asyncio

    if _IS_WINDOWS:
        return _poll(accept)
    loop = asyncio.get_running_loop()
    loop.add_reader(sock, accept)
    return lambda: loop.remove_reader(sock)


def drop_late_grpc_events() -> None:
    """Make the running event loop ignore gRPC's events once it is closed. Safe to call repeatedly.

    Closing a channel does not wait for the last events of its calls. On Windows, one thread passes
    all events to their loops, and ends with the RuntimeError of a closed one (grpcio 1.83.2).
    """
    if not _IS_WINDOWS:
        return
    import asyncio

    loop = asyncio.get_running_loop()

    def call_soon_threadsafe(callback: Callable[..., object], *args: object, **options: Any) -> Any:
        try:
            return type(loop).call_soon_threadsafe(loop, callback, *args, **options)
        except RuntimeError:
            if getattr(callback, "__module__", "") != "grpc._cython.cygrpc":
                raise
            return None

    loop.call_soon_threadsafe = call_soon_threadsafe  # type: ignore[method-assign]


def read_peer_uid(host: str, port: int, server_port: int) -> int | None:
    """Return the user of the local process that connected from `port`. Requires Linux."""
    import socket

    number = f"{int.from_bytes(socket.inet_aton(host), sys.byteorder):08X}"
    endpoints = [f"{number}:{port:04X}", f"{number}:{server_port:04X}"]
    with open("/proc/net/tcp", encoding="ascii") as file:
        return next((int(line[7]) for line in map(str.split, file) if line[1:3] == endpoints), None)


def create_socket_directory() -> str:
    """Return a directory for Unix sockets that only this user can enter, or "" if there is none.

    Its path is short, because that of a socket is limited to about 100 bytes. OpenSSH for Windows
    can neither share connections nor forward Unix sockets.
    """
    if _IS_WINDOWS:
        return ""
    path = f"{os.environ.get('XDG_RUNTIME_DIR') or '/tmp'}/skep-{os.geteuid()}"
    try:
        os.makedirs(path, mode=0o700, exist_ok=True)
        status = os.lstat(path)
    except OSError:
        return ""
    is_private = status.st_uid == os.geteuid() and status.st_mode == stat.S_IFDIR | 0o700
    return path if is_private else ""


def try_lock(descriptor: int) -> bool:
    """Lock a file in the socket directory until it is closed. Return False if it is locked."""
    import fcntl

    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
