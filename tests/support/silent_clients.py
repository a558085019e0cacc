"""Connections that never send anything, for tests of a listener's limit."""

from __future__ import annotations

import contextlib
import socket

from skep.rpc.admission import UNAUTHENTICATED_LIMIT, UNAUTHENTICATED_TIMEOUT_S


def overfill(port: int, limit: int = UNAUTHENTICATED_LIMIT) -> None:
    """Exceed a loopback listener's limit by one, and assert that it drops the oldest connection."""
    address, timeout_s = ("127.0.0.1", port), UNAUTHENTICATED_TIMEOUT_S / 2
    with contextlib.ExitStack() as stack:
        oldest = stack.enter_context(socket.create_connection(address, timeout_s))
        for _ in range(limit):
            stack.enter_context(socket.create_connection(address, timeout_s))
        assert oldest.recv(1) == b""
