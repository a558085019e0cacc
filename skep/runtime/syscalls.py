"""Linux system calls that some builds of Python lack, whatever the kernel supports.

See findings/conda-python-missing-syscalls.sh. Functions raise OSError on failure, and the
descriptors that they return are not inherited. The module can be imported on any system.
"""

from __future__ import annotations

import ctypes
import errno
import functools
import os

# These numbers are the same on amd64 and arm64. glibc has wrappers only since version 2.36.
PIDFD_SEND_SIGNAL, PIDFD_OPEN = 424, 434
_MFD_CLOEXEC = 1


def memfd_create(name: str) -> int:
    """Return a descriptor for a new file in memory. The name only appears in /proc."""
    return _check(_load_libc().memfd_create(os.fsencode(name), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a descriptor for a process, which becomes readable when the process exits."""
    if ctypes.c_int(pid).value != pid:  # ctypes would truncate it to the PID of another process.
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    return _check(_load_libc().syscall(PIDFD_OPEN, pid, 0))


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to a process. Raises ProcessLookupError if it has been reaped."""
    _check(_load_libc().syscall(PIDFD_SEND_SIGNAL, pidfd, number, None, 0))


@functools.cache
def _load_libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
