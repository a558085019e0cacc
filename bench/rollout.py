"""Measures changes of what runs: a rolling update of ten replicas, and the replacement of a killed
task.

A watch of the control API observes everything, as a program would that follows its release. The
clock starts before the call that requests the change. Tasks stop at once. Seconds are the p90 of
the trials, with the median beside them.
"""

from __future__ import annotations

import os
import queue
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.report import Effort, Recorded, Row, at_most, percentile, run, seconds
from skep.client import sync
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.messages.control import WatchAction, WatchEvent
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from tests.support.local_cluster import LocalCluster, kill_pid, local_cluster

TRIALS = 20
REPLICAS = 10
PARALLELISM = 2
DEFAULT_MONITOR_S = UpdatePolicy().monitor_ns / SECOND_NS
LIMIT_S = 120.0

# Medians of three nodes on one machine, host network; until all new tasks run, and until completed.
SWARM = "Docker Swarm 20.10.24, containers, two busy cores (load 7 to 9), 2026-11-23"
SWARM_S = {UpdateOrder.STOP_FIRST: (18.7, 23.7), UpdateOrder.START_FIRST: (5.8, 7.5)}
SWARM_KILLED_S = 0.49
AIM_S = {UpdateOrder.STOP_FIRST: 3.0, UpdateOrder.START_FIRST: 2.0}
MISSING_AIM = {UpdateOrder.STOP_FIRST: PARALLELISM, UpdateOrder.START_FIRST: 0}


def main() -> None:
    """Measure and print."""
    run("rollout", "rolling updates and replacements, seen by a watch", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Measures everything in one cluster."""
    with (
        tempfile.TemporaryDirectory() as home,
        local_cluster(Path(home), *effort.cluster_flags()) as cluster,
        sync.connect(_control(cluster), identity=cluster.identity) as client,
    ):
        for order in UpdateOrder:
            yield from _updates(client, order, effort)
        yield from _killed_task(client, effort.of(TRIALS, 2, 1))


@dataclass(frozen=True)
class Rollout:
    """One update: seconds until all new tasks ran and until it was reported complete, and the
    lowest and highest number of running tasks meanwhile."""

    running_s: float
    completed_s: float
    fewest: int
    maximum: int


class Follower:
    """A watch of one service in a separate thread, which records the time of each event. It ends
    with the service."""

    def __init__(self, client: sync.Cluster, from_version: int, service: Service) -> None:
        self._events: queue.SimpleQueue[tuple[float, WatchEvent]] = queue.SimpleQueue()
        self._is_open = threading.Event()
        self._service = service
        self._watch = client.watch(from_version=from_version, kinds=("service", "task"))
        self._thread = threading.Thread(target=self._follow, name="follower", daemon=True)
        self._thread.start()

    def __iter__(self) -> Iterator[tuple[float, WatchEvent]]:
        while True:
            yield self._events.get(timeout=LIMIT_S)

    def until_open(self) -> None:
        """Wait for the first event, so that opening the stream isn't measured."""
        assert self._is_open.wait(LIMIT_S)

    def join(self) -> None:
        """Wait for the end."""
        self._thread.join(LIMIT_S)

    def _follow(self) -> None:
        for event in self._watch:
            self._is_open.set()
            if event.service is not None and event.service.id == self._service.id:
                if event.action is WatchAction.REMOVE:
                    break
            elif event.task is None or event.task.service_id != self._service.id:
                continue
            self._events.put((time.perf_counter(), event))


@contextmanager
def _service(client: sync.Cluster, spec: ServiceSpec) -> Iterator[tuple[Service, Follower]]:
    """A converged service with an open watch; removed at the end."""
    version = client.info().version
    service = client.services.create(spec)
    follower = Follower(client, version, service)
    try:
        client.wait_converged([service.id], timeout_s=LIMIT_S)
        follower.until_open()
        yield service, follower
    finally:
        client.services.remove(service.id)
        client.wait_removed([service.id], timeout_s=LIMIT_S)
        follower.join()


def _spec(name: str, replicas: int, update: UpdatePolicy) -> ServiceSpec:
    task = TaskSpec(run=RunSpec(command=("sleep", "100000")), restart=RestartPolicy(delay_ns=0))
    return ServiceSpec(name=name, task=task, replicas=replicas, update=update)


def _updates(client: sync.Cluster, order: UpdateOrder, effort: Effort) -> Iterator[Row]:
    """Without a monitor period, and once with the default one, which may add only its own
    length: once for the proof by the first batch, and once for the last batch."""
    trials, replicas = effort.of((TRIALS, REPLICAS), (2, REPLICAS), (1, 1))
    monitor_s = effort.of(DEFAULT_MONITOR_S, DEFAULT_MONITOR_S, 0.1)
    policy = UpdatePolicy(parallelism=PARALLELISM, order=order, monitor_ns=0)
    name = f"{order.value.replace('_', '-')}, {replicas} replicas by {PARALLELISM}"
    with _service(client, _spec("rollout", replicas, policy)) as (service, follower):
        rollouts = [_rollout(client, follower, service, policy) for _ in range(trials)]
        policy = replace(policy, monitor_ns=round(monitor_s * SECOND_NS))
        watched = _rollout(client, follower, service, policy)
    aim_s = AIM_S[order]
    running_s, completed_s = (Recorded(each, SWARM) for each in SWARM_S[order])
    times = [each.running_s for each in rollouts]
    yield from seconds(f"{name}: all run", times, aim_s, running_s)
    times = [each.completed_s for each in rollouts]
    yield from seconds(f"{name}: complete", times, aim_s)
    yield at_most(
        f"{name}: complete, monitor {monitor_s:g} s",
        "s",
        watched.completed_s,
        aim_s + 2 * monitor_s,
        completed_s,
    )
    missing = replicas - min(each.fewest for each in rollouts)
    yield at_most(f"{name}: missing at once, most", "tasks", missing, MISSING_AIM[order])
    extra = max(each.maximum for each in rollouts) - replicas
    yield Row(f"{name}: extra at once, most", "tasks", extra)


def _rollout(
    client: sync.Cluster, follower: Follower, service: Service, policy: UpdatePolicy
) -> Rollout:
    tasks = {task.id: task for task in client.tasks.list(service=service.id)}
    began = time.perf_counter()
    asked = client.services.change(service.id, lambda spec: _next_release(spec, policy))
    running_s: float | None = None
    counts = [asked.spec.replicas]
    version = asked.version
    for at, event in follower:
        if event.version > version:
            # All events of the previous commit have arrived.
            counts.append(_running(tasks.values()))
            version = event.version
        if event.task is not None and event.version >= asked.version:
            tasks[event.task.id] = event.task
            new = [task for task in tasks.values() if task.revision == asked.revision]
            if running_s is None and _running(new) == asked.spec.replicas:
                running_s = at - began
        if running_s is not None and _is_complete(event.service, asked):
            return Rollout(running_s, at - began, min(counts), max(counts))
    raise AssertionError("a watch has no end")


def _next_release(spec: ServiceSpec, policy: UpdatePolicy) -> ServiceSpec:
    """A change that needs new tasks."""
    number = int(dict(spec.task.run.env).get("RELEASE", "0")) + 1
    run = replace(spec.task.run, env=pairs({"RELEASE": str(number)}))
    return replace(spec, task=replace(spec.task, run=run), update=policy)


def _running(tasks: Iterable[Task]) -> int:
    return sum(task.status.state is TaskState.RUNNING for task in tasks)


def _is_complete(row: Service | None, asked: Service) -> bool:
    return (
        row is not None
        and row.revision == asked.revision
        and row.update is not None
        and row.update.state is UpdateState.COMPLETED
    )


def _killed_task(client: sync.Cluster, trials: int) -> Iterator[Row]:
    """kill -9 of a task until its replacement runs, restart delay 0. Each trial uses another
    slot, because repeated failures of a slot delay its restarts."""
    times: list[float] = []
    noticed: list[float] = []
    with _service(client, _spec("killed", trials, UpdatePolicy())) as (service, follower):
        for trial, victim in enumerate(client.tasks.list(service=service.id)):
            assert victim.status.pid is not None
            began = time.perf_counter()
            kill_pid(victim.status.pid)
            for at, event in follower:
                task = event.task
                if task is None or task.slot != victim.slot:
                    continue
                if task.id == victim.id and task.is_terminal and len(noticed) == trial:
                    noticed.append(at - began)
                if (
                    task.created_at_ns > victim.created_at_ns
                    and task.status.state is TaskState.RUNNING
                ):
                    times.append(at - began)
                    break
    peer = Recorded(SWARM_KILLED_S, SWARM)
    yield Row("killed task until seen as failed, p90", "s", percentile(noticed, 0.9))
    yield from seconds("killed task until its replacement runs", times, 0.3, peer)


def _control(cluster: LocalCluster) -> list[str]:
    rows = cluster.processes()
    return [str(row["address"]) for row in rows if "." not in str(row["name"])]


if __name__ == "__main__":
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    main()
