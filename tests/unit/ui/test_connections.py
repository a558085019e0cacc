"""Tests for the connection limit and the timeout of unauthenticated connections."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from skep.runtime.env import Clock, Monotonic, Timer
from skep.ui.adapters.connections import (
    CONNECTIONS_LIMIT,
    UNAUTHENTICATED_TIMEOUT_S,
    ConnectionLimiter,
)


class Transport:
    """A fake transport. Like uvloop's, it does not subclass `asyncio.Transport`."""

    is_open = True

    def abort(self) -> None:
        self.is_open = False


class Server:
    def __init__(self) -> None:
        self.connections: list[Any] = []

    def __call__(self) -> Any:
        self.connections.append(SimpleNamespace(transport=Transport()))
        return Handler(self.connections.pop().transport, self.connections)


class Handler:
    def __init__(self, transport: Transport, connections: list[Any]) -> None:
        self.transport = transport
        connections.append(self)


class StoppedClock(Clock):
    def __init__(self) -> None:
        self.due: list[tuple[float, Callable[[], None]]] = []

    def now(self) -> Monotonic:
        return Monotonic(100.0)

    def call_at(self, when: float, callback: Callable[[], None]) -> Timer:
        self.due.append((when, callback))
        return cast("Timer", None)


def test_unauthenticated_connection_times_out() -> None:
    clock = StoppedClock()
    connections = ConnectionLimiter(Server(), clock)
    authenticated, anonymous = connections.accept(), connections.accept()
    assert isinstance(authenticated, Handler)
    assert isinstance(anonymous, Handler)
    connections.mark_authenticated(cast("Any", authenticated))
    for when, callback in clock.due:
        assert when == 100.0 + UNAUTHENTICATED_TIMEOUT_S
        callback()
    assert authenticated.transport.is_open
    assert not anonymous.transport.is_open


def test_connections_above_limit_are_aborted() -> None:
    connections = ConnectionLimiter(Server(), StoppedClock())
    for _ in range(CONNECTIONS_LIMIT):
        assert isinstance(connections.accept(), Handler)
    rejected = connections.accept()
    transport = Transport()
    assert isinstance(rejected, asyncio.Protocol)
    rejected.connection_made(cast("Any", transport))
    assert not transport.is_open
