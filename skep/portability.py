"""The differences between the client's platforms: Linux, macOS and Windows.

No other module of the client checks the platform. The CLI loads this module on every run, so it
must not import anything slow.
"""

from __future__ import annotations

import os
import stat
import sys

_IS_WINDOWS = sys.platform == "win32"


def create_socket_directory() -> str:
    """Return a directory for Unix sockets that only this user can enter, or "" if there is none.

    Its path is short, because that of a socket is limited to about 100 bytes. OpenSSH for Windows
    can neither share connections nor forward Unix sockets.
    """
    if _IS_WINDOWS:
        return ""
    path = f"{os.environ.get('XDG_RUNTIME_DIR') or '/tmp'}/skep-{os.geteuid()}"
    try:
        os.makedirs(path, mode=0o700, exist_ok=True)
        status = os.lstat(path)
    except OSError:
        return ""
    is_private = status.st_uid == os.geteuid() and status.st_mode == stat.S_IFDIR | 0o700
    return path if is_private else ""


def try_lock(descriptor: int) -> bool:
    """Lock a file in the socket directory until it is closed. Return False if it is locked."""
    import fcntl

    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
