"""Tests of the guarantees that the simulated environment gives to processes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from skep.runtime.env import Env
from tests.sim.environment.loop import UnhandledErrors, WorldHalted, run
from tests.sim.environment.world import SeedFailed, Violation, World, simulate
from tests.sim.scenarios.echo import echo_scenario


def in_world(body: Callable[[World], Coroutine[None, None, None]], seed: int = 1) -> None:
    simulate("test", body, seed)


# ----------------------------------------------------------- a scenario with all fault types


def test_same_seed_gives_same_run() -> None:
    first = simulate("echo", echo_scenario, 11)
    assert simulate("echo", echo_scenario, 11).digest == first.digest
    assert simulate("echo", echo_scenario, 12).digest != first.digest


@pytest.mark.parametrize("seed", range(4))
def test_clients_that_retry_survive_every_fault(seed: int) -> None:
    assert simulate("echo", echo_scenario, seed).virtual_s >= 30.0


# -------------------------------------------------------------------------------------------- loop


def test_simultaneous_callbacks_run_in_seeded_order() -> None:
    async def main() -> tuple[int, ...]:
        order: list[int] = []

        async def record(number: int) -> None:
            await asyncio.sleep(1.0)
            order.append(number)

        await asyncio.gather(*(record(number) for number in range(5)))
        return tuple(order)

    orders = {run(seed, main()) for seed in range(20)}
    assert len(orders) > 10
    assert run(4, main()) == run(4, main())


def test_time_jumps_to_exactly_the_next_timer() -> None:
    async def main() -> float:
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        await asyncio.sleep(86_400.0 * 3)
        return loop.time() - started_at

    assert run(1, main()) == 86_400.0 * 3


def test_deadlock_is_an_error() -> None:
    async def main() -> None:
        await asyncio.Event().wait()

    with pytest.raises(WorldHalted):
        run(1, main())


def test_unhandled_errors_are_detected() -> None:
    async def fails() -> None:
        raise ValueError("lost")

    async def main() -> None:
        asyncio.create_task(fails(), name="careless")  # noqa: RUF006
        await asyncio.sleep(1.0)

    with pytest.raises(UnhandledErrors, match="careless"):
        run(1, main())


def test_failed_seed_prints_replay_command() -> None:
    async def scenario(world: World) -> None:
        world.trace.note("test", "the line before")
        raise Violation("a promise")

    with pytest.raises(SeedFailed) as failure:
        simulate("echo", scenario, 77)
    text = str(failure.value)
    assert "a promise" in text
    assert "the line before" in text
    assert "python -m tests.sim.long --scenario echo --seed 77" in text


def test_transient_check_failure_fails_the_seed() -> None:
    async def scenario(world: World) -> None:
        def check() -> None:
            if 1005.0 < world.now() < 1006.0:
                raise Violation("a moment's weakness")

        world.always(check)
        for _ in range(100):
            await asyncio.sleep(0.5)

    with pytest.raises(SeedFailed, match="a moment's weakness"):
        simulate("test", scenario, 1)


# ------------------------------------------------------------------------------------------- nodes


def test_dead_process_runs_nothing_and_cannot_use_its_env() -> None:
    async def scenario(world: World) -> None:
        events: list[str] = []

        async def main(env: Env) -> None:
            env.clock.call_at(env.now() + 5.0, lambda: events.append("timer"))
            file = env.disk.open("file")
            try:
                await env.clock.sleep(5.0)
                events.append("slept")
            finally:
                events.append("finally")
                file.append(b"last words")

        node = world.node("n", main)
        env = node.boot()
        await asyncio.sleep(1.0)
        node.crash()
        await asyncio.sleep(10.0)
        assert events == []
        with pytest.raises(BaseException, match=r"n\.1"):
            env.disk.open("other")
        with pytest.raises(BaseException, match=r"n\.1"):
            env.transport.channel("x:1")
        with pytest.raises(BaseException, match=r"n\.1"):
            env.spawn("ghost", asyncio.sleep(1.0))
        node.boot()
        await asyncio.sleep(10.0)
        assert sorted(events) == ["finally", "slept", "timer"]
        assert not node.is_up

    in_world(scenario)


def test_paused_process_runs_callbacks_late() -> None:
    async def scenario(world: World) -> None:
        times: list[float] = []

        async def main(env: Env) -> None:
            while True:
                await env.clock.sleep(1.0)
                times.append(round(world.now() - 1000.0, 3))

        node = world.node("n", main)
        node.boot()
        await asyncio.sleep(2.5)
        node.pause()
        await asyncio.sleep(5.0)
        node.resume()
        await asyncio.sleep(2.0)
        assert times == [1.0, 2.0, 7.5, 8.5, 9.5][: len(times)]
        assert len(times) == 4 or times[-1] == 9.5

    in_world(scenario)


def test_process_clocks_share_only_their_rate() -> None:
    async def scenario(world: World) -> None:
        a, b = world.node("a"), world.node("b")
        before = a.boot().now(), b.boot().now()
        a.jump_wall(-3600.0)
        await asyncio.sleep(2.0)
        assert a.env.now() - before[0] == b.env.now() - before[1] == 2.0
        assert abs(before[0] - before[1]) > 1.0
        assert b.env.wall() - a.env.wall() == 3600 * 10**9
        assert a.env.ids.new_id() != b.env.ids.new_id()

    in_world(scenario)


def test_process_crash_is_a_problem_unless_caused_by_disk() -> None:
    async def scenario(world: World, error: Exception) -> None:
        async def main(env: Env) -> None:
            await env.clock.sleep(1.0)
            raise error

        node = world.node("n", main)
        node.boot()
        await asyncio.sleep(4.5)
        assert node.lives == 3

    in_world(lambda world: scenario(world, OSError("disk")))
    with pytest.raises(SeedFailed, match="main died"):
        in_world(lambda world: scenario(world, RuntimeError("bug")))
