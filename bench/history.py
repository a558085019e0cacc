"""Measure the overhead of the metrics history on managers and agents, and its query latency.

The manager side runs in this process with a real disk, and with a clock that is advanced through an
hour of reports. With `--beside COMMIT`, a second agent in the same cluster runs that commit
concurrently, with the same number of tasks.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import random
import statistics
import tempfile
import time
from collections.abc import AsyncGenerator, Iterator
from functools import partial
from pathlib import Path

from bench import machine
from bench.net.load import cpu_s
from bench.report import Effort, Row, at_most, iterate_async, paired, run, skipped, with_max_ratio
from skep.api import codec
from skep.domain.base import SECOND_NS, ClusterId
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.history import (
    STEP_S,
    GetHistoryRequest,
    GetHistoryResponse,
    HistoryReport,
    HistoryScope,
    Sample,
    SampleBatch,
    Subject,
)
from skep.domain.samples import pack_batch
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.timeseries.adapters.threaded import ThreadedDatabase
from skep.manager.cluster.timeseries.core.retention import HOUR_S
from skep.manager.cluster.timeseries.service import GET, PERIOD_S, REPORT, TimeSeriesService
from skep.manager.database.store.store import Store
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import LoopClock, Monotonic, WallNs, real_env
from tests.support.dockerd import BUSYBOX, dockerd
from tests.support.imageshop import cluster_on
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.netcluster import unavailable_reason

NODES, SERVICES, REPLICAS = 20, 200, 5
TASKS_OF_AGENT = 50
NODES_OF_AGENTS = ("w1", "w2")
WITHIN_S = 120.0


class SteppedClock(LoopClock):
    """A clock on which `sleep` blocks until `step` is called, unless it only yields."""

    def __init__(self) -> None:
        self._ahead_s = 0.0
        self._is_asleep, self._is_due = asyncio.Event(), asyncio.Event()

    def now(self) -> Monotonic:
        return Monotonic(super().now() + self._ahead_s)

    def wall(self) -> WallNs:
        return WallNs(super().wall() + int(self._ahead_s) * SECOND_NS)

    async def sleep(self, delay_s: float) -> None:
        if delay_s == 0:
            # A query yields to the event loop whenever it has been busy for a while.
            await super().sleep(delay_s)
            return
        self._is_asleep.set()
        await self._is_due.wait()
        self._is_due.clear()

    async def step(self, by_s: float) -> None:
        """Advance the clock, and wait until the sleeping task goes back to sleep."""
        await self._is_asleep.wait()
        self._ahead_s += by_s
        self._is_asleep.clear()
        self._is_due.set()
        await self._is_asleep.wait()


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--beside", metavar="COMMIT", help="an earlier commit to compare with")
    commit = parser.parse_known_args()[0].beside
    run("history", "measure the overhead of the metrics history", partial(measure, commit), parser)


def measure(commit: str | None, effort: Effort) -> Iterator[Row]:
    """Measure a manager, then agents that run processes and containers."""
    yield from iterate_async(_manager(effort))
    nodes = NODES_OF_AGENTS[: 1 if commit is None else 2]
    flags = ("--managers", "1", "--workers", str(len(nodes)))
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        earlier = (
            None if commit is None else (commit, machine.checked_out(commit, directory / "old"))
        )
        with local_cluster(directory / "processes", *flags, stack=None) as cluster:
            yield from _agents("processes", cluster, ("--",), earlier, effort)
        if reason := unavailable_reason("containers"):
            yield skipped("agent with containers", reason)
            return
        with contextlib.ExitStack() as stack:
            engines = {node: stack.enter_context(dockerd()) for node in nodes}
            cluster = stack.enter_context(cluster_on(engines, directory / "containers", *flags))
            yield from _agents("containers", cluster, (BUSYBOX,), earlier, effort)


async def _manager(effort: Effort) -> AsyncGenerator[Row, None]:
    with tempfile.TemporaryDirectory() as name, contextlib.closing(RealDisk(Path(name))) as disk:
        clock = SteppedClock()
        env = real_env("m1", GrpcTransport(), disk)._replace(clock=clock)
        before_mb = machine.memory_mb("self")["Rss"]
        file = ThreadedDatabase(Path(name, "history.db"))
        history = TimeSeriesService(env, Store(env), LeaderClient(env, is_leader=True), "m1", file)
        running, calls = env.spawn("history", history.run()), history.handlers()
        # Responses include only complete minutes.
        for _ in range(int(effort.select(HOUR_S, HOUR_S, 180) / PERIOD_S)):
            await clock.step(PERIOD_S)
            for node in range(NODES):
                identity = Identity(cluster_id=ClusterId("c"), role=Role.WORKER, name=f"w{node}")
                current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=0))
                await calls[REPORT](codec.encode(_report(node, env.wall() // SECOND_NS)))
        grown_mb = machine.memory_mb("self")["Rss"] - before_mb
        yield at_most("manager memory for the history of 1,000 tasks", "MB", grown_mb, 15)
        request, times_ms = codec.encode(GetHistoryRequest(scope=HistoryScope.SERVICES)), []
        for _ in range(effort.select(20, 5, 1)):
            start_time = time.perf_counter()
            response = codec.decode(GetHistoryResponse, await calls[GET](request))
            times_ms.append(1000 * (time.perf_counter() - start_time))
            assert len({curve.name for curve in response.series}) == SERVICES
        label = (
            f"query one hour of {SERVICES} services at 1 min resolution, median of {len(times_ms)}"
        )
        yield at_most(label, "ms", statistics.median(times_ms), 100)
        running.cancel()
        await history.close()


def _report(node: int, now_s: int) -> HistoryReport:
    """Return a report with two sample batches of random values for a node's tasks."""

    def reading(task: int) -> Sample:
        values = (*(random.random() for _ in range(6)), 0.0)
        service, slot = f"shop_web{task // REPLICAS}", str(task % REPLICAS + 1)
        return Sample(subject=Subject.TASK, service=service, name=slot, values=values)

    tasks = range(node, SERVICES * REPLICAS, NODES)
    times = (now_s - STEP_S, now_s)
    moments = (SampleBatch(at_s=at_s, samples=tuple(map(reading, tasks))) for at_s in times)
    return HistoryReport(now_s=now_s, packed_batches=tuple(map(pack_batch, moments)))


def _agents(
    kind: str,
    cluster: LocalCluster,
    image: tuple[str, ...],
    earlier: tuple[str, Path] | None,
    effort: Effort,
) -> Iterator[Row]:
    """Measure the CPU and memory usage of w1's agent, and of w2's agent at an earlier commit."""
    nodes = NODES_OF_AGENTS[: len(cluster.workers())]
    if earlier is not None:
        for node, source in zip(nodes, (machine.ROOT, earlier[1]), strict=True):
            cluster.environ["PYTHONPATH"] = str(source)
            cluster.kill(f"{node}.agent")
            cluster.start(f"{node}.agent")
        del cluster.environ["PYTHONPATH"]
    count = effort.select(TASKS_OF_AGENT, TASKS_OF_AGENT, 1)
    for node in nodes:
        flags = ("--name", node, "--replicas", str(count), "--constraint", f"node.hostname=={node}")
        cluster.skep("service", "create", "--detach", *flags, *image, "sleep", "86400")
    eventually(lambda: all(len(cluster.running(node)) == count for node in nodes), WITHIN_S)
    pids = [cluster.pid_of(f"{node}.agent") for node in nodes]
    rounds, span_s = effort.select((5, 30.0), (2, 10.0), (1, 0.1))
    time.sleep(span_s / 3)
    shares = [list[float]() for _ in nodes]
    for _ in range(rounds):
        before_s = [cpu_s([pid]) for pid in pids]
        time.sleep(span_s)
        for used, pid, was_s in zip(shares, pids, before_s, strict=True):
            used.append(100 * (cpu_s([pid]) - was_s) / span_s)
    name = f"agent with {TASKS_OF_AGENT} {kind}"
    row = Row(f"{name}: CPU (one core)", "%", statistics.median(shares[0]))
    own_mb, *others_mb = (machine.memory_mb(pid)["Rss"] for pid in pids)
    if earlier is None:
        yield from (row, Row(f"{name}: memory", "MB", own_mb))
        return
    row = dataclasses.replace(row, peer_name=earlier[0])
    yield with_max_ratio(paired(row, *shares), 1.05)
    yield at_most(f"{name}: memory increase over {earlier[0]}", "MB", own_mb - others_mb[0], 6)


if __name__ == "__main__":
    main()
