"""Random fault injection. Each fault is undone after a while, and `heal` undoes all of them.

This is swarm testing: each seed enables a subset of the fault types and draws their severity,
because many bugs need one type of fault to be frequent and another to be absent.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections.abc import Callable, Mapping, Sequence
from random import Random

from tests.sim.environment.world import SimNode, World

Fault = Callable[[], None]

# Fraction of seeds in which a fault type is enabled.
FAMILY_SHARE = 0.5
LONGEST_PAUSE_S = 12.0
LONGEST_OUTAGE_S = 10.0


class Nemesis:
    """Injects faults into processes and the links between their machines.

    Args:
        victims: Processes to target. A process that is listed more than once is chosen more often.
        extra: Scenario-specific faults, which undo themselves or last until `heal`.
        only: The built-in fault types to use, for scenarios that cannot tolerate all of them.
    """

    def __init__(
        self,
        world: World,
        victims: Sequence[SimNode],
        *,
        extra: Mapping[str, Fault] | None = None,
        only: frozenset[str] | None = None,
    ) -> None:
        self._world = world
        self._victims = tuple(victims)
        self._rng = world.rng("nemesis")
        self._is_over = False
        self._life = 0
        families: dict[str, Fault] = {
            "kill": self._kill,
            "power": self._power,
            "pause": self._pause,
            "partition": self._partition,
            "one_way": self._one_way,
            "reset": self._reset,
            "slow_link": self._slow_link,
            "slow_disk": self._slow_disk,
            "sync_error": self._sync_error,
            "full_disk": self._full_disk,
            "wall_jump": self._wall_jump,
            **(extra or {}),
        }
        allowed = {
            n: f for n, f in families.items() if only is None or n in only or n in (extra or {})
        }
        chosen = {n: f for n, f in allowed.items() if self._rng.random() < FAMILY_SHARE}
        self.families = chosen or allowed
        self._weights = [self._rng.uniform(0.2, 1.0) for _ in self.families]
        self.mean_gap_s = self._log_uniform(0.6, 6.0)
        self._draw_behavior()

    @property
    def machines(self) -> list[str]:
        """The machines of the victims."""
        return sorted({victim.machine for victim in self._victims})

    async def run(self, for_s: float) -> None:
        """Inject faults for this many seconds. Remaining faults last until `heal`."""
        end = self._world.now() + for_s
        while True:
            gap_s = self._rng.expovariate(1.0 / self.mean_gap_s)
            if self._world.now() + gap_s >= end:
                await asyncio.sleep(end - self._world.now())
                return
            await asyncio.sleep(gap_s)
            inject = self._rng.choices(list(self.families.values()), self._weights)[0]
            inject()

    def heal(self) -> None:
        """Undo all link, disk and process faults."""
        self._life += 1
        self._world.trace.note("nemesis", "heals")
        self._world.network.heal_all()
        self._world.network.behavior.loss = 0.0
        self._world.network.echoes = None
        self._world.hesitation = 0.0
        for victim in self._victims:
            behavior = victim.disk.behavior
            behavior.slowness, behavior.sync_error = 1.0, 0.0
            behavior.make_room()
            victim.resume()
            victim.boot()

    def later(self, after_s: float, undo: Callable[[], None]) -> None:
        """Undo a fault after a delay, unless `heal` is called first."""
        generation = self._life

        def undo_unless_healed() -> None:
            if self._life == generation:
                undo()

        self._world.loop.call_later(after_s, undo_unless_healed, context=contextvars.Context())

    def note(self, kind: str, text: str) -> None:
        """Record a fault."""
        self._world.trace.fault(kind, text)

    def isolate(self, machine: str) -> None:
        """Temporarily isolate one machine from all other machines."""
        others = [other for other in self.machines if other != machine]
        pairs = [(machine, other) for other in others] + [(other, machine) for other in others]
        self.cut("isolate", pairs)

    def cut(self, kind: str, pairs: list[tuple[str, str]]) -> None:
        """Temporarily cut the link from the first to the second machine of each pair."""
        self.note(kind, " ".join(f"{a}>{b}" for a, b in pairs))
        for a, b in pairs:
            self._world.network.cut(a, b)

        def undo() -> None:
            for a, b in pairs:
                self._world.network.heal(a, b)

        self.later(self._log_uniform(0.3, 2 * LONGEST_OUTAGE_S), undo)

    def disrupt_leader(self, leader: SimNode, rng: Random) -> None:
        """Temporarily kill, pause or isolate the leader."""
        self.note("leader", leader.name)
        down_s = rng.uniform(0.2, 8.0)
        match rng.randrange(3):
            case 0:
                leader.crash(is_power_lost=rng.random() < 0.5)
                self.later(down_s, lambda: boot(leader))
            case 1:
                leader.pause()
                self.later(down_s, leader.resume)
            case _:
                self.isolate(leader.machine)

    # ------------------------------------------------------------------------------ fault types

    def _kill(self) -> None:
        for victim in self._pick():
            if victim.is_up:
                self.note("kill", victim.name)
                victim.crash()
                self.later(self._rng.uniform(0.1, LONGEST_OUTAGE_S), lambda v=victim: boot(v))  # type: ignore[misc]

    def _power(self) -> None:
        machines = {victim.machine for victim in self._pick()}
        outage_s = self._rng.uniform(0.5, LONGEST_OUTAGE_S)
        for victim in self._victims:
            if victim.machine in machines and victim.is_up:
                self.note("power", victim.name)
                victim.crash(is_power_lost=True)
                self.later(outage_s, lambda v=victim: boot(v))  # type: ignore[misc]

    def _pause(self) -> None:
        victim = self._rng.choice(self._victims)
        pause_s = self._log_uniform(0.05, LONGEST_PAUSE_S)
        self.note("pause", f"{victim.name} {pause_s:.2f} s")
        victim.pause()
        self.later(pause_s, victim.resume)

    def _partition(self) -> None:
        machines = self.machines
        size = 1 if self._rng.random() < 0.5 else self._rng.randint(1, max(1, len(machines) - 1))
        # Weighted draws, so one machine may be drawn twice.
        inside = {self._rng.choice(self._victims).machine for _ in range(size)}
        pairs = [(a, b) for a in machines for b in machines if (a in inside) != (b in inside)]
        self.cut("partition", pairs)

    def _one_way(self) -> None:
        machines = self.machines
        pairs = [(a, b) for a in machines for b in machines if a != b]
        count = self._rng.randint(1, max(1, len(pairs) // 2))
        self.cut("one_way", self._rng.sample(pairs, min(count, len(pairs))))

    def _reset(self) -> None:
        if len(self.machines) > 1:
            a, b = self._rng.sample(self.machines, 2)
            self.note("reset", f"{a} {b}")
            self._world.network.reset(a, b)

    def _slow_link(self) -> None:
        if len(self.machines) > 1:
            a, b = self._rng.sample(self.machines, 2)
            factor = self._log_uniform(5.0, 500.0)
            self.note("slow_link", f"{a}>{b} x{factor:.0f}")
            self._world.network.slowness[a, b] = factor
            undo: Callable[[], None] = lambda: _forget(self._world.network.slowness, (a, b))  # noqa: E731
            self.later(self._log_uniform(0.5, 20.0), undo)

    def _slow_disk(self) -> None:
        behavior = self._rng.choice(self._victims).disk.behavior
        behavior.slowness = self._log_uniform(5.0, 300.0)
        self.note("slow_disk", f"x{behavior.slowness:.0f}")
        self.later(self._log_uniform(0.5, 15.0), lambda: setattr(behavior, "slowness", 1.0))

    def _sync_error(self) -> None:
        behavior = self._rng.choice(self._victims).disk.behavior
        behavior.sync_error = self._log_uniform(0.02, 0.5)
        # The disk records a fault for each error that it raises.
        self.later(self._log_uniform(0.1, 3.0), lambda: setattr(behavior, "sync_error", 0.0))

    def _full_disk(self) -> None:
        victim = self._rng.choice(self._victims)
        victim.disk.behavior.is_full = True
        self.note("full_disk", victim.name)
        undo: Callable[[], None] = lambda: setattr(victim.disk.behavior, "is_full", False)  # noqa: E731
        self.later(self._log_uniform(0.2, 5.0), undo)

    def _wall_jump(self) -> None:
        victim = self._rng.choice(self._victims)
        by_s = self._rng.choice((-1, 1)) * self._log_uniform(0.5, 100_000.0)
        self.note("wall_jump", f"{victim.name} {by_s:.1f} s")
        victim.jump_wall(by_s)

    # ------------------------------------------------------------------------- random choices

    def _pick(self) -> list[SimNode]:
        """Pick victims: usually one, sometimes several, and rarely all."""
        draw = self._rng.random()
        if draw < 0.75:
            return [self._rng.choice(self._victims)]
        if draw < 0.95:
            return self._rng.sample(self._victims, self._rng.randint(1, len(self._victims)))
        return list(self._victims)

    def _log_uniform(self, low: float, high: float) -> float:
        return math.exp(self._rng.uniform(math.log(low), math.log(high)))

    def _draw_behavior(self) -> None:
        behavior = self._world.network.behavior
        behavior.mean_delay_s = self._log_uniform(0.0001, 0.01)
        behavior.loss = self._rng.choice((0.0, 0.0, 0.001, 0.01, 0.03))
        behavior.keepalive_s = self._log_uniform(2.0, 15.0)
        behavior.window = self._rng.choice((1, 4, 16, 64))
        self._world.hesitation = self._rng.choice((0.0, 0.0, 0.01, 0.1))
        mean_sync_s = self._log_uniform(0.0002, 0.01)
        for victim in self._victims:
            victim.disk.behavior.mean_sync_s = mean_sync_s


def boot(victim: SimNode) -> None:
    victim.boot()


def _forget(slowness: dict[tuple[str, str], float], link: tuple[str, str]) -> None:
    slowness.pop(link, None)
