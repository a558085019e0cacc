"""Attributes loopback connections to the tasks that opened them, in the relay data plane.

All tasks share one network namespace there, and connect from the same address. A connection is
therefore traced to its process. A task's processes are the descendants of its shim, whose command
line contains the task's directory.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Container, Iterator, Sequence
from pathlib import Path

from skep.domain.messages.attach import ROUTER_SOCKET
from skep.netproxy.linux.connections import Connection, has_work, list_connections

_PROC = Path("/proc")
# Every router reads its services from this socket.
_ROUTER_FLAG = f"/proc/self/cwd/{ROUTER_SOCKET}".encode()
_SOCKET = re.compile(r"socket:\[([0-9]+)\]")


def except_from_tasks(
    task_ids: Collection[str], vips: Container[str], connections: Sequence[Connection]
) -> Sequence[Connection]:
    """Return a task's connections, except for those that the given tasks opened.

    `vips` are virtual IPs that lead only to that task. A relayed connection does not reveal its
    client, so the remaining connections are omitted only if the given tasks have at least as many
    busy connections to these addresses. Raises OSError.
    """
    inodes = {inode for pid in _list_processes(task_ids) for inode in _list_sockets(pid)}
    if not inodes:
        return connections
    sockets = list_connections()
    opened = {_ends(sock) for sock in sockets if sock.inode in inodes}
    remaining = [sock for sock in connections if _ends(sock)[::-1] not in opened]
    relayed = sum(
        sock.host in vips and _ends(sock)[::-1] in opened and has_work(sock) is not False
        for sock in sockets
    )
    return remaining if len(remaining) > relayed else ()


def only_from_routers(connections: Sequence[Connection]) -> Sequence[Connection]:
    """Return the connections that an ingress router on this machine opened. Raises OSError."""
    inodes = {inode for pid in _list_routers() for inode in _list_sockets(pid)}
    opened = {_ends(sock) for sock in list_connections() if sock.inode in inodes}
    return [sock for sock in connections if _ends(sock)[::-1] in opened]


def _list_routers() -> Iterator[int]:
    for pid in map(int, filter(str.isdecimal, os.listdir(_PROC))):
        with contextlib.suppress(OSError):  # The process has exited.
            if _ROUTER_FLAG in (_PROC / f"{pid}/cmdline").read_bytes():
                yield pid


def _ends(sock: Connection) -> tuple[tuple[str, int], tuple[str, int]]:
    return (sock.host, sock.port), (sock.remote_host, sock.remote_port)


def _list_processes(task_ids: Collection[str]) -> list[int]:
    """Return the IDs of the tasks' processes."""
    directories = {task_id.encode() for task_id in task_ids}
    children: dict[int, list[int]] = {}
    pids = []
    for pid in map(int, filter(str.isdecimal, os.listdir(_PROC) if task_ids else ())):
        with contextlib.suppress(OSError):  # The process has exited.
            # The command name precedes the state and the parent, and may contain any character.
            parent = (_PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()[1]
            if directories.isdisjoint((_PROC / f"{pid}/cmdline").read_bytes().split(b"/")):
                children.setdefault(int(parent), []).append(pid)
            else:
                pids.append(pid)
    for pid in pids:
        pids.extend(children.pop(pid, ()))
    return pids


def _list_sockets(pid: int) -> Iterator[int]:
    """Yield the inodes of a process's sockets, unless it has exited or belongs to another user."""
    with contextlib.suppress(OSError):
        for descriptor in tuple((_PROC / f"{pid}/fd").iterdir()):
            with contextlib.suppress(OSError):
                if match := _SOCKET.fullmatch(os.readlink(descriptor)):
                    yield int(match[1])
