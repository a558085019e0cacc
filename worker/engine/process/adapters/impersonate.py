"""Lets a thread look for files with the rights of a task's user.

Users choose paths, such as working folders and places of volumes, which the agent looks at as root.
Its answers must not say what is in folders that are closed to them."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator, Sequence

from skep.errors import Rejected
from skep.worker.engine.process.core.records import UserIds

_libc = ctypes.CDLL(None)
# The C library's own function changes the groups of all threads. Numbers of the kernel's
# asm/unistd.h.
_SETGROUPS = {"x86_64": 116, "aarch64": 159}.get(os.uname().machine)
# No user has it, so the call changes nothing and returns the present id.
_ASK = -1


@contextlib.contextmanager
def as_user(user: UserIds | None) -> Iterator[None]:
    """Gives this thread a user's rights to files until the end; None stands for the agent's own.
    Raises Rejected if this node can't have such a user. Nothing may wait for the loop inside."""
    if user is None or os.geteuid() != 0:
        yield
        return
    own = os.getgroups()
    try:
        _set_groups(user.groups)
        _libc.setfsgid(user.gid)
        _libc.setfsuid(user.uid)
        if (_libc.setfsuid(_ASK), _libc.setfsgid(_ASK)) != (_signed(user.uid), _signed(user.gid)):
            raise Rejected(f"this node can't run processes with user id {user.uid}")
        yield
    finally:
        _libc.setfsuid(os.geteuid())
        _libc.setfsgid(os.getegid())
        _set_groups(own)


def _set_groups(groups: Sequence[int]) -> None:
    if _SETGROUPS is not None:
        _libc.syscall(_SETGROUPS, len(groups), (ctypes.c_uint32 * len(groups))(*groups))


def _signed(number: int) -> int:
    """An id as these calls return it."""
    return ctypes.c_int(number).value
