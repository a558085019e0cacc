"""Starts task processes on behalf of the agent: `python -m skep.worker.launcher`.

The agent's systemd unit is sandboxed, and task processes must not inherit those restrictions; see
`skep.worker.engine.process.adapters.programs`. The launcher's stdin is the listening socket that
agents connect to. Only root can open it, and root could start the same commands through systemd
anyway.

Each command gets a forked helper that waits for it. The helper outlives the launcher, so no exit
code is lost when the launcher restarts.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import gc
import os
import select
import signal
import socket

from skep.errors import Rejected
from skep.runtime import syscalls
from skep.runtime.processlog import configure_logging
from skep.runtime.rejections import LINE_LIMIT, create_rejection_log
from skep.worker.engine.process.adapters import programs


def main() -> None:
    """Serve requests until terminated by a signal, or until the idle timeout."""
    parser = argparse.ArgumentParser(prog="skep-launcher")
    parser.add_argument(
        "--idle-timeout",
        type=float,
        metavar="SECONDS",
        help="exit after this long without a request; requires socket activation",
    )
    idle_timeout_s = parser.parse_args().idle_timeout
    listening = socket.socket(fileno=os.dup(0))
    with open(os.devnull) as devnull:
        os.dup2(devnull.fileno(), 0)
    # Let the kernel reap the forked helpers.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    configure_logging()
    # Child processes report rejected requests to this process, so that they can be counted in one
    # place.
    log = create_rejection_log("skep.worker.launcher")
    rejections, reporting = socket.socketpair(type=socket.SOCK_DGRAM)
    gc.freeze()
    while ready := select.select((rejections, listening), (), (), idle_timeout_s)[0]:
        if rejections in ready:
            reason = rejections.recv(LINE_LIMIT).decode(errors="replace")
            log.warning("request rejected why=%s", reason)
            continue
        connection, _ = listening.accept()
        with connection:
            if os.fork() == 0:
                listening.close()
                rejections.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                # The agent may exit at any time.
                with contextlib.suppress(EOFError, ConnectionError):
                    serve(connection, reporting)
                # Normal interpreter shutdown would take twice as long as all the work before it.
                os._exit(0)


def serve(connection: socket.socket, reporting: socket.socket) -> None:
    """Start one command, and report its exit status if the agent is still waiting for it.

    A malformed request gets EINVAL, and the reason is sent to `reporting`.
    """
    try:
        program, files = programs.receive(connection)
    except Rejected as error:
        with contextlib.suppress(OSError):
            reporting.send(str(error).encode()[:LINE_LIMIT], socket.MSG_DONTWAIT)
        programs.send_error(connection, errno.EINVAL)
        return
    try:
        pid = programs.spawn(program, files)
    except OSError as error:
        programs.send_error(connection, error.errno or errno.EIO)
        return
    for fd in files:
        os.close(fd)
    pidfd = syscalls.pidfd_open(pid)
    programs.send_started(connection, pid, pidfd)
    poller = select.poll()
    poller.register(pidfd, select.POLLIN)
    poller.register(connection, select.POLLIN)
    poller.poll()
    # Leave the process a zombie, so that the agent can signal its group until it closes the
    # connection.
    result = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT | os.WNOHANG)
    if result is not None:
        is_exit = result.si_code == os.CLD_EXITED
        programs.send_exit(connection, result.si_status if is_exit else -result.si_status)
        connection.recv(1)


if __name__ == "__main__":
    main()
