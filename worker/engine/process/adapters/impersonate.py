"""Lets a thread access files with the permissions of a task's user.

Users choose paths, such as working directories and mount targets, that the agent inspects as root.
The agent's responses must not reveal the contents of directories that those users cannot access.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator, Sequence

from skep.errors import Rejected
from skep.worker.engine.process.core.records import UserIds

_libc = ctypes.CDLL(None)
# libc's setgroups() affects all threads, so use the raw system call. The numbers are from the
# kernel's asm/unistd.h.
_SETGROUPS = {"x86_64": 116, "aarch64": 159}.get(os.uname().machine)
# An invalid ID, so the call changes nothing and returns the current ID.
_QUERY_ID = -1


@contextlib.contextmanager
def as_user(user: UserIds | None) -> Iterator[None]:
    """Switch this thread's file system identity to `user` for the duration of the context.

    None keeps the agent's identity. Do not await inside the context.

    Raises:
        Rejected: The user's IDs cannot be used on this node.
    """
    if user is None or os.geteuid() != 0:
        yield
        return
    original_groups = os.getgroups()
    try:
        _set_groups(user.groups)
        _libc.setfsgid(user.gid)
        _libc.setfsuid(user.uid)
        if (_libc.setfsuid(_QUERY_ID), _libc.setfsgid(_QUERY_ID)) != (
            _signed(user.uid),
            _signed(user.gid),
        ):
            raise Rejected(f"cannot run processes as uid {user.uid} on this node")
        yield
    finally:
        _libc.setfsuid(os.geteuid())
        _libc.setfsgid(os.getegid())
        _set_groups(original_groups)


def _set_groups(groups: Sequence[int]) -> None:
    if _SETGROUPS is not None:
        _libc.syscall(_SETGROUPS, len(groups), (ctypes.c_uint32 * len(groups))(*groups))


def _signed(number: int) -> int:
    """Convert an ID to the signed integer that setfsuid(2) and setfsgid(2) return."""
    return ctypes.c_int(number).value
