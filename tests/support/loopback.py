"""An address for servers that mustn't collide with those of other tests and benchmarks."""

from __future__ import annotations

import os

# Second bytes that a local cluster uses only with more than eight nodes.
FIRST, COUNT = 201, 23


def own_host() -> str:
    """A loopback address of this process alone: its last bytes are those of the pid."""
    pid = os.getpid()
    return f"127.{FIRST + (pid >> 16) % COUNT}.{pid >> 8 & 255}.{pid & 255}"
