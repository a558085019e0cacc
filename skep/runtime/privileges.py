"""Drops the privileges of a process before it reads untrusted input.

Imports are kept to a minimum, because the helper processes on every node use this module.
"""

from __future__ import annotations

import ctypes
import logging
import os
import struct
from collections.abc import Iterable

log = logging.getLogger(__name__)

_PR_SET_DUMPABLE, _PR_CAPBSET_READ, _PR_CAPBSET_DROP, _PR_SET_NO_NEW_PRIVS = 4, 23, 24, 38
_CAPABILITY_VERSION, _CAPABILITY_BITS = 0x20080522, 64


def drop_privileges(uid: int) -> None:
    """Permanently give up all capabilities and, if this process is root, switch to `uid`.

    The group ID becomes `uid` too. Call this after importing every module that the process needs,
    because the new user may be unable to read them, and before starting threads, because each
    thread has separate capabilities.

    Root cannot switch users in some containers. It then only loses its capabilities, and a warning
    is logged.

    Raises:
        OSError: The capabilities could not be dropped.
    """
    libc = ctypes.CDLL(None, use_errno=True)

    def prctl(option: int, value: int) -> int:
        return int(libc.prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))))

    _check(prctl(_PR_SET_NO_NEW_PRIVS, 1))
    if os.geteuid() == 0:
        os.chdir("/")
        # This requires CAP_SETPCAP. Without it, no_new_privs still rules out every capability.
        for capability in range(_CAPABILITY_BITS):
            if prctl(_PR_CAPBSET_READ, capability) == 1:
                prctl(_PR_CAPBSET_DROP, capability)
        try:
            os.setgroups(())
            os.setresgid(uid, uid, uid)
            os.setresuid(uid, uid, uid)
        except OSError as error:
            log.warning("user=root why='cannot switch to uid %d: %s'", uid, error.strerror)
        # A container may run with the same ID, and must not be able to trace this process.
        _check(prctl(_PR_SET_DUMPABLE, 0))
    header = ctypes.create_string_buffer(struct.pack("Ii", _CAPABILITY_VERSION, 0))
    _check(libc.capset(header, bytes(24)))


def limit_capabilities(names: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the options of setpriv(1) that leave a command with exactly these capabilities.

    They work for any user that the command runs as. The caller needs CAP_SETPCAP. `names` are in
    lowercase and have no prefix, such as "net_admin".
    """
    sets = ",".join(("-all", *(f"+{name}" for name in names)))
    options = ("--bounding-set", "--inh-caps", "--ambient-caps")
    return (*(f"{option}={sets}" for option in options), "--no-new-privs")


def _check(result: int) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"cannot drop privileges: {os.strerror(number)}")
