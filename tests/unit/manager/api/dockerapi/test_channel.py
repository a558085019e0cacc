"""Tests for in-process streams to a manager's own handlers."""

from __future__ import annotations

import weakref

from skep.manager.api.dockerapi.channel import LocalStream
from skep.runtime.env import Env, Stream
from tests.support.simulated import in_simulation


class Connection:
    """The connection that a handler uses."""


def test_closed_stream_releases_its_handler() -> None:
    used: list[weakref.ref[Connection]] = []

    async def handler(stream: Stream) -> None:
        connection = Connection()
        used.append(weakref.ref(connection))
        await stream.receive()

    async def run(env: Env) -> None:
        stream = LocalStream(env, "skep.v1.Control/ReadLogs", handler)
        await env.clock.sleep(1)
        await stream.close()
        await stream.close()
        await env.clock.sleep(1)
        assert used.pop()() is None

    in_simulation(run, range(1))
