"""The DNS process: `python -m skep.netproxy.dns.main`.

It runs in a separate session, so names keep resolving while the netproxy restarts or is upgraded.
It drops all privileges before it serves a query, and gets its sockets from netproxy.
Imports are kept to a minimum because it runs on every node.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import gc
import logging
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable
from pathlib import Path

from skep.domain.system_users import DNS_UID
from skep.netproxy.dns.adapters import control
from skep.netproxy.dns.adapters.control import ControlServer
from skep.netproxy.dns.adapters.server import Server
from skep.netproxy.dns.adapters.upstream import ResolvConf, Upstream
from skep.netproxy.dns.core.zones import ZoneStore
from skep.netproxy.ipc.adapters.loop import Loop
from skep.runtime.memlock import lock_code
from skep.runtime.privileges import drop_privileges
from skep.runtime.processlog import configure_logging

log = logging.getLogger("skep.netproxy.dns")

LOG_LIMIT_BYTES = 1 << 20
READY = b"ready"
IN_USE = 3  # Exit status when another process holds the state directory.


def parse(arguments: list[str]) -> argparse.Namespace:
    """Parse the options."""
    parser = argparse.ArgumentParser(
        prog="skep-dns", description="DNS server for service discovery on one node"
    )
    parser.add_argument("--control", type=Path, required=True, help="control socket")
    parser.add_argument(
        "--state-dir", type=Path, required=True, help="directory for the lock and log files"
    )
    parser.add_argument("--resolv-conf", type=Path, default=Path("/etc/resolv.conf"))
    parser.add_argument(
        "--detach",
        action="store_true",
        help="run in the background, and return once the control socket is ready",
    )
    return parser.parse_args(arguments)


def main(arguments: list[str] | None = None) -> int:
    """Run the DNS process and return its exit status."""
    options = parse(sys.argv[1:] if arguments is None else arguments)
    try:
        for directory in (options.state_dir, options.control.parent):
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        options.control = options.control.absolute()
        options.state_dir = options.state_dir.absolute()
        ready = _detach() if options.detach else None
        if isinstance(ready, int):
            return ready
        lock = os.open(options.state_dir / ".lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"dns: {options.state_dir} is in use by another process", file=sys.stderr)
            return IN_USE
        configure_logging(_LogFile(options.state_dir / "dns.log"))
        _raise_file_limit()
        serve(options, ready)
    except OSError as error:
        print(f"dns: {error}", file=sys.stderr)
        return 1
    return 0


def _detach() -> Callable[[], None] | int:
    """Fork a child in a new session.

    Returns:
        In the child, a callback that signals readiness. In the parent, the exit status to use, once
            the child is ready or has exited.
    """
    read_fd, write_fd = os.pipe()

    def report_ready() -> None:
        null = os.open(os.devnull, os.O_RDWR)
        for fd in (0, 1, 2):
            os.dup2(null, fd)
        os.close(null)
        os.write(write_fd, READY)
        os.close(write_fd)

    pid = os.fork()
    if pid == 0:
        os.close(read_fd)
        os.setsid()
        os.chdir("/")
        # Close inherited descriptors (uvloop leaks some), such as the netproxy's listening sockets.
        os.closerange(3, write_fd)
        os.closerange(write_fd + 1, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
        return report_ready
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        if pipe.read() == READY:
            return 0
    _, status = os.waitpid(pid, 0)
    return os.waitstatus_to_exitcode(status) or 1


class _LogFile(logging.FileHandler):
    """A log that is rotated by copying, because the process cannot open or rename files later."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, "a+")
        self._backup_fd = os.open(f"{path}.1", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record, after moving a full log to the backup file."""
        assert self.stream is not None
        fd = self.stream.fileno()
        with contextlib.suppress(OSError):
            if (size := os.fstat(fd).st_size) >= LOG_LIMIT_BYTES:
                content = os.pread(fd, size, 0)
                os.ftruncate(fd, 0)
                os.ftruncate(self._backup_fd, 0)
                os.write(self._backup_fd, content)
        super().emit(record)


def _raise_file_limit() -> None:
    """Raise the open file limit: each scope uses two descriptors, and there may be 1,000 scopes."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def serve(options: argparse.Namespace, report_ready: Callable[[], None] | None = None) -> None:
    """Serve DNS until an `End` request or a signal arrives. Raises OSError if startup fails."""
    loop = Loop(logs_errors=True)
    names = ZoneStore()
    upstream = Upstream(loop, ResolvConf(options.resolv_conf))
    server = Server(loop, names, upstream)
    commands = ControlServer(loop, names, server, upstream)
    listener = control.listen(options.control)
    wake_up = _stop_on_signals(loop)
    commands.serve(listener)
    log.info("dns=%s state=started pid=%d", options.control, os.getpid())
    lock_code()
    drop_privileges(DNS_UID)
    gc.collect()
    gc.freeze()
    if report_ready is not None:
        report_ready()

    loop.run()
    # Stop listening first, so that the netproxy starts a new process.
    listener.close()
    server.close()
    upstream.close()
    # Close control connections last, because clients treat that as the signal that shutdown is
    # complete.
    commands.close()
    signal.set_wakeup_fd(-1)
    for end in wake_up:
        end.close()
    loop.close()
    log.info("dns=%s state=stopped", options.control)


def _stop_on_signals(loop: Loop) -> tuple[socket.socket, socket.socket]:
    """Stop the loop on SIGTERM or SIGINT, using a wakeup socket pair that the caller must keep."""
    reader, writer = socket.socketpair()
    for end in (reader, writer):
        end.setblocking(False)
    signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda *_: None)

    def on_signal(_: int) -> None:
        reader.recv(64)
        loop.stop()

    loop.watch(reader.fileno(), on_signal)
    return reader, writer


if __name__ == "__main__":
    sys.exit(main())
