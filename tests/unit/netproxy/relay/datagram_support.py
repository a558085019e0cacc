"""Test harness with real UDP sockets on a small event loop with an adjustable clock."""

from __future__ import annotations

import contextlib
import itertools
import os
import select
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from skep.domain.base import ServiceId, TaskId
from skep.domain.spec.service import Balance
from skep.netproxy.relay.adapters.datagrams import BUFFER_BYTES, DatagramRelay
from skep.netproxy.relay.core.balance import Balancer
from skep.netproxy.relay.core.counts import AllCounts
from skep.netproxy.relay.core.protocol import UDP, Candidate, Count, Key, Listener
from skep.netproxy.relay.core.tables import Entry

SERVICE = ServiceId("id-dns")
TARGET = 15353
DEADLINE_S = 60.0
WEB = Key("127.0.0.1", 53, UDP)

_numbers = itertools.count(1)


def fresh_host() -> str:
    """Return an unused loopback address."""
    number = next(_numbers)
    block, page = 224 + os.getpid() % 28, (os.getpid() // 28 * 2 + number // 250) % 256
    return f"127.{block}.{page}.{number % 250 + 1}"


class Timer:
    def __init__(self, at: float, fn: Callable[[], None]) -> None:
        self.at = at
        self.fn = fn
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class EpollLoop:
    """A relay worker's event loop, stepped by the test."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._watched: dict[int, Callable[[int], object]] = {}
        self._timers: list[Timer] = []
        self._offset_s = 0.0

    def watch(self, fd: int, handler: Callable[[int], object]) -> None:
        assert fd not in self._watched
        self._epoll.register(fd, select.EPOLLIN)
        self._watched[fd] = handler

    def unwatch(self, fd: int) -> None:
        del self._watched[fd]
        self._epoll.unregister(fd)

    def now(self) -> float:
        return time.monotonic() + self._offset_s

    def call_later(self, delay_s: float, fn: Callable[[], None]) -> Timer:
        timer = Timer(self.now() + delay_s, fn)
        self._timers.append(timer)
        return timer

    def run_once(self, wait_s: float = 0.0) -> bool:
        """Run one iteration and return whether there was anything to do."""
        events = self._epoll.poll(wait_s)
        # A socket closed by an earlier handler still gets its event, which must be harmless.
        for handler, mask in [(self._watched[fd], mask) for fd, mask in events]:
            handler(mask)
        due = [timer for timer in self._timers if timer.at <= self.now()]
        for timer in due:
            self._timers.remove(timer)
            if not timer.is_cancelled:
                timer.fn()
        return bool(events) or bool(due)

    def run_until(self, condition: Callable[[], object]) -> None:
        """Run the loop until the condition holds."""
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            assert time.monotonic() < deadline, "timed out waiting for the condition"
            self.run_once(0.005)

    def settle(self) -> None:
        """Run the loop until it is idle. On loopback, datagrams arrive immediately."""
        while self.run_once():
            pass

    def advance(self, seconds: float) -> None:
        """Advance the clock."""
        self._offset_s += seconds
        self.settle()

    def close(self) -> None:
        assert not self._watched, self._watched
        self._epoll.close()


def bind_udp(host: str, port: int = 0) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
    sock.setblocking(False)
    sock.bind((host, port))
    return sock


class Task:
    """A task that replies to each datagram with its name and the payload."""

    def __init__(self, lab: DatagramHarness, name: str, host: str, port: int = TARGET) -> None:
        self.name = name
        self.host = host
        self.seen: list[bytes] = []
        self.peers: list[tuple[str, int]] = []
        self.is_silent = False
        self._loop = lab.loop
        self.socket = bind_udp(host, port)
        self._loop.watch(self.socket.fileno(), self._on_readable)

    def _on_readable(self, _: int) -> None:
        data, peer = self.socket.recvfrom(65536)
        self.seen.append(data)
        self.peers.append(peer[:2])
        if not self.is_silent:
            self.socket.sendto(self.name.encode() + b":" + data, peer)

    def close(self) -> None:
        if self.socket.fileno() >= 0:
            self._loop.unwatch(self.socket.fileno())
            self.socket.close()


class Client:
    def __init__(self, lab: DatagramHarness, to: tuple[str, int], host: str | None = None) -> None:
        self._loop = lab.loop
        self.socket = bind_udp(host or ("::1" if ":" in to[0] else "127.0.0.1"))
        self.to = to

    def send(self, data: bytes) -> None:
        self.socket.sendto(data, self.to)

    def receive(self) -> bytes:
        """Return the next response, which must come from the address that this client sends to."""
        received: list[tuple[bytes, tuple[str, int]]] = []

        def arrived() -> bool:
            with contextlib.suppress(BlockingIOError):
                received.append(self.socket.recvfrom(65536))
            return bool(received)

        self._loop.run_until(arrived)
        data, peer = received[0]
        assert peer[:2] == self.to
        return data

    def request(self, data: bytes) -> bytes:
        self.send(data)
        return self.receive()

    def receives_nothing(self) -> bool:
        self._loop.settle()
        try:
            self.socket.recv(65536)
        except BlockingIOError:
            return True
        return False


class Tables:
    """A stub for a relay worker's listener tables."""

    def __init__(self) -> None:
        self.listeners: dict[Key, Entry] = {}

    def at(self, key: Key) -> Entry | None:
        return self.listeners.get(key)


def entry(candidates: tuple[Candidate, ...]) -> Entry:
    listener = Listener(
        host="127.0.0.1",
        port=53,
        protocol=UDP,
        service_id=SERVICE,
        service_name="dns",
        target=TARGET,
        balance=Balance.ROUND_ROBIN,
        candidates=candidates,
    )
    return Entry(listener, Balancer(Balance.ROUND_ROBIN, candidates))


class Node:
    """A node's datagram relay, listening at `ingress`."""

    def __init__(
        self,
        lab: DatagramHarness,
        host: str | None = None,
        listen: str | None = None,
        flow_limit: int = 64,
    ) -> None:
        self.host = host or fresh_host()
        self.tables = Tables()
        self.counts = AllCounts()
        self._seen: dict[tuple[str, str], Count] = {}
        fakes: tuple[Any, Any] = lab.loop, self.tables
        loop, tables = fakes
        self.datagrams = DatagramRelay(loop, self.host, tables, self.counts, flow_limit)
        self.listener = bind_udp(listen or self.host)
        self.ingress: tuple[str, int] = self.listener.getsockname()[:2]
        self.datagrams.configure({WEB: self.listener})

    @property
    def flow_count(self) -> int:
        return len(self.datagrams)

    def serve(self, *candidates: Candidate) -> None:
        """Replace the listener's candidates within one loop iteration."""
        before = self.tables.listeners.get(WEB)
        if before is None:
            self.tables.listeners[WEB] = entry(candidates)
        else:
            before.balancer.update(Balance.ROUND_ROBIN, candidates)
        self.datagrams.tables_changed()

    def all_counts(self) -> list[Count]:
        """Return all counters."""
        for count in self.counts.changed():
            self._seen[count.service_name, count.way] = count
        return list(self._seen.values())

    def errors(self) -> Counter[str]:
        """Return the number of lost datagrams by reason."""
        total: Counter[str] = Counter()
        for count in self.all_counts():
            total += Counter(count.errors)
        return total


class DatagramHarness:
    """A loop with its nodes, tasks and clients."""

    def __init__(self) -> None:
        self.loop = EpollLoop()
        self.nodes: list[Node] = []
        self.tasks: list[Task] = []
        self.clients: list[Client] = []

    def node(
        self,
        host: str | None = None,
        listen: str | None = None,
        flow_limit: int = 64,
    ) -> Node:
        self.nodes.append(Node(self, host, listen, flow_limit))
        return self.nodes[-1]

    def task(self, name: str, host: str | None = None) -> Task:
        self.tasks.append(Task(self, name, host or fresh_host()))
        return self.tasks[-1]

    def client(self, to: tuple[str, int], host: str | None = None) -> Client:
        self.clients.append(Client(self, to, host))
        return self.clients[-1]


def candidate_for(task: Task) -> Candidate:
    return Candidate(task_id=TaskId(task.name), address=task.host)


@contextlib.contextmanager
def lab() -> Iterator[DatagramHarness]:
    """Yield a lab, and check afterward that no socket, flow or active timer is left."""
    new_lab = DatagramHarness()
    yield new_lab
    new_lab.loop.settle()
    for node in new_lab.nodes:
        node.datagrams.check_invariants()
        node.datagrams.close()
        assert node.flow_count == 0
        assert node.datagrams.buffered_bytes() == BUFFER_BYTES
        assert all(item.active == 0 for item in node.all_counts())
        for balancer in (item.balancer for item in node.tables.listeners.values()):
            balancer.check_invariants()
            assert not any(balancer.active(TaskId(task.name)) for task in new_lab.tasks)
    for task in new_lab.tasks:
        task.close()
    for client in new_lab.clients:
        client.socket.close()
    new_lab.loop.close()
