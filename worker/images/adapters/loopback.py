"""Binds a socket to an engine's loopback address, which may be in another network namespace.

The nodes of a local cluster each have their own namespace, but share the host's engine.
"""

from __future__ import annotations

import concurrent.futures
import ctypes
import os
import socket
import struct

from skep.runtime.diskwork import open_fd

LOOPBACK = "127.0.0.1"
BACKLOG = 128
_CREDENTIALS = struct.Struct("3i")
_CLONE_NEWNET = 0x40000000
_OWN = "/proc/thread-self/ns/net"


def engine_namespace(url: str) -> str:
    """Return the network namespace of the engine at `url` ("unix:///path").

    Returns "" if it is the current namespace. Raises OSError if no engine is listening.
    """
    if not url.startswith("unix://"):
        return ""
    with socket.socket(socket.AF_UNIX) as connected:
        connected.connect(url.removeprefix("unix://"))
        raw = connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    path = f"/proc/{_CREDENTIALS.unpack(raw)[0]}/ns/net"
    try:
        is_own = os.path.samefile(path, _OWN)
    except OSError:
        return ""  # The engine runs in a container, or this process is not root.
    return "" if is_own else path


def bind(namespace: str) -> socket.socket:
    """Return a listening socket on a free port in `namespace`. Raises OSError on failure."""
    if not namespace:
        return _listen()
    # Use a temporary thread, because entering a namespace affects the calling thread.
    with concurrent.futures.ThreadPoolExecutor(1, "images/bind") as thread:
        return thread.submit(_listen_in, namespace).result()


def _listen() -> socket.socket:
    bound = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        bound.bind((LOOPBACK, 0))
        bound.listen(BACKLOG)
    except OSError:
        bound.close()
        raise
    return bound


def _listen_in(namespace: str) -> socket.socket:
    with open_fd(namespace, os.O_RDONLY) as namespace_fd:
        if ctypes.CDLL(None, use_errno=True).setns(namespace_fd, _CLONE_NEWNET) != 0:
            number = ctypes.get_errno()
            raise OSError(number, f"{namespace}: {os.strerror(number)}")
        return _listen()
