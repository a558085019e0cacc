"""Finds a task's listening sockets, and creates client sockets in its network namespace.

All calls block.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import ctypes
import errno
import os
import socket
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from skep.errors import Retryable
from skep.worker.engine.core.listeners import (
    TASK_DNS,
    Listener,
    choose_addresses,
    decode_listeners,
    encode_query,
    parse_listeners,
)

T = TypeVar("T")

# Servers open their listening sockets early, so these have low descriptor numbers.
DESCRIPTORS_LIMIT = 4096
# Only a task that keeps reopening its sockets reaches this number of cached inodes.
CACHE_LIMIT = 1024

_DATAGRAM_BYTES = 64 * 1024
_NETLINK_SOCK_DIAG = 4
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True, kw_only=True)
class ProbedTask:
    """The network and the processes of a running task."""

    namespace: str
    """Path of the task's network namespace, or "" for the agent's."""
    list_pids: Callable[[], Iterable[int]] | None
    """Lists the task's processes. None if the namespace is dedicated to the task."""
    known_inodes: set[int]
    """A cache of the listening sockets that were found to belong to the task."""


class Descriptor(NamedTuple):
    """A process's file descriptor."""

    pid: int
    number: str

    def read_target(self) -> str:
        """Return what the descriptor refers to, such as "socket:[INODE]". Raises OSError."""
        return os.readlink(f"/proc/{self.pid}/fd/{self.number}")


def open_sockets(task: ProbedTask, port: int) -> dict[str, socket.socket]:
    """Return an unconnected socket for each address at which the task listens on a port.

    Raises:
        Retryable: It cannot be determined whether the task would accept the connection.
        OSError: The namespace cannot be entered, or the node is out of resources.
    """
    return _run_in(task.namespace, lambda: _open_sockets(task, port))


def is_still_listening(task: ProbedTask, port: int, address: str) -> bool:
    """Return whether an address from `open_sockets` still leads only to the same task."""
    listeners = _run_in(task.namespace, lambda: _list_listeners(port))
    return address in choose_addresses(listeners, task.known_inodes)


def list_listeners(task: ProbedTask, port: int) -> list[Listener]:
    """Return all listeners in a task's namespace on a port, or on any port if it is 0."""
    return _run_in(task.namespace, lambda: _list_listeners(port))


def read_listeners(pid: int) -> list[Listener]:
    """Return all listeners in a process's namespace. This is slower, but needs no privileges."""
    with open(f"/proc/{pid}/net/tcp", encoding="ascii") as file:
        listeners = parse_listeners(file)
    # The file does not exist if IPv6 is disabled.
    with contextlib.suppress(FileNotFoundError), open(f"{file.name}6", encoding="ascii") as file:
        listeners += parse_listeners(file)
    return listeners


def _run_in(namespace: str, work: Callable[[], T]) -> T:
    if not namespace or os.path.samefile(namespace, "/proc/thread-self/ns/net"):
        return work()

    def enter_and_work() -> T:
        with open(namespace, "rb", buffering=0) as file:
            if _libc.setns(file.fileno(), _CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return work()

    # Use a temporary thread, because entering a namespace affects the calling thread.
    with concurrent.futures.ThreadPoolExecutor(1, "probe") as thread:
        return thread.submit(enter_and_work).result()


def _open_sockets(task: ProbedTask, port: int) -> dict[str, socket.socket]:
    sockets = {}
    with contextlib.ExitStack() as opened:
        for address in _find_addresses(task, _list_listeners(port), port):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            client = opened.enter_context(socket.socket(family))
            client.setblocking(False)
            try:
                # With IP_FREEBIND, a task can listen on another host's address. Binding to the
                # destination proves that it is local.
                client.bind((address, 0))
            except OSError as error:
                if error.errno not in (errno.EADDRNOTAVAIL, errno.EINVAL):
                    raise
                client.close()
            else:
                sockets[address] = client
        opened.pop_all()
    return sockets


def _list_listeners(port: int) -> list[Listener]:
    """Query the kernel. Reading /proc/net/tcp would scan the whole connection table instead."""
    listeners = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        for family in (socket.AF_INET, socket.AF_INET6):
            kernel.send(encode_query(family, port))
            is_complete = False
            while not is_complete:
                part, is_complete = decode_listeners(kernel.recv(_DATAGRAM_BYTES), port)
                listeners += part
    return listeners


def _find_addresses(task: ProbedTask, listeners: list[Listener], port: int) -> list[str]:
    if task.list_pids is None:
        # The node's DNS server is the only other process that listens in a task's namespace.
        owned = {listener.inode for listener in listeners if listener.address != TASK_DNS}
        return choose_addresses(listeners, owned)
    if not listeners:
        return []
    if addresses := choose_addresses(listeners, task.known_inodes):
        return addresses
    owned = set(find_descriptors(task.list_pids(), {listener.inode for listener in listeners}))
    if len(task.known_inodes) > CACHE_LIMIT:
        task.known_inodes.clear()
    task.known_inodes.update(owned)
    addresses = choose_addresses(listeners, owned)
    if owned and not addresses:
        raise Retryable(f"the task shares port {port} with another process; use a command instead")
    return addresses


def find_descriptors(pids: Iterable[int], inodes: set[int]) -> dict[int, Descriptor]:
    """Return the socket inodes that any of the processes has open, each with a descriptor.

    Raises PermissionError if there are none, but a process could not be inspected.
    """
    inode_by_link = {f"socket:[{inode}]": inode for inode in inodes}
    held: dict[int, Descriptor] = {}
    denied = None
    for pid in pids:
        try:
            links = _read_links(pid)
        except PermissionError as error:
            denied = error
            continue
        for link in links.keys() & inode_by_link.keys():
            held.setdefault(inode_by_link[link], links[link])
        if len(held) == len(inodes):
            break
    if denied is not None and not held:
        raise denied
    return held


def _read_links(pid: int) -> dict[str, Descriptor]:
    """Return a process's descriptors, by their targets."""
    links = {}
    # Processes may exit or close files during the scan.
    gone = (FileNotFoundError, ProcessLookupError)
    with contextlib.suppress(*gone):
        for number in os.listdir(f"/proc/{pid}/fd")[:DESCRIPTORS_LIMIT]:
            with contextlib.suppress(*gone):
                descriptor = Descriptor(pid, number)
                links[descriptor.read_target()] = descriptor
    return links
