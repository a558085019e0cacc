"""Drops the privileges of a process before it reads untrusted input.

Imports are kept to a minimum, because the helper processes on every node use this module.
"""

from __future__ import annotations

import array  # noqa: F401 (socket.recv_fds imports it on first use, which can be too late)
import logging
import os
from collections.abc import Iterable

from skep.runtime.confinement import kernel

log = logging.getLogger(__name__)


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
    if os.geteuid() == 0:
        os.chdir("/")
        try:
            kernel.drop_privileges(uid)
        except OSError as error:
            log.warning("user=root why='cannot switch to uid %d: %s'", uid, error.strerror)
        # A container may run with the same ID, and must not be able to trace this process.
        kernel.deny_tracing()
    kernel.drop_privileges(None)


def limit_capabilities(names: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the options of setpriv(1) that leave a command with exactly these capabilities.

    They work for any user that the command runs as. The caller needs CAP_SETPCAP. `names` are in
    lowercase and have no prefix, such as "net_admin".
    """
    sets = ",".join(("-all", *(f"+{name}" for name in names)))
    options = ("--bounding-set", "--inh-caps", "--ambient-caps")
    return (*(f"{option}={sets}" for option in options), "--no-new-privs")
