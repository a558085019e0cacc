"""Creates a TCP socket in another network namespace.

A short-lived process, which the launcher starts, creates the socket and passes it back. This also
works if the agent's systemd unit forbids entering namespaces.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
from typing import BinaryIO

from skep.worker.engine.process.adapters import programs
from skep.worker.engine.process.core.launch import Tools

TIMEOUT_S = 10.0
# Sends the socket to stdout, or exits with the errno. Importing `socket` would double its run time.
_SCRIPT = """
import _socket, sys
try:
    created = _socket.socket(int(sys.argv[1]))
except OSError as error:
    sys.exit(error.errno)
rights = (_socket.SOL_SOCKET, _socket.SCM_RIGHTS, created.fileno().to_bytes(4, sys.byteorder))
_socket.socket(fileno=1).sendmsg([b"."], [rights])
"""


def create_socket_in(
    tools: Tools, namespace: BinaryIO, family: socket.AddressFamily
) -> socket.socket:
    """Return a socket in a namespace, and close `namespace`. This call blocks.

    Raises:
        PermissionError: The namespace cannot be entered.
        OSError: The address family is not supported.
    """
    enter = (tools.nsenter, "--net=/proc/self/fd/0", "--")
    argv = (*enter, sys.executable, "-I", "-S", "-c", _SCRIPT, str(family.value))
    ours, theirs = socket.socketpair()
    with namespace, ours:
        try:
            with theirs, open(os.devnull, "wb") as devnull:
                files = (namespace.fileno(), theirs.fileno(), devnull.fileno())
                process = programs.start(tools.launcher, programs.Program(argv=argv), files)
        except OSError as error:
            raise PermissionError(errno.EPERM, error.strerror) from None
        try:
            ours.settimeout(TIMEOUT_S)
            _, received, _, _ = socket.recv_fds(ours, 1, 1)
        finally:
            code = process.reap()
    if received:
        os.set_inheritable(received[0], False)
        return socket.socket(fileno=received[0])
    if code == errno.EAFNOSUPPORT:
        raise OSError(code, os.strerror(code))
    raise PermissionError(errno.EPERM, f"nsenter exited with code {code}")
