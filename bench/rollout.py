"""Measure a rolling update of ten replicas, and the replacement of a killed task.

Progress is observed through a control API watch, as a deployment tool would observe it. Timing
starts before the call that requests the change. Tasks exit immediately when stopped. Times are
reported as the median and p90 of the trials.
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

# Medians for three nodes on one machine, using the host network: the time until all new tasks are
# running, and until the update is complete.
SWARM = "Docker Swarm 20.10.24, containers, two busy cores (load 7 to 9), 2026-11-23"
SWARM_S = {UpdateOrder.STOP_FIRST: (18.7, 23.7), UpdateOrder.START_FIRST: (5.8, 7.5)}
SWARM_KILLED_S = 0.49
AIM_S = {UpdateOrder.STOP_FIRST: 3.0, UpdateOrder.START_FIRST: 2.0}
MISSING_AIM = {UpdateOrder.STOP_FIRST: PARALLELISM, UpdateOrder.START_FIRST: 0}


def main() -> None:
    """Run the benchmark and print its results."""
    run("rollout", "measure rolling updates and task replacement", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Run all measurements on one cluster."""
    with (
        tempfile.TemporaryDirectory() as home,
        local_cluster(Path(home), *effort.cluster_flags()) as cluster,
        sync.connect(_control(cluster), identity=cluster.identity) as client,
    ):
        for order in UpdateOrder:
            yield from _updates(client, order, effort)
        yield from _killed_task(client, effort.select(TRIALS, 2, 1))


@dataclass(frozen=True)
class Rollout:
    """The measurements of one update."""

    running_s: float
    """Seconds until all new tasks were running."""
    completed_s: float
    """Seconds until the update was reported as complete."""
    min_running: int
    """Lowest number of running tasks during the update."""
    max_running: int
    """Highest number of running tasks during the update."""


class ServiceWatcher:
    """Watches a service in a background thread and timestamps each event, until it is removed."""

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
        """Wait for the watch thread to exit."""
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
def _service(client: sync.Cluster, spec: ServiceSpec) -> Iterator[tuple[Service, ServiceWatcher]]:
    """Yield a converged service with an open watch, and remove the service on exit."""
    version = client.info().version
    service = client.services.create(spec)
    watcher = ServiceWatcher(client, version, service)
    try:
        client.wait_converged([service.id], timeout_s=LIMIT_S)
        watcher.until_open()
        yield service, watcher
    finally:
        client.services.remove(service.id)
        client.wait_removed([service.id], timeout_s=LIMIT_S)
        watcher.join()


def _spec(name: str, replicas: int, update: UpdatePolicy) -> ServiceSpec:
    task = TaskSpec(run=RunSpec(command=("sleep", "100000")), restart=RestartPolicy(delay_ns=0))
    return ServiceSpec(name=name, task=task, replicas=replicas, update=update)


def _updates(client: sync.Cluster, order: UpdateOrder, effort: Effort) -> Iterator[Row]:
    """Measure updates without a monitor period, then one update with the default period.

    The monitor period may add at most twice its length: once to verify the first batch, and once
    for the last batch.
    """
    trials, replicas = effort.select((TRIALS, REPLICAS), (2, REPLICAS), (1, 1))
    monitor_s = effort.select(DEFAULT_MONITOR_S, DEFAULT_MONITOR_S, 0.1)
    policy = UpdatePolicy(parallelism=PARALLELISM, order=order, monitor_ns=0)
    name = f"{order.value.replace('_', '-')}, {replicas} replicas, parallelism {PARALLELISM}"
    with _service(client, _spec("rollout", replicas, policy)) as (service, watcher):
        rollouts = [_rollout(client, watcher, service, policy) for _ in range(trials)]
        policy = replace(policy, monitor_ns=round(monitor_s * SECOND_NS))
        monitored = _rollout(client, watcher, service, policy)
    aim_s = AIM_S[order]
    running_s, completed_s = (Recorded(result, SWARM) for result in SWARM_S[order])
    times = [result.running_s for result in rollouts]
    yield from seconds(f"{name}: all running", times, aim_s, running_s)
    times = [result.completed_s for result in rollouts]
    yield from seconds(f"{name}: complete", times, aim_s)
    yield at_most(
        f"{name}: complete, monitor {monitor_s:g} s",
        "s",
        monitored.completed_s,
        aim_s + 2 * monitor_s,
        completed_s,
    )
    missing = replicas - min(result.min_running for result in rollouts)
    yield at_most(f"{name}: max unavailable", "tasks", missing, MISSING_AIM[order])
    extra = max(result.max_running for result in rollouts) - replicas
    yield Row(f"{name}: max surge", "tasks", extra)


def _rollout(
    client: sync.Cluster, watcher: ServiceWatcher, service: Service, policy: UpdatePolicy
) -> Rollout:
    tasks = {task.id: task for task in client.tasks.list(service=service.id)}
    start_time = time.perf_counter()
    requested = client.services.change(service.id, lambda spec: _next_release(spec, policy))
    running_s: float | None = None
    counts = [requested.spec.replicas]
    version = requested.version
    for at, event in watcher:
        if event.version > version:
            # All events of the previous commit have arrived.
            counts.append(_running(tasks.values()))
            version = event.version
        if event.task is not None and event.version >= requested.version:
            tasks[event.task.id] = event.task
            new = [task for task in tasks.values() if task.revision == requested.revision]
            if running_s is None and _running(new) == requested.spec.replicas:
                running_s = at - start_time
        if running_s is not None and _is_complete(event.service, requested):
            return Rollout(running_s, at - start_time, min(counts), max(counts))
    raise AssertionError("the watch ended unexpectedly")


def _next_release(spec: ServiceSpec, policy: UpdatePolicy) -> ServiceSpec:
    """Return the spec with a change that requires new tasks."""
    number = int(dict(spec.task.run.env).get("RELEASE", "0")) + 1
    run = replace(spec.task.run, env=pairs({"RELEASE": str(number)}))
    return replace(spec, task=replace(spec.task, run=run), update=policy)


def _running(tasks: Iterable[Task]) -> int:
    return sum(task.status.state is TaskState.RUNNING for task in tasks)


def _is_complete(row: Service | None, requested: Service) -> bool:
    return (
        row is not None
        and row.revision == requested.revision
        and row.update is not None
        and row.update.state is UpdateState.COMPLETED
    )


def _killed_task(client: sync.Cluster, trials: int) -> Iterator[Row]:
    """Measure the time from killing a task until its replacement runs, with no restart delay.

    Each trial uses a different slot, because repeated failures in one slot delay its restarts.
    """
    times: list[float] = []
    noticed: list[float] = []
    with _service(client, _spec("killed", trials, UpdatePolicy())) as (service, watcher):
        for trial, victim in enumerate(client.tasks.list(service=service.id)):
            assert victim.status.pid is not None
            start_time = time.perf_counter()
            kill_pid(victim.status.pid)
            for at, event in watcher:
                task = event.task
                if task is None or task.slot != victim.slot:
                    continue
                if task.id == victim.id and task.is_terminal and len(noticed) == trial:
                    noticed.append(at - start_time)
                if (
                    task.created_at_ns > victim.created_at_ns
                    and task.status.state is TaskState.RUNNING
                ):
                    times.append(at - start_time)
                    break
    peer = Recorded(SWARM_KILLED_S, SWARM)
    yield Row("task killed until reported as failed, p90", "s", percentile(noticed, 0.9))
    yield from seconds("task killed until its replacement is running", times, 0.3, peer)


def _control(cluster: LocalCluster) -> list[str]:
    rows = cluster.processes()
    return [str(row["address"]) for row in rows if "." not in str(row["name"])]


if __name__ == "__main__":
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    main()
