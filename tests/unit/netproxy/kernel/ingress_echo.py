"""An echo server for tasks, and client helpers for it."""

from __future__ import annotations

import contextlib
import socket
import threading
from pathlib import Path

from tests.support.netns import run_in
from tests.unit.netproxy.kernel.ingress_cluster import PORT, Cluster
from tests.unit.netproxy.kernel.ingress_lab import CLIENT, DEADLINE_S

LARGE = 100_000
ECHO_PORT = 81
NO_RESPONSE_TIMEOUT_S = 0.3


class Echo:
    """A TCP and UDP echo server in a task's namespace."""

    def __init__(self, namespace: Path) -> None:
        self._listener = run_in(namespace, socket.create_server, ("0.0.0.0", ECHO_PORT))
        self._datagrams = run_in(namespace, socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
        self._datagrams.bind(("0.0.0.0", ECHO_PORT))
        self._threads = [threading.Thread(target=w) for w in (self._accept, self._echo_datagrams)]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        with contextlib.suppress(OSError):
            self._datagrams.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        self._listener.close()
        self._datagrams.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                self._threads.append(threading.Thread(target=self._echo, args=(connection,)))
                self._threads[-1].start()

    def _echo(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            while data := connection.recv(LARGE):
                connection.sendall(data)

    def _echo_datagrams(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                data, peer = self._datagrams.recvfrom(LARGE)
                if not data:
                    return
                self._datagrams.sendto(data, peer)


def connect(cluster: Cluster, node: str = "n1", source_port: int = 0) -> socket.socket:
    """Connect the client to the published port through the given node."""

    def work() -> socket.socket:
        sock = socket.socket()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.settimeout(DEADLINE_S)
        sock.bind((cluster.address(CLIENT), source_port))
        sock.connect((cluster.address(node), PORT))
        return sock

    return run_in(cluster.client, work)


def echoes(connection: socket.socket, text: bytes = b"some text") -> bool:
    """Return whether the connection echoes the text."""
    try:
        connection.sendall(text)
        response = b""
        while len(response) < len(text):
            if not (data := connection.recv(LARGE)):
                return False
            response += data
        return response == text
    except OSError:
        return False
