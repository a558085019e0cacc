"""A service that runs `tests/support/netpeer.py`, and clients for its published port."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

from tests.support import netpeer
from tests.support.netns import Host

PORT, TARGET = 8100, 7000
TRANSFER_BYTES = 200_000


def peer_service(**keys: Any) -> dict[str, Any]:
    """Return a global process service that is published on `PORT`. `keys` override its keys."""
    # The task's user may not have access to the repository.
    source = Path(netpeer.__file__).read_text().replace("$", "$$")
    return {
        "command": ["/usr/bin/python3", "-S", "-c", source, str(TARGET)],
        "ports": [f"{PORT}:{TARGET}"],
        "deploy": {"mode": "global"},
        **keys,
    }


def download(client: Host, address: str, port: int = PORT, timeout_s: float = 10.0) -> str:
    """Download `TRANSFER_BYTES` from a published port, and return the name of the task's node.

    Raises:
        OSError: The connection failed or stalled.
    """
    with client.call(lambda: socket.create_connection((address, port), timeout_s)) as connection:
        node = netpeer.hello(connection)[1]
        connection.sendall(f"source {TRANSFER_BYTES}\n".encode())
        with connection.makefile("rb") as stream:
            if stream.read() != b"".join(netpeer.pattern(TRANSFER_BYTES)):
                raise ConnectionResetError("the response is incomplete")
    return node
