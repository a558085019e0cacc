"""A connection between two simulated processes: two ends, and the frames in flight.

It behaves like gRPC over TCP: ordered, at-most-once delivery with flow control. A cut link holds
frames until it heals or one end times out. The ends time out independently, so one end may keep a
half-open connection until it sends or its keepalive expires.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from skep.errors import CallError, StreamBroken
from tests.sim.environment.loop import Owner


class IncarnationDead(BaseException):
    """Raised when a dead process uses its environment.

    It does not derive from `Exception`, so ordinary handlers do not catch it.
    """


@dataclass(frozen=True)
class Goodbye:
    """The final item in one direction: a clean close, or the handler's error."""

    error: CallError | None = None


class Conditions(Protocol):
    """The network conditions that a connection depends on."""

    def now(self) -> float: ...

    def delay_s(self, source: str, target: str) -> float:
        """Return the latency of the next frame."""
        ...

    def is_cut(self, source: str, target: str) -> bool: ...

    def after(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Schedule a callback that runs regardless of process pauses and crashes."""
        ...

    def keepalive_s(self) -> float:
        """Return how long an end keeps its connection without incoming frames."""
        ...

    def echo(self, connection: str, way: tuple[str, str], frame: bytes) -> bytes | None:
        """Return an older frame to replay after this frame, if any."""
        ...

    def note(self, text: str) -> None: ...

    def ended(self, connection: Connection) -> None: ...


class _Flight:
    """The frames in flight in one direction."""

    def __init__(self, connection: Connection, source: End, target: End) -> None:
        self.connection = connection
        self._conditions = connection.conditions
        self.source = source
        self.target = target
        self._last_arrival = 0.0
        self._stuck: deque[bytes | Goodbye] = deque()
        self.unread = 0

    def push(self, item: bytes | Goodbye) -> None:
        delay_s = self._conditions.delay_s(self.source.machine, self.target.machine)
        # Arrival times must be distinct, or the simulated loop would reorder the frames.
        arrival = max(self._conditions.now() + delay_s, self._last_arrival + 1e-6)
        self._last_arrival = arrival
        self.unread += 1
        size = len(item) if isinstance(item, bytes) else "goodbye"
        self._conditions.note(
            f"{self.connection.name} {self.source.name} sends {size} +{delay_s:.6f}"
        )
        self._conditions.after(arrival - self._conditions.now(), lambda: self._arrive(item))

    def healed(self) -> None:
        """Resend the held frames in order, after the link has healed."""
        stuck, self._stuck = self._stuck, deque()
        for item in stuck:
            self.unread -= 1
            self.push(item)

    def _arrive(self, item: bytes | Goodbye) -> None:
        if self._stuck or self._conditions.is_cut(self.source.machine, self.target.machine):
            self._stuck.append(item)
        elif self.target.is_gone:
            # The remote machine does not know the connection, and responds with a reset.
            rtt_s = self._conditions.delay_s(self.target.machine, self.source.machine)
            self._conditions.after(rtt_s, lambda: self.source.fail("reset by the other side"))
        else:
            self.target.arrived(item)
            way = self.source.machine, self.target.machine
            if isinstance(item, bytes) and (
                old := self._conditions.echo(self.connection.name, way, item)
            ):
                self.unread += 1
                self.target.arrived(old)


class End:
    """One end of a connection; implements `skep.runtime.env.Stream`."""

    def __init__(self, name: str, machine: str, owner: Owner, peer: str) -> None:
        self.name = name
        self.machine = machine
        self.owner = owner
        self.incoming: _Flight
        self.outgoing: _Flight
        self.window = 1
        self.is_server = False
        self.on_lost: Callable[[], None] | None = None
        self._peer = peer
        self._inbox: deque[bytes] = deque()
        self._goodbye: Goodbye | None = None
        self._broken: str | None = None
        self._is_closed = False
        self._waiters: list[asyncio.Future[None]] = []

    @property
    def certificate(self) -> bytes:
        return b""

    @property
    def peer(self) -> str:
        return self._peer

    @property
    def is_gone(self) -> bool:
        """Whether this end has dropped the connection."""
        return self._is_closed or self._broken is not None or self.owner.is_dead

    async def send(self, frame: bytes) -> None:
        self._check_alive()
        assert isinstance(frame, bytes), type(frame)
        while not self._is_over() and self.outgoing.unread >= self.window:
            await self._changed()
        if self._goodbye is not None and self._goodbye.error is not None:
            raise self._goodbye.error
        if self._is_over():
            raise StreamBroken(self._broken or f"{self._peer}: the stream is closed")
        self.outgoing.push(frame)

    def send_now(self, frame: bytes) -> bool:
        """Send without blocking. See `skep.manager.database.raft.consensus.links.LinkStream`."""
        self._check_alive()
        if self._is_over() or self.outgoing.unread >= self.window:
            return False
        self.outgoing.push(frame)
        return True

    async def receive(self) -> bytes | None:
        self._check_alive()
        while True:
            if self._broken is not None:
                raise StreamBroken(self._broken)
            if self._inbox:
                frame = self._inbox.popleft()
                self.incoming.unread -= 1
                self.outgoing.target.wake()
                return frame
            if self._goodbye is not None and self._goodbye.error is not None:
                raise self._goodbye.error
            if self._goodbye is not None:
                return None
            if self._is_closed:
                raise StreamBroken(f"{self._peer}: connection closed locally")
            await self._changed()

    async def close(self) -> None:
        self._check_alive()
        # As in gRPC, the server side closes the stream by returning from the handler.
        if not self.is_server:
            self.say_goodbye(Goodbye())

    def say_goodbye(self, goodbye: Goodbye) -> None:
        """Close both directions, after all frames already sent."""
        if not self.is_gone:
            self._is_closed = True
            self.outgoing.push(goodbye)
            self._forget()
            self.wake()

    def fail(self, reason: str) -> None:
        """Break this end."""
        if not self.is_gone:
            self._broken = f"{self._peer}: {reason}"
            self._inbox.clear()
            self._forget()
            self.wake()
            if self.on_lost is not None:
                self.on_lost()

    def arrived(self, item: bytes | Goodbye) -> None:
        """Receive an item from the network."""
        if isinstance(item, Goodbye):
            self._goodbye = item
            if self.on_lost is not None:
                self.on_lost()
        else:
            self._inbox.append(item)
        self.wake()

    def wake(self) -> None:
        """Wake the tasks that wait in send or receive."""
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _is_over(self) -> bool:
        return self._is_closed or self._broken is not None or self._goodbye is not None

    def _check_alive(self) -> None:
        if self.owner.is_dead:
            raise IncarnationDead(self.owner.name)

    def _forget(self) -> None:
        self.outgoing.connection.conditions.ended(self.outgoing.connection)

    async def _changed(self) -> None:
        waiter: asyncio.Future[None] = asyncio.Future()
        self._waiters.append(waiter)
        await waiter
        self._check_alive()


class Connection:
    """Two ends and the frames between them."""

    def __init__(
        self, name: str, conditions: Conditions, client: End, server: End, window: int
    ) -> None:
        self.name = name
        self.conditions = conditions
        self.client = client
        self.server = server
        server.is_server = True
        to_server, to_client = _Flight(self, client, server), _Flight(self, server, client)
        client.outgoing = server.incoming = to_server
        server.outgoing = client.incoming = to_client
        client.window = server.window = window

    @property
    def ends(self) -> tuple[End, End]:
        """The client's and the server's end."""
        return self.client, self.server

    @property
    def is_over(self) -> bool:
        """Whether both ends have dropped it."""
        return self.client.is_gone and self.server.is_gone

    def joins(self, a: str, b: str) -> bool:
        """Return whether the connection is between these two machines."""
        return {self.client.machine, self.server.machine} == {a, b}

    def healed(self) -> None:
        """Resend the held frames after the link has healed."""
        self.client.outgoing.healed()
        self.server.outgoing.healed()
