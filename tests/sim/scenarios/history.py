"""Metrics history while leaders are killed and nodes are isolated.

Each node reports constant usage. At the end, every manager must have all samples, except for those
that a leader received in the last seconds before it was killed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from skep.client import connect
from skep.domain.base import SECOND_NS
from skep.domain.messages.history import MEASURES, STEP_S, Annotation, HistoryScope, Sample, Subject
from skep.domain.rows.nodes import NodeDescription
from skep.manager.cluster.timeseries.adapters.database import Database
from skep.manager.cluster.timeseries.core.minutes import Block
from skep.manager.cluster.timeseries.core.retention import RangeQuery, Table
from skep.manager.cluster.timeseries.queries import LAG_S
from skep.manager.cluster.timeseries.service import PERIOD_S
from skep.runtime.env import Env
from skep.worker.adapters.recorder import MIN_BATCHES_PER_REPORT, Recorder
from skep.worker.agent.agent import Agent
from skep.worker.images.managers import ManagerClient
from tests.sim.cluster.cluster import MANAGERS, SimCluster, errors_are_problems
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import inject_fault
from tests.sim.scenarios.updates import start_cluster

CUT_S, CALM_S = 45.0, 15.0
# Points that may be lost with a killed leader: those received since the followers last polled.
LOST_POINTS = int(PERIOD_S) // STEP_S + MIN_BATCHES_PER_REPORT
USE = Sample(subject=Subject.NODE, values=(1.0,) * len(MEASURES[Subject.NODE]))


class MemoryDisk:
    """A `TimeSeriesStorage` that runs the real database in memory, without a thread."""

    def __init__(self) -> None:
        self.database = Database(Path(":memory:"))

    async def open(self) -> None: ...

    async def write(self, minutes: Sequence[Block], marks: Sequence[Annotation]) -> None:
        self.database.write(minutes, marks)

    async def downsample(self, now_s: int) -> None:
        self.database.downsample(now_s)

    async def fit(self, query: RangeQuery, recent: Sequence[Block]) -> RangeQuery | None:
        return self.database.fit(query, recent)

    async def read(self, query: RangeQuery, recent: Sequence[Block]) -> Table:
        return self.database.read(query, recent)

    async def marks(self, since_s: int, names: Sequence[str]) -> tuple[Annotation, ...]:
        return self.database.marks(since_s, names)

    async def close(self) -> None: ...


async def history(world: World) -> None:
    """Isolate a node, kill the leader, and check every manager's history."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        disks = {process.name: MemoryDisk() for process in cluster.processes[:MANAGERS]}
        cluster.history_disks = disks
        for worker in cluster.workers:
            worker.equip = partial(_record, cluster.control_addresses)
        try:
            await _play(cluster)
        finally:
            for disk in disks.values():
                disk.database.close()


def _record(managers: Sequence[str], env: Env, _: Agent, __: NodeDescription) -> None:
    async def read() -> tuple[Sample, ...]:
        return (USE,)

    env.spawn("history", Recorder(env, ManagerClient(env, lambda: (*managers,)), read).run())


async def _play(cluster: SimCluster) -> None:
    world, rng = cluster.world, cluster.world.rng("history")
    await start_cluster(cluster)
    env = world.nodes["operator"].env
    started_s = env.wall() // SECOND_NS + STEP_S
    heal = inject_fault(world, rng.choice(cluster.workers).agent, "cut")
    await env.clock.sleep(rng.uniform(CUT_S, CUT_S + PERIOD_S))
    leader = cluster.leader()
    assert leader is not None
    restart = inject_fault(world, world.nodes[leader.config.node_id], "kill")
    await env.clock.sleep(rng.uniform(1.0, PERIOD_S))
    heal()
    restart()
    await env.clock.sleep(CALM_S)
    span_s = (env.wall() // SECOND_NS - started_s) // STEP_S * STEP_S
    await env.clock.sleep(PERIOD_S + MIN_BATCHES_PER_REPORT * STEP_S)
    for address in cluster.control_addresses:
        client = connect([address], env=env)
        since_s = env.wall() // SECOND_NS - LAG_S - started_s
        response = await client.history.get(
            HistoryScope.NODES, since_s=since_s, step_s=STEP_S, allow_stale=True
        )
        await client.close()
        series_by_node = {
            series.name: series.points for series in response.series if series.measure == "cpu"
        }
        for worker in cluster.workers:
            first = math.ceil((started_s - response.first_at_s) / STEP_S)
            points = series_by_node.get(worker.name, ())[first : first + span_s // STEP_S]
            if span_s // STEP_S - points.count(1.0) > LOST_POINTS:
                raise Violation(f"{address} is missing the history of {worker.name}: {points}")
