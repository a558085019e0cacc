"""A stand-in for a task: joins a cgroup and executes commands from stdin.

Run it as `python task.py CGROUP` in a network namespace. Each command is a JSON list of a function
name and its arguments, and each response is a line of JSON. It does not import Skep, so that it
starts quickly.
"""

from __future__ import annotations

import json
import os
import select
import socket
import struct
import sys
import threading
import time
from typing import Any

TIMEOUT_S = 5

sockets: dict[str | int, socket.socket] = {}
connected: set[str] = set()
open_connections: list[socket.socket] = []


def cookie() -> int:
    """Return the cookie of this network namespace."""
    with socket.socket() as sock:
        return int.from_bytes(sock.getsockopt(socket.SOL_SOCKET, 71, 8), "little")


def serve(addresses: list[str], port: int) -> None:
    """Reply to each connection and datagram with the address it reached, and to data with "ok"."""
    listeners: dict[int, str] = {}
    for address in addresses:
        tcp, udp = socket.create_server((address, port), backlog=4096), socket.socket(type=2)
        udp.bind((address, port))
        tcp.setblocking(False)
        udp.setblocking(False)
        listeners[tcp.fileno()] = listeners[udp.fileno()] = address
        sockets.update({tcp.fileno(): tcp, udp.fileno(): udp})
    threading.Thread(target=_serve, args=(listeners,), daemon=True).start()


def _serve(listeners: dict[int, str]) -> None:
    poll, connections = select.epoll(), dict[int, socket.socket]()
    for fd in listeners:
        poll.register(fd, select.EPOLLIN)
    while True:
        for fd, _ in poll.poll():
            try:
                if fd in connections:
                    _acknowledge(connections, fd)
                elif sockets[fd].type == socket.SOCK_DGRAM:
                    _, peer = sockets[fd].recvfrom(100)
                    sockets[fd].sendto(listeners[fd].encode(), peer)
                else:
                    accepted, _ = sockets[fd].accept()
                    connections[accepted.fileno()] = accepted
                    poll.register(accepted.fileno(), select.EPOLLIN)
                    accepted.sendall(listeners[fd].encode())
            except OSError:
                pass  # the peer disconnected


def _acknowledge(connections: dict[int, socket.socket], fd: int) -> None:
    try:
        data = connections[fd].recv(100)
    except OSError:
        data = b""
    if data:
        connections[fd].sendall(b"ok")
    else:
        connections.pop(fd).close()


def connect(address: str, port: int, times: int = 1, family: int = socket.AF_INET) -> list[Any]:
    """Connect and disconnect `times` times.

    Each result is [responding server, getpeername address] or the name of an error.
    """
    results = []
    for _ in range(times):
        with socket.socket(family) as sock:
            results.append(_try_connect(sock, address, port))
    return results


def _try_connect(sock: socket.socket, address: str, port: int) -> list[str] | str:
    sock.settimeout(TIMEOUT_S)
    try:
        sock.connect((address, port))
        return [sock.recv(100).decode(), sock.getpeername()[0]]
    except OSError as error:
        return type(error).__name__


def probe(address: str, port: int) -> str:
    """Start a non-blocking connect and return the name of its immediate error, if any."""
    with socket.socket() as sock:
        sock.setblocking(False)
        try:
            sock.connect((address, port))
        except OSError as error:
            return type(error).__name__
    return ""


def keep(address: str, port: int) -> str:
    """Open a connection and keep it for `talk`."""
    open_connections.append(socket.create_connection((address, port), TIMEOUT_S))
    return open_connections[-1].recv(100).decode()


def talk() -> list[str]:
    """Send a request on every connection opened by `keep` and return the responses."""
    for sock in open_connections:
        sock.sendall(b"?")
    return [sock.recv(100).decode() for sock in open_connections]


def loop(address: str, port: int, times: int) -> list[list[Any]]:
    """Like `connect`, but each result is [start, end, server], using the monotonic clock."""
    results: list[list[Any]] = []
    for _ in range(times):
        started_at_ns = time.monotonic_ns()
        with socket.socket() as sock:
            # Close with a reset; otherwise TIME_WAIT would exhaust the ports.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            result = _try_connect(sock, address, port)
        server = result if isinstance(result, str) else result[0]
        results.append([started_at_ns, time.monotonic_ns(), server])
        if server == result:
            break  # stop at the first error
    return results


def udp(
    name: str, address: str, port: int, is_connected: bool = False, family: int = socket.AF_INET
) -> list[str] | str:
    """Send a datagram from the named socket and return [responding server, response source]."""
    if name not in sockets:
        sockets[name] = socket.socket(family, socket.SOCK_DGRAM)
        sockets[name].settimeout(TIMEOUT_S)
    sock = sockets[name]
    try:
        if is_connected and name not in connected:
            sock.connect((address, port))
            connected.add(name)
        if is_connected:
            sock.send(b"?")
        else:
            sock.sendto(b"?", (address, port))
        data, source = sock.recvfrom(100)
        return [data.decode(), source[0]]
    except OSError as error:
        return type(error).__name__


def main() -> None:
    """Join the cgroup, then execute commands from stdin."""
    if len(sys.argv) > 1:
        with open(os.path.join(sys.argv[1], "cgroup.procs"), "w") as procs:
            procs.write(str(os.getpid()))
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(globals()[name](*arguments)), flush=True)


if __name__ == "__main__":
    main()
