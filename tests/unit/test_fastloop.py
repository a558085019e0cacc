"""Tests for the clock and the logging of a process that runs on uvloop."""

from __future__ import annotations

import asyncio
import math
import socket

import pytest

from skep.runtime import fastloop

# Delays that fall between the ticks of the loop's clock, including some shorter than one tick.
DELAYS_S = [0.0001 * tenths for tenths in range(1, 30, 2)]


def test_no_timer_is_early() -> None:
    clock = fastloop.PreciseClock()

    async def body() -> None:
        fired = asyncio.Queue[float]()
        for delay_s in DELAYS_S:
            due = clock.now() + delay_s
            clock.call_at(due, lambda: fired.put_nowait(clock.now()))
            assert await fired.get() >= due
            due = clock.now() + delay_s
            await clock.sleep(delay_s)
            assert clock.now() >= due
        clock.call_at(math.inf, lambda: None).cancel()

    with fastloop.runner() as runner:
        runner.run(body())


def test_only_writes_to_closed_connections_are_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def body() -> None:
        loop, (local, remote) = asyncio.get_running_loop(), socket.socketpair()
        transport, _ = await loop.create_unix_connection(asyncio.Protocol, sock=local)
        remote.close()
        transport.abort()
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError) as closed:
            transport.write(b"late")
        for message, error in (("late", closed.value), ("other", RuntimeError("a fault"))):
            context = {"message": message, "exception": error, "transport": transport}
            loop.call_exception_handler(context)

    with fastloop.runner() as runner:
        runner.run(body())
    assert [record.getMessage().split()[0] for record in caplog.records] == ["other"]
