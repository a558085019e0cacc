"""Measure what unauthenticated connections cost a node, and whether users get in. Requires root.

A client on another machine opens silent connections to one port at a time. While it keeps replacing
them, a client with a node's certificate connects to the same port from that machine's second
address. Then an admin prints a join token, and a new node joins.
"""

from __future__ import annotations

import collections
import contextlib
import json
import re
import resource
import socket
import ssl
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from bench.report import Effort, Row, at_most, run, skipped
from tests.support import netns
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.topology import Topology

SERVER, WORKER, FLOODER, USER = "10.9.0.10", "10.9.0.11", "10.9.0.20", "10.9.0.21"
PORTS = (
    (7417, "web UI", "manager"),
    (7416, "Docker API", "manager"),
    (7413, "manager metrics", "manager"),
    (7414, "agent metrics", "agent"),
    (7415, "netproxy metrics", "netproxy"),
    (7411, "Raft", "manager"),
    (7410, "gRPC", "manager"),
    (7418, "images", "agent"),
)
HTTP_PORTS = range(7413, 7418)
ATTEMPTS = 20
TIMEOUT_S = 10.0


class Lab(NamedTuple):
    """The machines of the benchmark."""

    manager: SupervisedMachine
    client: netns.Host
    worker: SupervisedMachine


class Cost(NamedTuple):
    """What a flood adds to a daemon, and how many clients fail to connect during it."""

    memory_mib: float
    descriptors: int
    failed: int


def main() -> None:
    """Run the benchmark and print its results."""
    run("connections", "measure the cost of unauthenticated connections", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Start a manager, and yield the rows."""
    if reason := netns.unavailable_reason():
        yield skipped("unauthenticated connections", reason)
        return
    count = effort.select(3000, 3000, 300)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with _start_manager() as lab:
        for port, name, daemon in effort.select(PORTS, PORTS, PORTS[:1]):
            cost = _measure_port(lab, (port, daemon), count)
            yield Row(f"{name} ({port}): added memory", "MiB", cost.memory_mib)
            yield Row(f"{name} ({port}): added descriptors", "", cost.descriptors)
            yield at_most(f"{name} ({port}): clients locked out", f"of {ATTEMPTS}", cost.failed, 0)


@contextlib.contextmanager
def _start_manager() -> Iterator[Lab]:
    with tempfile.TemporaryDirectory() as directory:
        topology = Topology(Path(directory))
        try:
            lan, manager = topology.add_switch("lan"), topology.add_machine("m1")
            manager.connect(lan, f"{SERVER}/24", via=FLOODER)
            client = topology.add_host("flood")
            client.connect(lan, f"{FLOODER}/24", f"{USER}/24")
            manager.skep("init")
            worker = topology.add_machine("w1")
            worker.connect(lan, f"{WORKER}/24", via=FLOODER)
            yield Lab(manager, client, worker)
        finally:
            topology.remove()


def _create_context(manager: SupervisedMachine) -> ssl.SSLContext:
    identity = manager.disk / "var/lib/skep-manager/identity"
    context = ssl.create_default_context(cafile=identity / "ca.pem")
    context.check_hostname = False
    context.load_cert_chain(identity / "cert.pem", identity / "key.pem")
    context.set_alpn_protocols(["h2"])
    return context


def _measure_port(lab: Lab, target: tuple[int, str], count: int) -> Cost:
    """Flood a daemon's port. Raise AssertionError if an admin or a new node is locked out."""
    (manager, client, worker), (port, daemon) = lab, target
    context = _create_context(manager)
    # Memory that an earlier flood has left behind would be reused.
    manager.shell(f"systemctl restart skep-{daemon}")
    # The first connection also loads the server.
    while not client.call(lambda: _is_admitted(context, port)):
        time.sleep(0.5)
    manager.skep("node", "ls")
    time.sleep(3)
    # The first reading is the peak of the daemon's startup.
    _read_peak_mib(manager, daemon)
    before_mib = _read_peak_mib(manager, daemon)
    before_descriptors = _count_descriptors(manager, daemon)
    is_full, is_done = threading.Event(), threading.Event()
    flood = threading.Thread(
        target=client.call, args=(lambda: _flood(port, count, is_full, is_done),)
    )
    flood.start()
    try:
        is_full.wait()
        time.sleep(1)
        descriptors = _count_descriptors(manager, daemon) - before_descriptors
        admitted = client.call(lambda: sum(_is_admitted(context, port) for _ in range(ATTEMPTS)))
        added_mib = _read_peak_mib(manager, daemon) - before_mib
        worker.join(manager)
        nodes = json.loads(manager.skep("node", "ls", "--format", "json"))
        assert ["ready" in node.values() for node in nodes] == [True, True], nodes
        assert flood.is_alive(), "the flood could not connect"
    finally:
        is_done.set()
        flood.join()
    worker.skep("leave")
    return Cost(added_mib, descriptors, ATTEMPTS - admitted)


def _flood(port: int, count: int, is_full: threading.Event, is_done: threading.Event) -> None:
    """Open `count` connections, and then replace about 500 of them per second."""
    sockets = collections.deque[socket.socket]()
    try:
        while not is_done.wait(0.002 if is_full.is_set() else 0.0002):
            sockets.append(socket.create_connection((SERVER, port), TIMEOUT_S, (FLOODER, 0)))
            if len(sockets) > count:
                sockets.popleft().close()
                is_full.set()
    finally:
        is_full.set()
        for sock in sockets:
            sock.close()


def _is_admitted(context: ssl.SSLContext, port: int) -> bool:
    """Return whether a client completes a TLS handshake and, over HTTP/1, gets a response."""
    try:
        with socket.create_connection((SERVER, port), TIMEOUT_S, (USER, 0)) as plain:
            # Like a distant client, this one is slow to start.
            time.sleep(0.1)
            with context.wrap_socket(plain) as sock:
                if port in HTTP_PORTS:
                    sock.sendall(b"GET /_ping HTTP/1.1\r\nHost: skep\r\n\r\n")
                    return b" 200 " in sock.recv(1024)
                return True
    except OSError:
        return False


def _count_descriptors(manager: SupervisedMachine, daemon: str) -> int:
    return int(manager.shell(f"ls /proc/$(cat /run/units/skep-{daemon}.pid)/fd | wc -l"))


def _read_peak_mib(manager: SupervisedMachine, daemon: str) -> float:
    """Return a daemon's peak resident memory since the last call."""
    pid = manager.shell(f"cat /run/units/skep-{daemon}.pid").strip()
    status = manager.shell(f"cat /proc/{pid}/status; echo 5 >/proc/{pid}/clear_refs")
    return int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) / 1024


if __name__ == "__main__":
    main()
