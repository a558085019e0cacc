"""Starts the programs of tasks for the node's agent: `python -m skep.worker.launcher`.

The agent's unit is restricted, and these programs must not be; see
`skep.worker.engine.process.adapters.programs`. Its stdin is the socket at which agents ask. Only
root can open it, for whom systemd would start the same programs.

Each program has a process here that waits for it. That process outlives this one, so that no exit
code is lost when the launcher restarts."""

from __future__ import annotations

import contextlib
import errno
import gc
import os
import select
import signal
import socket

from skep.errors import Rejected
from skep.runtime.processlog import write_log
from skep.runtime.rejections import LINE_LIMIT, create_rejection_log
from skep.worker.engine.process.adapters import programs


def main() -> None:
    """Serve until a signal ends it."""
    listening = socket.socket(fileno=os.dup(0))
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    # The kernel reaps the processes that answer.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    write_log()
    # Children send their rejections here, since only this process can count them all.
    log = create_rejection_log("skep.worker.launcher")
    rejections, reporting = socket.socketpair(type=socket.SOCK_DGRAM)
    gc.freeze()
    while True:
        if rejections in select.select((rejections, listening), (), ())[0]:
            reason = rejections.recv(LINE_LIMIT).decode(errors="replace")
            log.warning("request rejected why=%s", reason)
            continue
        connection, _ = listening.accept()
        with connection:
            if os.fork() == 0:
                listening.close()
                rejections.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                # The agent may end at any moment.
                with contextlib.suppress(EOFError, ConnectionError):
                    serve(connection, reporting)
                # Python's own end would take twice as long as all before.
                os._exit(0)


def serve(connection: socket.socket, reporting: socket.socket) -> None:
    """Start one program, and say how it ends if the agent wants to know. A malformed request gets
    EINVAL, and the reason is sent to `reporting`."""
    try:
        program, files = programs.receive(connection)
    except Rejected as error:
        with contextlib.suppress(OSError):
            reporting.send(str(error).encode()[:LINE_LIMIT], socket.MSG_DONTWAIT)
        programs.send_error(connection, errno.EINVAL)
        return
    try:
        pid = programs.begin(program, files)
    except OSError as error:
        programs.send_error(connection, error.errno or errno.EIO)
        return
    for each in files:
        os.close(each)
    pidfd = os.pidfd_open(pid)
    programs.send_started(connection, pid, pidfd)
    either = select.poll()
    either.register(pidfd, select.POLLIN)
    either.register(connection, select.POLLIN)
    either.poll()
    # It stays a zombie, so that the agent can signal its group until it closes the connection.
    ended = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT | os.WNOHANG)
    if ended is not None:
        is_exit = ended.si_code == os.CLD_EXITED
        programs.send_exit(connection, ended.si_status if is_exit else -ended.si_status)
        connection.recv(1)


if __name__ == "__main__":
    main()
