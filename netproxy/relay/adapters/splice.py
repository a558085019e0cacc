"""Zero-copy transfer of bulk data between two sockets, using splice and a kernel pipe.

On loopback this uses a third less CPU time per byte than recv and send. A pipe needs two more file
descriptors, so it is used only for directions that have transferred a lot of data in large chunks.
"""

from __future__ import annotations

import contextlib
import fcntl
import os

from skep.netproxy.relay.core.pipe import CHUNK_BYTES

_FLAGS = os.SPLICE_F_NONBLOCK | os.SPLICE_F_MOVE
# Maximum number of idle pipes in the pool. Creating one costs as much as transferring 100 KB.
SPARE_LIMIT = 16


class SplicePipe:
    """A kernel pipe that currently contains `held` bytes.

    It is filled only when empty, so a fill that would block means that the socket has no data.
    """

    __slots__ = ("_in", "_out", "held")

    def __init__(self) -> None:
        """Create the pipe. Raises OSError if the open file limit has been reached."""
        self._out, self._in = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self.held = 0
        # Unprivileged users are limited to a few large pipes.
        with contextlib.suppress(OSError):
            fcntl.fcntl(self._in, fcntl.F_SETPIPE_SZ, CHUNK_BYTES)

    def fill(self, source: int) -> int:
        """Splice from a socket into the pipe, and return the byte count (0 at EOF).

        Raises:
            BlockingIOError: No data is available.
            OSError: The socket failed.
        """
        assert not self.held
        self.held = os.splice(source, self._in, CHUNK_BYTES, flags=_FLAGS)
        return self.held

    def drain(self, sink: int) -> bool:
        """Splice from the pipe into a socket, and return whether the pipe is now empty.

        Raises:
            OSError: The socket failed.
        """
        try:
            self.held -= os.splice(self._out, sink, self.held, flags=_FLAGS)
        except BlockingIOError:
            return False
        return not self.held

    def close(self) -> None:
        """Close the pipe and discard its data."""
        os.close(self._in)
        os.close(self._out)


class PipePool:
    """A per-process pool of idle splice pipes."""

    def __init__(self) -> None:
        self._spare: list[SplicePipe] = []

    def acquire(self) -> SplicePipe | None:
        """Return an empty pipe, or None if the open file limit has been reached."""
        if self._spare:
            return self._spare.pop()
        try:
            return SplicePipe()
        except OSError:
            return None

    def release(self, pipe: SplicePipe) -> None:
        """Return a pipe to the pool, or close it if it contains data or the pool is full."""
        if pipe.held or len(self._spare) >= SPARE_LIMIT:
            pipe.close()
        else:
            self._spare.append(pipe)
