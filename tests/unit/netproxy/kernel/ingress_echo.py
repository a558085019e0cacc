"""A task that sends back what it gets, and its clients."""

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
NO_ANSWER_S = 0.3


class Echo:
    """A task's program that sends back whatever it gets, by TCP and UDP."""

    def __init__(self, namespace: Path) -> None:
        self._listener = run_in(namespace, socket.create_server, ("0.0.0.0", ECHO_PORT))
        self._datagrams = run_in(namespace, socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
        self._datagrams.bind(("0.0.0.0", ECHO_PORT))
        self._threads = [threading.Thread(target=w) for w in (self._accept, self._answer)]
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
                connected, _ = self._listener.accept()
                self._threads.append(threading.Thread(target=self._echo, args=(connected,)))
                self._threads[-1].start()

    def _echo(self, connected: socket.socket) -> None:
        with connected, contextlib.suppress(OSError):
            while data := connected.recv(LARGE):
                connected.sendall(data)

    def _answer(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                data, peer = self._datagrams.recvfrom(LARGE)
                if not data:
                    return
                self._datagrams.sendto(data, peer)


def connect(cluster: Cluster, node: str = "n1", own_port: int = 0) -> socket.socket:
    """A client's connection to the published port by this node."""

    def work() -> socket.socket:
        made = socket.socket()
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.settimeout(DEADLINE_S)
        made.bind((cluster.address(CLIENT), own_port))
        made.connect((cluster.address(node), PORT))
        return made

    return run_in(cluster.client, work)


def says(connected: socket.socket, text: bytes = b"some text") -> bool:
    """Whether the text comes back."""
    try:
        connected.sendall(text)
        answer = b""
        while len(answer) < len(text):
            if not (data := connected.recv(LARGE)):
                return False
            answer += data
        return answer == text
    except OSError:
        return False
