"""A loopback address for servers that must not collide with other tests and benchmarks."""

from __future__ import annotations

import os

# Values of the second octet that a local cluster only uses if it has more than eight nodes.
FIRST, COUNT = 201, 23


def own_host() -> str:
    """Return a loopback address that is unique to this process, derived from its PID."""
    pid = os.getpid()
    return f"127.{FIRST + (pid >> 16) % COUNT}.{pid >> 8 & 255}.{pid & 255}"
