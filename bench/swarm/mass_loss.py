"""Cut nine of ten simulated workers off from the managers, and check that they return unharmed.

No other node may be marked down, no node may be marked down twice, the leader must stay, and no
task may be replaced, except for one in each service that has no task left.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import gc
import os
import tempfile
import time
from collections import Counter
from collections.abc import AsyncGenerator, Iterator
from pathlib import Path
from random import Random

from bench.net.load import cpu_s
from bench.report import Effort, Row, at_most, iterate_async, run
from bench.swarm.board import NodeTracker, TaskTracker
from bench.swarm.processes import Size, Swarm, leader_of, pinned, spec_of, until
from skep.client.cluster import connect
from tests.support.managers import Managers

FULL = Size(managers=3, workers=1000, services=300, tasks=30_000, rolled=0, lost=900, clients=0)
QUICK = dataclasses.replace(FULL, workers=100, services=30, tasks=3000, lost=90)
ONCE = dataclasses.replace(FULL, managers=1, workers=4, services=1, tasks=4, lost=3)
AWAY_S = 30.0
# Long enough for an overloaded leader to mark a node down.
WATCH_S = 10.0


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    for name in ("workers", "services", "tasks", "lost"):
        parser.add_argument(f"--{name}", type=int, help=f"default: {getattr(FULL, name)}")
    overrides = {k: v for k, v in vars(parser.parse_known_args()[0]).items() if v is not None}

    def rows(effort: Effort) -> Iterator[Row]:
        if effort is not Effort.ONCE:
            os.sched_setaffinity(0, {1 % (os.cpu_count() or 1)})
        gc.disable()
        size = dataclasses.replace(effort.select(FULL, QUICK, ONCE), **overrides)
        with tempfile.TemporaryDirectory() as directory:
            yield from iterate_async(_measure(Path(directory), size, effort is Effort.ONCE))

    run("swarm.mass_loss", "cut most workers off, and let them return", rows, parser)


async def _measure(directory: Path, size: Size, is_brief: bool) -> AsyncGenerator[Row, None]:
    with Managers(directory, size.managers, [pinned(0)] * size.managers) as managers:
        swarm = Swarm(size, directory, managers)
        try:
            async with connect(managers.addresses, identity=managers.admin) as cluster:
                swarm.wait_started()
                await swarm.wait_for_sessions(0)
                board, replicas = TaskTracker(cluster), size.tasks // size.services
                async with board.watching(), NodeTracker(cluster).watching() as nodes:
                    for number in range(size.services):
                        await cluster.services.create(spec_of(number, replicas))
                    await until(lambda: board.running() >= replicas * size.services)
                    for row in await _cut_and_restore(swarm, board, nodes.losses, is_brief):
                        yield row
        finally:
            swarm.close()


async def _cut_and_restore(
    swarm: Swarm, board: TaskTracker, losses: Counter[str], is_brief: bool
) -> list[Row]:
    cluster = board.cluster
    info, lost = await cluster.info(), Random(0).sample(swarm.names, swarm.size.lost)
    survivors = {*swarm.names} - {*lost}
    served = {task.service_id for task in board.tasks.values() if task.node_id in survivors}
    pid, count, tasks = (
        swarm.managers.pid(await leader_of(cluster)),
        board.running(),
        {*board.tasks},
    )
    cut_at, used_s = time.monotonic(), cpu_s([pid])
    swarm.send_command(f"cut {' '.join(lost)}")
    await until(lambda: len(losses) >= len(lost))
    down_s = time.monotonic() - cut_at
    await asyncio.sleep(0.0 if is_brief else AWAY_S - down_s)
    restored_at, away_cpu_s = time.monotonic(), cpu_s([pid]) - used_s
    swarm.send_command("restore")
    sessions_s = await swarm.wait_for_sessions(info.term)
    await until(lambda: board.running() >= count and not board.stopping)
    converged_s, return_cpu_s = time.monotonic() - restored_at, cpu_s([pid]) - used_s - away_cpu_s
    await asyncio.sleep(0.0 if is_brief else WATCH_S)
    return [
        Row(f"{len(lost)} workers cut off: until all are marked down", "s", down_s),
        Row("leader CPU time during the cut", "s", away_cpu_s),
        Row("workers return: until all have a session", "s", sessions_s),
        Row(f"workers return: until all {count} tasks are running", "s", converged_s),
        Row("leader CPU time during the return", "s", return_cpu_s),
        at_most("further node losses", "", losses.total() - len(lost), 0),
        at_most("elections", "", (await cluster.info()).term - info.term, 0),
        at_most(
            "replacement tasks", "", len(board.created - tasks), swarm.size.services - len(served)
        ),
    ]


if __name__ == "__main__":
    main()
