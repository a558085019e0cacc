"""Measure whether the leader's memory grows with the number of task status updates.

Ten services of 200 tasks each, on 50 simulated workers, are repeatedly updated one at a time. Old
tasks, revisions and stored responses eventually expire, after which memory usage should stay flat.
"""

from __future__ import annotations

import argparse
import dataclasses
import tempfile
import time
from collections.abc import AsyncGenerator, Iterator
from functools import partial
from pathlib import Path

from bench.report import Effort, Row, iterate_async, run
from bench.swarm.board import TaskTracker
from bench.swarm.processes import Size, Swarm, leader_of, memory_kb, pinned, spec_of, until
from skep.client.cluster import Cluster, connect
from skep.domain.base import replace
from skep.domain.spec.service import ServiceSpec
from tests.support.managers import Managers

SIZE = Size(managers=1, workers=50, services=10, tasks=2_000, rolled=0, lost=0, clients=0)
MIN_SIZE = dataclasses.replace(SIZE, workers=1, services=1, tasks=2)
STEP = 50_000


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--minutes", type=float, help="duration of the run (default: 15)")
    minutes = parser.parse_known_args()[0].minutes

    def rows(effort: Effort) -> Iterator[Row]:
        span_s = 60 * (minutes or effort.select(15.0, 1.0, 0.0))
        size, step = effort.select((SIZE, STEP), (SIZE, STEP), (MIN_SIZE, 1))
        with tempfile.TemporaryDirectory() as directory:
            yield from iterate_async(
                _measure(Path(directory), size, step, time.monotonic() + span_s)
            )

    run("swarm.growth", "measure the leader's memory growth over many status updates", rows, parser)


async def _measure(
    directory: Path, size: Size, step: int, ends_at: float
) -> AsyncGenerator[Row, None]:
    replicas = size.tasks // size.services
    with Managers(directory, size.managers, [pinned(0)]) as managers:
        swarm = Swarm(size, directory, managers)
        try:
            async with connect(managers.addresses, identity=managers.admin) as cluster:
                swarm.wait_started()
                await swarm.wait_for_sessions(0)
                pid, board = managers.pid(await leader_of(cluster)), TaskTracker(cluster)
                async with board.watching():
                    for number in range(size.services):
                        await cluster.services.create(spec_of(number, replicas))
                    await until(lambda: board.running() >= size.tasks)
                    due, release = step, 0
                    while not release or time.monotonic() < ends_at:
                        release += 1
                        for number in range(size.services):
                            await _update(cluster, board, f"s{number}", release, replicas)
                        if board.statuses >= due:
                            due = board.statuses + step
                            memory = memory_kb(pid) / 1024
                            yield Row(
                                f"memory after {board.statuses:,} status updates", "MiB", memory
                            )
        finally:
            swarm.close()


async def _update(
    cluster: Cluster, board: TaskTracker, name: str, release: int, replicas: int
) -> None:
    service = await cluster.services.change(name, partial(_with_release, release))
    await until(lambda: board.updated({service.id: service.revision}) >= replicas)


def _with_release(number: int, spec: ServiceSpec) -> ServiceSpec:
    changed = replace(spec.task.run, env=(("RELEASE", str(number)),))
    return replace(spec, task=replace(spec.task, run=changed))


if __name__ == "__main__":
    main()
