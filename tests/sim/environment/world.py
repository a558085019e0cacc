"""A world of simulated processes, and the runner for one seed of a scenario.

A scenario is a coroutine that takes a `World`. It creates nodes (one per process, each with a name,
a machine and a main coroutine), lets a `Nemesis` inject faults, heals them, and checks the result.
`simulate` runs it for one seed, and raises `SeedFailed` with everything needed to reproduce a
failure.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from random import Random
from typing import Any, TypeVar

from skep.runtime.env import Env, Monotonic, RandomIds, Timer, WallNs
from tests.sim.environment.connection import IncarnationDead
from tests.sim.environment.datagrams import DatagramNetwork, SimDatagrams
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.loop import Owner, SimulatedLoop, run
from tests.sim.environment.network import EPOCH_NS, SimNetwork, SimTransport
from tests.sim.environment.trace import Trace

T = TypeVar("T")
Main = Callable[[Env], Coroutine[Any, Any, None]]

POLL_S = 0.05
# Approximate time for a real process supervisor to notice an exit.
RESTART_AFTER_EXIT_S = 1.0
LINES_SHOWN = 50
PROBLEMS_SHOWN = 10


class Violation(AssertionError):
    """An invariant was violated."""


class SeedFailed(AssertionError):
    """A seed failed. The message includes the cause and the command to replay it."""


class SimClock:
    """A process's clock. Implements `skep.runtime.env.Clock`.

    Monotonic time has a per-process origin and rate. Wall time comes from the machine.
    """

    def __init__(self, loop: SimulatedLoop, owner: Owner, origin_s: float, node: SimNode) -> None:
        self._loop = loop
        self._owner = owner
        self._origin_s = origin_s
        self._node = node
        self._pace = node.clock_pace

    def now(self) -> Monotonic:
        return self._loop.virtual_now * self._pace + self._origin_s  # type: ignore[return-value]

    def wall(self) -> WallNs:
        return WallNs(EPOCH_NS + int((self._loop.virtual_now + self._node.wall_offset_s) * 1e9))

    def call_at(self, when: float, callback: Callable[[], None]) -> Timer:
        self._check_alive()
        at = (when - self._origin_s) / self._pace
        timer: Timer = self._loop.call_at(at, callback, context=self._owner.context())
        return timer

    async def sleep(self, delay_s: float) -> None:
        self._check_alive()
        await asyncio.sleep(delay_s / self._pace)

    async def within(self, deadline_s: float, awaitable: Awaitable[T]) -> T:
        self._check_alive()
        async with asyncio.timeout(deadline_s / self._pace):
            return await awaitable

    def _check_alive(self) -> None:
        if self._owner.is_dead:
            raise IncarnationDead(self._owner.name)


class SimSpawn:
    """Starts tasks that end with their process; implements `skep.runtime.env.Spawn`."""

    def __init__(self, loop: SimulatedLoop, owner: Owner) -> None:
        self._loop = loop
        self._owner = owner

    def spawn(self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        if self._owner.is_dead:
            work.close()
            raise IncarnationDead(self._owner.name)
        task: asyncio.Task[T] = self._loop.create_task(
            work, name=f"{self._owner.name}/{name}", context=self._owner.context()
        )
        return task


class SimNode:
    """A process, across all its incarnations.

    `main` runs once per incarnation. If it is None, the test drives the process. A process that
    exits with an error is restarted, as by a supervisor. An error that is not in `tolerated` is
    also recorded as a problem.
    """

    def __init__(self, world: World, name: str, machine: str, main: Main | None) -> None:
        self.world = world
        self.name = name
        self.machine = machine
        self.main = main
        self.disk = SimDisk(name, world.rng(f"disk:{name}"), world.trace)
        self.wall_offset_s = 0.0
        self.clock_pace = 1.0
        """Rate of its monotonic clock relative to virtual time. Takes effect at the next boot."""
        self.lives = 0
        self.tolerated: tuple[type[BaseException], ...] = (OSError,)
        self.on_death: Callable[[bool], None] = lambda is_power_lost: None
        self._owner: Owner | None = None
        self._env: Env | None = None
        self._rng = world.rng(f"node:{name}")

    @property
    def is_up(self) -> bool:
        """Whether the process is alive. It may be paused."""
        return self._owner is not None

    @property
    def is_paused(self) -> bool:
        """Whether the process is alive and paused."""
        return self._owner is not None and self._owner.is_held

    @property
    def env(self) -> Env:
        """The current incarnation's environment."""
        assert self._env is not None, f"{self.name} is down"
        return self._env

    def boot(self) -> Env:
        """Start the process unless it is already up, and return its environment."""
        if self._owner is not None:
            return self.env
        self.lives += 1
        world = self.world
        owner = self._owner = Owner(world.loop, f"{self.name}.{self.lives}")
        world.trace.note("node", f"{owner.name} boots")
        world.network.power(self.machine, is_on=True)
        key = f"{world.seed}:{owner.name}"
        # Far from every other process's origin, to expose monotonic times that are sent between
        # processes.
        origin_s = float(self._rng.randrange(100_000, 1_000_000))
        self._env = Env(
            node=self.name,
            clock=SimClock(world.loop, owner, origin_s, self),
            rng=Random(f"rng:{key}"),
            ids=RandomIds(Random(f"ids:{key}")),
            tasks=SimSpawn(world.loop, owner),
            transport=SimTransport(world.network, self.machine, owner),
            disk=self.disk.view(owner),
            turn=_Turns(world, Random(f"turn:{key}")).turn,
            uptime=world.now,
            datagrams=None
            if world.datagrams is None
            else SimDatagrams(world.datagrams, self.machine, owner),
        )
        if self.main is not None:
            self._env.spawn("main", self._live(owner, self.main))
        return self._env

    def crash(self, *, is_power_lost: bool = False) -> None:
        """Kill the process, or cut its machine's power."""
        if self._owner is None:
            return
        owner, self._owner, self._env = self._owner, None, None
        self.world.trace.note("node", f"{owner.name} dies power_lost={is_power_lost}")
        owner.kill()
        if is_power_lost:
            self.disk.power_lost()
            self.world.network.power(self.machine, is_on=False)
        else:
            self.disk.process_died()
        self.world.network.process_died(owner, is_power_lost=is_power_lost)
        self.on_death(is_power_lost)

    def pause(self) -> None:
        """Pause the process, as SIGSTOP does. The kernel still accepts incoming traffic."""
        if self._owner is not None:
            self._owner.hold()

    def resume(self) -> None:
        """Resume a paused process."""
        if self._owner is not None:
            self._owner.resume()

    def jump_wall(self, by_s: float) -> None:
        """Step the machine's wall clock. Monotonic time is unaffected."""
        self.wall_offset_s += by_s

    async def _live(self, owner: Owner, main: Main) -> None:
        try:
            await main(self.env)
        except Exception as error:
            if not isinstance(error, self.tolerated):
                self.world.problem(f"{owner.name}: main died: {error!r}")
            self.world.trace.note("node", f"{owner.name} exits with {type(error).__name__}")
            self.world.after(RESTART_AFTER_EXIT_S, self._restart_if_down)
        self.world.after(0.0, lambda: self._exited(owner))

    def _exited(self, owner: Owner) -> None:
        if self._owner is owner:
            self.crash()

    def _restart_if_down(self) -> None:
        if self._owner is None:
            self.boot()


class _Turns:
    """Occasionally delays an actor before it handles a message, as on a busy machine."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world = world
        self._rng = rng

    async def turn(self) -> None:
        if self._world.hesitation and self._rng.random() < self._world.hesitation:
            await asyncio.sleep(self._rng.expovariate(1.0 / 0.02))


class World:
    """All state of one simulation run. Must be created inside the simulated loop."""

    def __init__(self, seed: int, *, is_full_trace: bool = False) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop)
        self.seed = seed
        self.loop = loop
        self.trace = Trace(loop.time, is_full=is_full_trace)
        self.network = SimNetwork(loop, self.rng("network"), self.trace)
        self.datagrams: DatagramNetwork | None = None
        self.nodes: dict[str, SimNode] = {}
        self.hesitation = 0.0
        self.final_checks: list[Callable[[], None]] = []
        """Called once the scenario has returned."""
        self._problems: list[str] = []

    def rng(self, name: str) -> Random:
        """Return a random generator seeded from the world's seed and `name`."""
        return Random(f"{self.seed}:{name}")

    def node(self, name: str, main: Main | None = None, *, machine: str | None = None) -> SimNode:
        """Create a process without booting it. It gets a dedicated machine unless one is named."""
        assert name not in self.nodes, name
        self.nodes[name] = SimNode(self, name, machine or name, main)
        return self.nodes[name]

    def send_datagrams(self) -> None:
        """Enable lossy datagrams for all processes that start from now on."""
        self.datagrams = DatagramNetwork(self.loop, self.network, self.rng("datagrams"))

    def now(self) -> float:
        """Return the virtual time in seconds."""
        return self.loop.time()

    def after(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Schedule a callback that runs regardless of process pauses and crashes."""
        self.network.after(delay_s, callback)

    def problem(self, text: str) -> None:
        """Record a violation.

        The world stops after this round of callbacks, so the last lines of its trace show the
        cause.
        """
        self.trace.note("problem", text)
        self._problems.append(f"{self.now():.3f} {text}")
        self.loop.after_each.append(self.check)

    def problems(self) -> list[str]:
        """Return all recorded problems."""
        return [*self._problems, *self.network.problems, *self.loop.problems]

    def check(self) -> None:
        """Raise `Violation` if any problem was recorded."""
        if problems := self.problems():
            raise Violation("\n".join(problems[:PROBLEMS_SHOWN]))

    def always(self, check: Callable[[], None]) -> None:
        """Call `check` after every round of callbacks. It must be cheap, and fail with
        `Violation`.
        """

        def guarded() -> None:
            try:
                check()
            except Violation as violation:
                self.problem(str(violation))
                self.loop.after_each.remove(guarded)

        self.loop.after_each.append(guarded)

    async def eventually(self, what: str, is_true: Callable[[], bool], *, within_s: float) -> float:
        """Wait until a condition holds, and return the elapsed seconds. Raises `Violation` on
        timeout.
        """
        started_at = self.now()
        while not is_true():
            if self.now() - started_at > within_s:
                raise Violation(f"not within {within_s} s: {what}")
            await asyncio.sleep(POLL_S)
        return self.now() - started_at


Scenario = Callable[[World], Coroutine[Any, Any, None]]


@dataclass(frozen=True)
class Report:
    """The result of one seed."""

    seed: int
    digest: str
    virtual_s: float
    faults: Counter[str]
    features: Counter[str]
    lines: tuple[str, ...]


def simulate(name: str, scenario: Scenario, seed: int, *, is_full_trace: bool = False) -> Report:
    """Run one seed of a scenario.

    Raises:
        SeedFailed: The run failed. The message includes the command to replay it.
    """
    worlds: list[World] = []

    async def main() -> Report:
        world = World(seed, is_full_trace=is_full_trace)
        worlds.append(world)
        if is_full_trace:
            world.loop.step_trace = world.trace
        started_at = world.now()
        await scenario(world)
        for check in world.final_checks:
            check()
        world.check()
        world.trace.note("end", f"order={world.loop.order_digest}")
        digest, virtual_s = world.trace.digest, world.now() - started_at
        lines = tuple(world.trace.lines(world.trace.count))
        return Report(seed, digest, virtual_s, world.trace.faults, world.trace.features, lines)

    try:
        return run(seed, main())
    except Exception as error:
        shown = sys.maxsize if is_full_trace else LINES_SHOWN
        raise SeedFailed(_format_failure(name, seed, worlds, error, shown)) from error


def _format_failure(name: str, seed: int, worlds: list[World], error: Exception, shown: int) -> str:
    text = [f"{name}: seed {seed}: {type(error).__name__}: {error}"]
    for world in worlds:
        text += [f"  {line}" for line in world.trace.lines(shown)]
        text += [f"problem: {problem}" for problem in world.problems()[:PROBLEMS_SHOWN]]
    text.append(f"replay: python -m tests.sim.long --scenario {name} --seed {seed}")
    return "\n".join(text)
