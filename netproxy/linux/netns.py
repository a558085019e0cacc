"""Helpers for creating bind-mounted network namespaces and running code inside them.

A thread that enters a namespace is never reused and exits when its work is done. No socket is kept
open, because it would keep a task's namespace and links alive after the task has exited.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import socket
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from skep.runtime.diskwork import open_fd

T = TypeVar("T")
K = TypeVar("K")

CLONE_NEWNET = 0x40000000
MS_BIND, MNT_DETACH = 0x1000, 2
NS_GET_NSTYPE = 0xB703
OWN = Path("/proc/thread-self/ns/net")
SYSCTL = Path("/proc/sys/net")
# A rule update spends most of its time waiting for the kernel (about 16 ms), so it takes this many
# threads to keep a node's cores busy.
PARALLEL_LIMIT = 16

# Loaded once, because the first call into a library is slow.
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int, operation: str) -> None:
    if result != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{operation}: {os.strerror(code)}")


def run_in_thread(work: Callable[[], T]) -> T:
    """Run `work` in a new thread, and return its result or propagate its exception."""
    with ThreadPoolExecutor(1, "netns") as pool:
        return pool.submit(work).result()


def socket_of(user: int, family: socket.AddressFamily, kind: socket.SocketKind) -> socket.socket:
    """Return a socket that firewall and routing rules attribute to this user and group ID.

    A task's firewall may exempt root, as which its VPN runs. Traffic that Skep sends on behalf of
    other processes must not have that exemption. Raises OSError.
    """
    # Unlike setuid(2) in the C library, these calls affect only the calling thread.
    group_before, user_before = _libc.setfsgid(user), _libc.setfsuid(user)
    try:
        return socket.socket(family, kind)
    finally:
        _libc.setfsuid(user_before)
        _libc.setfsgid(group_before)


def run_inside(namespace: Path | str | None, work: Callable[[], T]) -> T:
    """Run `work` in the given namespace, or in the caller's namespace if it is None.

    Raises:
        OSError: The namespace cannot be entered.
    """
    if namespace is None:
        return work()

    def enter_and_work() -> T:
        enter(namespace)
        return work()

    return run_in_thread(enter_and_work)


def run_in_new(work: Callable[[], T], path: Path | None = None) -> T:
    """Run `work` in a new namespace, which persists only if it is mounted at `path`.

    The file may already exist if a previous process died before mounting the namespace on it.

    Raises:
        OSError: The namespace cannot be created or mounted.
    """
    if path is not None:
        os.close(os.open(path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o444))

    def create_and_run() -> T:
        _check(_libc.unshare(CLONE_NEWNET), "create network namespace")
        if path is not None:
            source, target = os.fsencode(OWN), os.fsencode(path)
            _check(_libc.mount(source, target, b"none", MS_BIND, None), f"mount on {path}")
        return work()

    return run_in_thread(create_and_run)


def run_each(jobs: Iterable[tuple[K, Callable[[], T]]]) -> list[tuple[K, T]]:
    """Run jobs in parallel and return their results in order. Jobs must not raise."""
    listed = list(jobs)
    if len(listed) < 2:
        return [(key, job()) for key, job in listed]
    with ThreadPoolExecutor(min(PARALLEL_LIMIT, len(listed)), "namespaces") as pool:
        return list(pool.map(lambda job: (job[0], job[1]()), listed))


def enter(path: Path | str) -> None:
    """Permanently move the calling thread into a namespace. Raises OSError on failure."""
    with open_namespace(path) as fd:
        _check(_libc.setns(fd, CLONE_NEWNET), f"enter {path}")


def open_namespace(path: Path | str) -> contextlib.AbstractContextManager[int]:
    """Open a namespace file and yield its descriptor. Raises OSError on failure."""
    return open_fd(path, os.O_RDONLY)


def is_namespace(path: Path) -> bool:
    """Return whether a network namespace is mounted at `path`."""
    try:
        with open_namespace(path) as fd:
            return fcntl.ioctl(fd, NS_GET_NSTYPE) == CLONE_NEWNET
    except OSError:
        return False  # The file does not exist or is a regular file.


def remove(path: Path) -> None:
    """Unmount a namespace and delete its file, if they exist.

    The namespace itself is destroyed once no process or socket uses it.

    Raises:
        OSError: The namespace could not be unmounted or the file could not be deleted.
    """
    while _libc.umount2(os.fsencode(path), MNT_DETACH) == 0:
        pass  # It may have been mounted more than once.
    code = ctypes.get_errno()
    if code not in (errno.EINVAL, errno.ENOENT):
        raise OSError(code, f"unmount {path}: {os.strerror(code)}")
    path.unlink(missing_ok=True)


def sysctl(name: str, value: int) -> None:
    """Set a sysctl, such as "ipv4/ip_forward", in the calling thread's namespace.

    A sysctl that does not exist is skipped, because the kernel then lacks the feature it controls.

    Raises:
        OSError: The value could not be written.
    """
    with contextlib.suppress(FileNotFoundError):
        (SYSCTL / name).write_text(str(value))


def reuse_ports() -> None:
    """Allow TIME_WAIT ports in the calling thread's namespace to be reused after one second.

    With the default of one minute, a client that opens a connection per request runs out of ports
    after 28,000 requests to one task. Both ends use TCP timestamps to detect old packets. By
    default, Linux allows this only for loopback addresses.

    Raises:
        OSError: The sysctl could not be written.
    """
    sysctl("ipv4/tcp_tw_reuse", 1)
