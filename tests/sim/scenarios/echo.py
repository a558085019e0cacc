"""An echo server and its clients under faults, which exercise the simulator itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from skep.errors import CallError, Retryable, StreamBroken
from skep.runtime.env import Env, Service, Stream
from tests.sim.environment.nemesis import Nemesis
from tests.sim.environment.world import World


async def _echo_main(env: Env) -> None:
    """Echo calls and streams, and append each call's request to a file."""
    log = env.disk.open("log")

    async def echo(request: bytes) -> bytes:
        try:
            log.append(request)
            await log.sync()
        except OSError as error:
            raise Retryable(str(error)) from error
        return request

    async def follow(stream: Stream) -> None:
        while (frame := await stream.receive()) is not None:
            await stream.send(frame)

    await env.transport.listen(f"{env.node}:7", Service({"Say": echo}, {"Follow": follow}))
    await asyncio.Event().wait()


async def echo_scenario(world: World) -> None:
    """Run three echo servers that call each other under all fault types, then heal."""

    async def caller(env: Env) -> None:
        numbers = iter(range(1_000_000))
        for peer in ("a", "b", "c"):
            env.spawn(f"call {peer}", _call_forever(env, peer, numbers.__next__))
        await _echo_main(env)

    nodes = [world.node(name, caller) for name in ("a", "b", "c")]
    for node in nodes:
        node.boot()
    nemesis = Nemesis(world, nodes)
    await nemesis.run(30.0)
    nemesis.heal()
    responded = [False]

    async def ask() -> None:
        channel = world.node("client").boot().transport.channel("a:7")
        while not responded[0]:
            try:
                responded[0] = await channel.call("Say", b"x", deadline_s=1.0) == b"x"
            except CallError:
                await asyncio.sleep(0.5)

    task = asyncio.create_task(ask())
    await world.eventually("server a responds", lambda: responded[0], within_s=30.0)
    await task


async def _call_forever(env: Env, peer: str, number: Callable[[], int]) -> None:
    channel = env.transport.channel(f"{peer}:7")
    while True:
        await env.turn()
        await env.clock.sleep(env.rng.uniform(0.1, 0.5))
        try:
            request = b"%d" % number()
            assert await channel.call("Say", request, deadline_s=1.0) == request
            stream = await channel.open("Follow", deadline_s=1.0)
            await stream.send(request)
            assert await env.clock.within(1.0, stream.receive()) in (request, None)
            await stream.close()
        except (CallError, StreamBroken, TimeoutError):
            continue
