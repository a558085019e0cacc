"""A dependent that sends continuously, and keeps doing so for a while after its stop signal.

Every message contains the canary and an ID of this process. Port 8000 responds with that ID if the
service `peer` is reachable through its virtual IP.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable

PERIOD_S, TIMEOUT_S, STOP_DELAY_S = 0.05, 1.0, 1.0


def repeat(work: Callable[[], object]) -> None:
    """Call a function forever, regardless of network errors."""
    while True:
        with contextlib.suppress(OSError):
            work()
        time.sleep(PERIOD_S)


def main(canary: str, host: str, port: str) -> None:
    """Send to an address until the process is stopped."""
    own_id, destination = secrets.token_hex(4), (host, int(port))
    numbers = itertools.count()
    listener = socket.create_server(("", 8000))
    # The stack publishes this port, as that of a BitTorrent client would.
    published = socket.socket(type=socket.SOCK_DGRAM)
    published.bind(("", 6881))

    def send_udp() -> None:
        published.sendto(f"{canary}-udp-{own_id}".encode(), destination)

    def send_tcp() -> None:
        with socket.create_connection(destination, TIMEOUT_S) as connection:
            connection.sendall(f"{canary}-tcp-{own_id}".encode())

    def look_up() -> None:
        socket.gethostbyname(f"{canary}-dns-{own_id}.n{next(numbers)}.example")

    def serve() -> None:
        with listener.accept()[0] as client, socket.create_connection(("peer", 80), TIMEOUT_S):
            # A client that is cut off after its handshake must not block the others.
            client.settimeout(TIMEOUT_S)
            client.recv(1)
            client.sendall(own_id.encode())

    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    for work in (send_udp, send_tcp, look_up, serve):
        threading.Thread(target=repeat, args=(work,), daemon=True).start()
    signal.sigwait([signal.SIGTERM])
    time.sleep(STOP_DELAY_S)
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
