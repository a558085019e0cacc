"""The trials that run on both orchestrators.

Timing starts before the call that requests the change. "Running" is the state in the orchestrator's
task list, and "gone" means that none of the three Docker daemons lists a container.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from bench.containers.side import RELEASES, Net, Order, ServiceRequest, Side, TaskInfo, until

# Pause between trials, so that one doesn't affect the next.
QUIET_S = 1.0

_numbers = itertools.count(1)


@dataclass(frozen=True)
class Trials:
    """Trials that are isolated from each other.

    Each trial waits until its service is gone, and pauses for `quiet_s` between steps. If `quiet_s`
    is 0, trials wait only for what they measure.
    """

    quiet_s: float = QUIET_S

    def create_and_remove(self, side: Side, replicas: int, net: Net) -> tuple[float, float]:
        """Return the seconds to start all tasks, and to remove all their containers."""
        request = _new_request(replicas, net)
        start_time = time.perf_counter()
        side.create(request)
        created = _until_running(side, request) - start_time
        time.sleep(self.quiet_s)
        start_time = time.perf_counter()
        side.remove(request.name)
        removed = _until_gone(side, request) - start_time
        time.sleep(self.quiet_s)
        return created, removed

    def update(self, side: Side, replicas: int, order: Order) -> tuple[float, float]:
        """Return the seconds until all new tasks run, and until all old tasks have stopped.

        The service uses the host network.
        """
        with self.service(side, _new_request(replicas, Net.HOST, order)) as request:
            start_time = time.perf_counter()
            side.update(request.name)
            new = _until_running(side, request, RELEASES[1]) - start_time
            return new, _until_none_runs(side, request, RELEASES[0]) - start_time

    def replace(self, side: Side, net: Net, trials: int) -> list[float]:
        """Return the seconds from each `docker container rm -f` until all tasks are running again.

        Each trial uses a different slot, because repeated failures in one slot delay its restarts.
        """
        times = []
        with self.service(side, _new_request(trials, net)) as request:
            for victim in [task.task_id for task in side.tasks(request.name)]:
                docker, container = next(
                    (docker, candidate["Id"])
                    for docker in side.engines
                    for candidate in docker.containers(request.name)
                    if candidate["Labels"].get("com.docker.swarm.task.id") == victim
                )
                start_time = time.perf_counter()
                docker.remove_container(container)
                replaced_at = _until_running(side, request, without=victim)
                times.append(replaced_at - start_time)
                time.sleep(self.quiet_s)
        return times

    @contextmanager
    def service(self, side: Side, request: ServiceRequest) -> Iterator[ServiceRequest]:
        """Run a service in an otherwise idle cluster, and remove it on exit."""
        side.create(request)
        try:
            _until_running(side, request)
            time.sleep(self.quiet_s)
            yield request
        finally:
            side.remove(request.name)
            if self.quiet_s:
                _until_gone(side, request)
                time.sleep(self.quiet_s)


def host_service(replicas: int) -> ServiceRequest:
    """Return a request for a service on the host network."""
    return _new_request(replicas, Net.HOST)


def _new_request(replicas: int, net: Net, order: Order = Order.STOP_FIRST) -> ServiceRequest:
    return ServiceRequest(f"bench{next(_numbers)}", replicas, net, order)


def _until_running(
    side: Side, request: ServiceRequest, release: str = RELEASES[0], without: str = ""
) -> float:
    def matches(task: TaskInfo) -> bool:
        return task.is_running and task.release == release and task.task_id != without

    return until(
        _all_are(side, request, matches), f"{request.replicas} running tasks of {request.name}"
    )


def _until_none_runs(side: Side, request: ServiceRequest, release: str) -> float:
    def all_stopped() -> bool:
        tasks = side.tasks(request.name)
        return not any(task.is_running and task.release == release for task in tasks)

    return until(all_stopped, f"all tasks of release {release} of {request.name} to stop")


def _all_are(
    side: Side, request: ServiceRequest, matches: Callable[[TaskInfo], bool]
) -> Callable[[], bool]:
    return lambda: sum(map(matches, side.tasks(request.name))) >= request.replicas


def _until_gone(side: Side, request: ServiceRequest) -> float:
    def is_gone() -> bool:
        return not any(docker.containers(request.name) for docker in side.engines)

    return until(is_gone, f"all containers of {request.name} to be removed")
