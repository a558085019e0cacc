"""Tests that a stop waits for in-flight requests, as reported by the node's netproxy."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from skep.api import codec
from skep.domain.base import replace
from skep.domain.messages.attach import CheckBusyRequest, CheckBusyResponse
from skep.errors import Retryable
from skep.runtime.env import Env, Service
from skep.worker.engine.network import (
    BUSY_PERIOD_S,
    UNRESPONSIVE_TIMEOUT_S,
    TaskNetwork,
)
from tests.support.simulated import in_simulation
from tests.unit.worker.fakes import assignment

ADDRESS = "unix:/run/attach.sock"
TASK = replace(assignment().task, address="127.32.16.5")
ASSIGNMENT = replace(assignment(), task=TASK)


async def ignore(count: int) -> None:
    pass


async def wait(env: Env, handler: Callable[[bytes], Coroutine[None, None, bytes]]) -> float:
    """Wait for the task's requests to finish and return the elapsed time in seconds."""
    await env.transport.listen(ADDRESS, Service({"skep.v1.Netproxy/CheckBusy": handler}))
    started_at = env.now()
    await TaskNetwork(env, ADDRESS).wait_until_idle(ASSIGNMENT, ignore)
    return env.now() - started_at


def test_stop_waits_for_in_flight_requests() -> None:
    async def body(env: Env) -> None:
        requests: list[CheckBusyRequest] = []

        async def handle(data: bytes) -> bytes:
            requests.append(codec.decode(CheckBusyRequest, data))
            return codec.encode(CheckBusyResponse(connections=int(len(requests) <= 20)))

        elapsed_s = await wait(env, handle)
        assert set(requests) == {CheckBusyRequest(task_id=TASK.id, address=TASK.address)}
        assert len(requests) == 21
        assert elapsed_s >= 20 * BUSY_PERIOD_S

    in_simulation(body)


def test_unresponsive_netproxy_does_not_block_stop() -> None:
    async def body(env: Env) -> None:
        async def hang(_: bytes) -> bytes:
            await asyncio.Event().wait()
            return b""

        assert UNRESPONSIVE_TIMEOUT_S <= await wait(env, hang) < 2 * UNRESPONSIVE_TIMEOUT_S

    in_simulation(body)


def test_request_is_retried_after_netproxy_restart() -> None:
    async def body(env: Env) -> None:
        listener = await env.transport.listen(ADDRESS, Service({}))
        await listener.close()
        network = TaskNetwork(env, ADDRESS)
        counts = asyncio.Queue[int]()
        waiting = env.spawn("wait", network.wait_until_idle(ASSIGNMENT, counts.put))
        await env.clock.sleep(UNRESPONSIVE_TIMEOUT_S / 2)
        responses = iter((3, 3, 1, 0))

        async def handle(_: bytes) -> bytes:
            return codec.encode(CheckBusyResponse(connections=next(responses)))

        await env.transport.listen(ADDRESS, Service({"skep.v1.Netproxy/CheckBusy": handle}))
        await waiting
        assert next(responses, None) is None
        assert [counts.get_nowait() for _ in range(counts.qsize())] == [3, 1]

    in_simulation(body)


def test_wait_fails_without_netproxy() -> None:
    async def body(env: Env) -> None:
        with pytest.raises(Retryable):
            await TaskNetwork(env).wait_until_idle(ASSIGNMENT, ignore)

    in_simulation(body)
