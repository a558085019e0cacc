"""Ports for servers that cannot be given a listening socket."""

from __future__ import annotations

import contextlib
import random
import socket

# Any outgoing connection could take an ephemeral port before the server binds it. These are below
# that range, and between the port of GlusterFS and those that Skep publishes.
_CANDIDATES = range(25_000, 30_000)


def find_free_ports(count: int, host: str = "127.0.0.1") -> list[int]:
    """Return distinct TCP ports that are currently free on `host`."""
    ports: set[int] = set()
    # Tests may have seeded the global generator, in several processes alike.
    for port in random.SystemRandom().sample(_CANDIDATES, count + 100):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((host, port))
            ports.add(port)
        if len(ports) == count:
            return list(ports)
    raise OSError(f"no free port on {host}")


def find_free_port() -> int:
    """Return a loopback port that is currently free."""
    return find_free_ports(1)[0]
