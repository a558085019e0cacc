"""Low-level socket operations for the relay workers.

Every socket is configured to close with an RST (accepted sockets inherit this), and is switched
back only for a graceful close. If the process is killed, the kernel therefore resets all
connections; a FIN would make a partial response look complete.

Sockets are raw `_socket` objects without the standard library's wrapper, because a connection takes
about twenty system calls and each one counts. Accepted sockets stay in blocking mode, which saves
another call, and every read and write passes MSG_DONTWAIT.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import socket
import struct

from skep.domain.address import Address

DONT_WAIT = socket.MSG_DONTWAIT
# The kernel's default net.core.somaxconn. Bursts queue in the kernel rather than in Python.
BACKLOG = 4096
_Socket = socket.SocketType
_BY_RESET = struct.pack("ii", 1, 0)
# The standard library's setsockopt is three times slower for a struct than for an integer, which
# adds 5% to the cost of a connection. Using ctypes with preallocated structs avoids that.
_libc_setsockopt = ctypes.PyDLL(None).setsockopt
_LINGERS = (ctypes.create_string_buffer(_BY_RESET, 8), ctypes.create_string_buffer(8))
_RESET_AT, _ORDERLY_AT = (ctypes.c_void_p(ctypes.addressof(each)) for each in _LINGERS)
_CONNECTING = int(socket.SOCK_STREAM) | int(socket.SOCK_NONBLOCK) | int(socket.SOCK_CLOEXEC)
_STREAM = int(socket.SOCK_STREAM)
_INET, _INET6 = int(socket.AF_INET), int(socket.AF_INET6)
_TCP, _IP, _SOL = int(socket.IPPROTO_TCP), int(socket.IPPROTO_IP), int(socket.SOL_SOCKET)
_NODELAY, _LINGER = int(socket.TCP_NODELAY), int(socket.SO_LINGER)
_QUICKACK = int(socket.TCP_QUICKACK)
# Defers choosing the source port until connect, which avoids running out of ephemeral ports.
_IP_BIND_ADDRESS_NO_PORT = 24
_IN_PROGRESS, _IS_CONNECTED = errno.EINPROGRESS, errno.EISCONN
_MAY_CONNECT = frozenset((0, errno.EISCONN, errno.EALREADY, errno.EINPROGRESS))
# Detects a dead peer within two minutes. Idle peers respond to keepalives, so live connections are
# never closed.
KEEPALIVE_IDLE_S = 60
_KEEPALIVE = (
    (_TCP, int(socket.TCP_KEEPIDLE), KEEPALIVE_IDLE_S),
    (_TCP, int(socket.TCP_KEEPINTVL), 15),
    (_TCP, int(socket.TCP_KEEPCNT), 4),
    (_SOL, int(socket.SO_KEEPALIVE), 1),
)


def set_inherited(listener: socket.SocketType) -> None:
    """Set the options that accepted sockets inherit."""
    listener.setsockopt(_TCP, _NODELAY, 1)
    listener.setsockopt(_SOL, _LINGER, _BY_RESET)
    set_keepalive(listener)


def set_keepalive(sock: socket.SocketType) -> None:
    """Enable TCP keepalive to detect a dead peer."""
    for level, option, value in _KEEPALIVE:
        sock.setsockopt(level, option, value)


def accept(listener: socket.SocketType) -> tuple[socket.SocketType, Address]:
    """Accept a client and return its blocking socket and address. Raises OSError on failure."""
    fd, peer = listener._accept()  # type: ignore[attr-defined]
    return _Socket(_INET if len(peer) == 2 else _INET6, _STREAM, 0, fd), peer[:2]


def start_connect(address: Address, source: str) -> tuple[socket.SocketType, bool]:
    """Start connecting, and return the socket and whether it is already connected.

    Raises:
        OSError: The connection failed immediately.
    """
    connecting = _new_socket()
    try:
        result = _connect(connecting, address, source)
        if result == _IN_PROGRESS:
            # A local connection is usually established by now. Checking with a second call saves a
            # loop iteration.
            result = connecting.connect_ex(address)
        _check(result)
    except BaseException:
        connecting.close()
        raise
    return connecting, result == 0 or result == _IS_CONNECTED


def connect_with(
    address: Address, source: str, first: bytes
) -> tuple[socket.SocketType, int | None]:
    """Start connecting and try to send `first`, returning the socket and the bytes sent.

    The count is None if the socket is not connected yet. The caller must then send `first`, because
    the last packet of the handshake is delayed until there is data.
    """
    connecting = _new_socket()
    try:
        connecting.setsockopt(_TCP, _QUICKACK, 0)
        _check(_connect(connecting, address, source))
        try:
            return connecting, connecting.send(first, DONT_WAIT)
        except BlockingIOError:
            return connecting, None
    except BaseException:
        connecting.close()
        raise


def is_connected(connecting: socket.SocketType, address: Address) -> bool:
    """Return whether a pending connect has succeeded. Raises OSError if it has failed."""
    result = connecting.connect_ex(address)
    _check(result)
    return result == 0 or result == _IS_CONNECTED


def push(connected: socket.SocketType) -> None:
    """Flush data delayed by MSG_MORE. Errors are reported by the next operation."""
    with contextlib.suppress(OSError):
        connected.setsockopt(_TCP, _NODELAY, 1)


def close_by_reset(connected: socket.SocketType) -> None:
    """Close with an RST, which is the default for all relay sockets."""
    connected.close()


def close_orderly(connected: socket.SocketType) -> None:
    """Close with a FIN after all written data has been sent."""
    _libc_setsockopt(connected.fileno(), _SOL, _LINGER, _ORDERLY_AT, 8)
    connected.close()


def _new_socket() -> socket.SocketType:
    connecting = _Socket(_INET, _CONNECTING)
    connecting.setsockopt(_TCP, _NODELAY, 1)
    _libc_setsockopt(connecting.fileno(), _SOL, _LINGER, _RESET_AT, 8)
    return connecting


def _connect(connecting: socket.SocketType, address: Address, source: str) -> int:
    # The kernel picks 127.0.0.1 by default, so skipping the bind saves two calls.
    if source not in ("", "127.0.0.1"):
        connecting.setsockopt(_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
        connecting.bind((source, 0))
    return connecting.connect_ex(address)


def _check(result: int) -> None:
    if result not in _MAY_CONNECT:
        raise OSError(result, os.strerror(result))
