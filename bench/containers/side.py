"""The operations that the benchmark needs from both orchestrators."""

from __future__ import annotations

import enum
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from bench.containers.docker import Docker

# Exits immediately on SIGTERM.
COMMAND = ("sh", "-c", "trap 'exit 0' TERM; sleep 100000 & wait")
IMAGE = "skep-bench"
RELEASES = ("1", "2")
PARALLELISM = 2
# Both sides are polled at this interval, because Swarm cannot watch tasks.
POLL_S = 0.05
LIMIT_S = 120.0


class Net(enum.Enum):
    """The network that the tasks use."""

    HOST = "host"
    OVERLAY = "overlay"


class Order(enum.Enum):
    """The update order."""

    STOP_FIRST = "stop-first"
    START_FIRST = "start-first"


@dataclass(frozen=True)
class ServiceRequest:
    """A service with `replicas` tasks that run `COMMAND` and restart without delay."""

    name: str
    replicas: int
    net: Net
    order: Order = Order.STOP_FIRST


@dataclass(frozen=True)
class TaskInfo:
    """A task as listed by its orchestrator, with the release that it was created for."""

    task_id: str
    release: str
    is_running: bool


class Side(Protocol):
    """An orchestrator with three nodes, each running a separate dockerd."""

    @property
    def name(self) -> str:
        """The orchestrator's name."""
        ...

    @property
    def engines(self) -> Sequence[Docker]:
        """The dockerd of each node."""
        ...

    @property
    def directories(self) -> Sequence[Path]:
        """The daemons' directories, which appear on the command lines of daemons and shims."""
        ...

    def daemon_pids(self) -> Mapping[str, Sequence[int]]:
        """Return the PIDs of the orchestrator's long-running processes, by type."""
        ...

    def create(self, request: ServiceRequest) -> None:
        """Create a service with the first release, without waiting for its tasks."""
        ...

    def update(self, name: str) -> None:
        """Start updating a service to the second release."""
        ...

    def remove(self, name: str) -> None:
        """Start removing a service."""
        ...

    def tasks(self, name: str) -> Sequence[TaskInfo]:
        """List a service's tasks, including terminated tasks that are still retained."""
        ...


def image(release: str) -> str:
    """Return the image name for a release."""
    return f"{IMAGE}:{release}"


def until(condition: Callable[[], bool], what: str) -> float:
    """Poll until a condition is true, then return `time.perf_counter()`."""
    deadline = time.perf_counter() + LIMIT_S
    while True:
        polled_at = time.perf_counter()
        if condition():
            return time.perf_counter()
        if polled_at > deadline:
            raise AssertionError(f"timed out after {LIMIT_S:g} s waiting for: {what}")
        time.sleep(max(0.0, polled_at + POLL_S - time.perf_counter()))
