"""Safely opens pidfds for PIDs that may be stale."""

from __future__ import annotations

import errno

from skep.runtime import syscalls

# The PID is unused, or now belongs to a thread of another process. For a thread, newer kernels
# return ENOENT and older kernels EINVAL. An invalid PID from a corrupt record also gives EINVAL.
_GONE = (errno.ESRCH, errno.ENOENT, errno.EINVAL)


def open_process(pid: int) -> int | None:
    """Return a pidfd for a process, or None if it does not exist.

    The caller must verify that it is still the expected process, and close the pidfd.
    """
    try:
        return syscalls.pidfd_open(pid)
    except OSError as error:
        if error.errno not in _GONE:
            raise
        return None
