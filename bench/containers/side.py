"""The operations that the benchmark needs from both orchestrators."""

from __future__ import annotations

import enum
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from bench.containers.docker import Docker

# Ends immediately on SIGTERM.
COMMAND = ("sh", "-c", "trap 'exit 0' TERM; sleep 100000 & wait")
IMAGE = "skep-bench"
RELEASES = ("1", "2")
PARALLELISM = 2
# The polling interval for tasks on both sides: Swarm has no watch for tasks.
POLL_S = 0.05
LIMIT_S = 120.0


class Net(enum.Enum):
    """The network of the tasks."""

    HOST = "host"
    OVERLAY = "overlay"


class Order(enum.Enum):
    """The update order."""

    STOP_FIRST = "stop-first"
    START_FIRST = "start-first"


@dataclass(frozen=True)
class Wish:
    """A service of `replicas` tasks that run `COMMAND`; restarts without delay."""

    name: str
    replicas: int
    net: Net
    order: Order = Order.STOP_FIRST


@dataclass(frozen=True)
class Seen:
    """A task as its orchestrator lists it; `release` is the one that it was created for."""

    task_id: str
    release: str
    is_running: bool


class Side(Protocol):
    """An orchestrator of three nodes, each with a dockerd of its own."""

    @property
    def name(self) -> str:
        """The orchestrator's name."""
        ...

    @property
    def engines(self) -> Sequence[Docker]:
        """The dockerd of each node."""
        ...

    @property
    def directories_by_file(self) -> Sequence[Path]:
        """The folders of its daemons, which appear on the command lines of daemons and shims."""
        ...

    def own_processes(self) -> Mapping[str, Sequence[int]]:
        """The pids of its permanent processes, by kind."""
        ...

    def create(self, wish: Wish) -> None:
        """Request a service of the first release; returns once that is accepted."""
        ...

    def update(self, name: str) -> None:
        """Request the second release."""
        ...

    def remove(self, name: str) -> None:
        """Request the removal of the service."""
        ...

    def tasks(self, name: str) -> Sequence[Seen]:
        """Its tasks, including ended ones that are still listed."""
        ...


def image(release: str) -> str:
    """An image's name."""
    return f"{IMAGE}:{release}"


def until(look: Callable[[], bool], what: str) -> float:
    """The first time at which `look` was true, by `time.perf_counter`; checked every `POLL_S`."""
    ends = time.perf_counter() + LIMIT_S
    while True:
        asked = time.perf_counter()
        if look():
            return time.perf_counter()
        if asked > ends:
            raise AssertionError(f"not within {LIMIT_S:g} s: {what}")
        time.sleep(max(0.0, asked + POLL_S - time.perf_counter()))
