"""Strangers can't take all connections, nor keep one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from skep.runtime.env import Clock, Monotonic, Timer
from skep.ui.adapters.connections import CONNECTIONS_LIMIT, STRANGERS_S, Connections


class Transport:
    """Like uvloop's, no subclass of asyncio's."""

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
    def __init__(self, transport: Transport, among: list[Any]) -> None:
        self.transport = transport
        among.append(self)


class StoppedClock(Clock):
    def __init__(self) -> None:
        self.due: list[tuple[float, Callable[[], None]]] = []

    def now(self) -> Monotonic:
        return Monotonic(100.0)

    def call_at(self, when: float, callback: Callable[[], None]) -> Timer:
        self.due.append((when, callback))
        return cast("Timer", None)


def test_a_connection_without_a_user_ends() -> None:
    clock = StoppedClock()
    connections = Connections(Server(), clock)
    of_user, of_stranger = connections.accept(), connections.accept()
    assert isinstance(of_user, Handler)
    assert isinstance(of_stranger, Handler)
    connections.is_of_user(cast("Any", of_user))
    for when, callback in clock.due:
        assert when == 100.0 + STRANGERS_S
        callback()
    assert of_user.transport.is_open
    assert not of_stranger.transport.is_open


def test_there_is_an_end_to_their_number() -> None:
    connections = Connections(Server(), StoppedClock())
    for _ in range(CONNECTIONS_LIMIT):
        assert isinstance(connections.accept(), Handler)
    refusal = connections.accept()
    transport = Transport()
    assert isinstance(refusal, asyncio.Protocol)
    refusal.connection_made(cast("Any", transport))
    assert not transport.is_open
