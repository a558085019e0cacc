"""Additional faults for the Raft and store scenarios.

Leaders are preferred victims. Machines form a line or a ring and reach only their neighbors.
Processes are paused for up to a minute, or killed during a snapshot. Clocks run at different rates,
and Raft frames are replayed.
"""

from __future__ import annotations

import itertools
import math

from tests.sim.database.raft import RaftCluster
from tests.sim.database.repeated_frames import FrameReplayer
from tests.sim.environment.nemesis import FAMILY_SHARE, Nemesis, boot

LONGEST_STOP_S = 60.0
# Approximate time to write a snapshot to disk.
SNAPSHOT_S = 0.01
# Far more drift than real clocks have. Elections tolerate twice as much.
PACES = (0.75, 1.35)


def make_nemesis(cluster: RaftCluster) -> Nemesis:
    """Return a nemesis with the additional faults. Must be called before the nodes boot.

    It uses only dedicated random generators.
    """
    world, rng = cluster.world, cluster.world.rng("harder")
    processes = cluster.processes
    armed: set[str] = set()

    def leader() -> None:
        if (leading := cluster.leader()) is not None:
            nemesis.disrupt_leader(leading.process, rng)

    def row() -> None:
        machines = rng.sample(nemesis.machines, len(nemesis.machines))
        near = set(itertools.pairwise(machines))
        if len(machines) > 3:
            near.add((machines[-1], machines[0]))
        far = [(a, b) for a in machines for b in machines if not {(a, b), (b, a)} & near]
        nemesis.cut("row", [(a, b) for a, b in far if a != b])

    def stop() -> None:
        process = rng.choice(processes)
        stop_s = math.exp(rng.uniform(0.0, math.log(LONGEST_STOP_S)))
        nemesis.note("stop", f"{process.name} {stop_s:.2f} s")
        process.pause()
        nemesis.later(stop_s, process.resume)

    def snapshot() -> None:
        armed.add(rng.choice(processes).name)

    def snapshotting(name: str) -> None:
        if name not in armed:
            return
        armed.remove(name)
        process, is_power_lost = world.nodes[name], rng.random() < 0.5
        nemesis.note("snapshot", name)
        after_s = rng.expovariate(1.0 / SNAPSHOT_S)
        nemesis.later(after_s, lambda: process.crash(is_power_lost=is_power_lost))
        nemesis.later(after_s + rng.uniform(0.1, 3.0), lambda: boot(process))

    extra = {"leader": leader, "row": row, "stop": stop, "snapshot": snapshot}
    nemesis = Nemesis(world, processes, extra=extra)
    cluster.ledger.on_snapshot = snapshotting
    if rng.random() < FAMILY_SHARE:
        for process in processes:
            process.clock_pace = rng.uniform(*PACES)
    if rng.random() < FAMILY_SHARE:
        share = math.exp(rng.uniform(math.log(0.01), math.log(0.3)))
        world.network.echoes = FrameReplayer(world.rng("echoes"), share)
    return nemesis
