"""Tests that a task is detached from its networks before its stop is reported."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.messages.attach import AttachmentResult, AttachResponse
from skep.errors import Retryable
from skep.runtime.env import Env, Service
from skep.worker.engine.network import KERNEL, TaskNetwork
from tests.support.simulated import in_simulation
from tests.unit.worker.fakes import assignment

ADDRESS = "unix:/run/attach.sock"
RESULT = codec.encode(AttachmentResult(node_id=NodeId("n1")))


def test_canceled_detach_is_repeated() -> None:
    """The second stop of a dependent cancels the first one, which may be detaching the task."""

    async def body(env: Env) -> None:
        task, requests, is_requested = assignment(), list[bytes](), asyncio.Event()

        async def attach(_: bytes) -> bytes:
            return codec.encode(AttachResponse())

        async def detach(data: bytes) -> bytes:
            requests.append(data)
            if len(requests) == 1:
                is_requested.set()
                await asyncio.Event().wait()
            return RESULT

        async def hold(_: bytes) -> bytes:
            return RESULT

        calls = {"Attach": attach, "Detach": detach, "HoldTasks": hold}
        service = Service({f"skep.v1.Netproxy/{name}": call for name, call in calls.items()})
        await env.transport.listen(ADDRESS, service)
        network = TaskNetwork(env, ADDRESS, KERNEL)
        network.take_over(())
        await network.attach(task)
        first = env.spawn("stop", network.detach(task.task.id))
        await is_requested.wait()
        first.cancel()
        with pytest.raises(asyncio.CancelledError):
            await first
        for _ in range(2):
            await network.detach(task.task.id)
            assert len(requests) == 2

    in_simulation(body)


def test_queued_attach_is_not_sent_after_the_detach() -> None:
    """Nothing cancels the reattachment of a task when that task exits."""

    async def body(env: Env) -> None:
        task, methods = assignment(), list[str]()
        is_holding, may_respond = asyncio.Event(), asyncio.Event()

        async def handle(name: str, _: bytes) -> bytes:
            methods.append(name)
            if name == "HoldTasks":
                is_holding.set()
                await may_respond.wait()
            return codec.encode(AttachResponse()) if name == "Attach" else RESULT

        names = ("Attach", "Detach", "HoldTasks")
        service = Service({f"skep.v1.Netproxy/{name}": partial(handle, name) for name in names})
        await env.transport.listen(ADDRESS, service)
        network = TaskNetwork(env, ADDRESS, KERNEL)
        network.take_over((task.task.id,))
        await is_holding.wait()
        queued = env.spawn("attach", network.attach(task))
        await env.clock.sleep(1.0)
        await network.detach(task.task.id)
        may_respond.set()
        with pytest.raises(Retryable, match="was detached"):
            await queued
        assert methods == ["HoldTasks", "Detach"]

    in_simulation(body)
