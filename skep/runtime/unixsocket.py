"""Unix sockets that support long paths and are private to the current user."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from skep.runtime.diskwork import open_fd

# Options for asyncio servers. Python 3.13 and later would otherwise remove the path that the socket
# was bound with, which is a short alias that is no longer valid.
KEEP_PATH: dict[str, Any] = {"cleanup_socket": False} if sys.version_info >= (3, 13) else {}


def bind(path: Path) -> socket.socket:
    """Bind a Unix socket to `path`, replacing any existing socket.

    Only the current user and root can connect to it. Raises OSError on failure.
    """
    path.unlink(missing_ok=True)
    sock = socket.socket(socket.AF_UNIX)
    try:
        with short_path(path) as short:
            sock.bind(short)
            os.chmod(short, 0o600)
    except OSError:
        sock.close()
        raise
    return sock


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield a short alias for a socket path, because Linux limits these paths to 107 bytes.

    The alias is valid only in this process and inside the `with` block.

    Raises:
        OSError: The parent directory does not exist.
    """
    with open_fd(path.parent, os.O_PATH | os.O_DIRECTORY) as directory_fd:
        yield f"/proc/self/fd/{directory_fd}/{path.name}"
