"""Run the managers and the simulated workers on separate cores."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from skep.client.cluster import Cluster
from skep.domain.identity import Role
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec, UpdateOrder, UpdatePolicy
from tests.support import forked
from tests.support.managers import Managers

POLL_S = 0.1
PHASE_LIMIT_S = 1800.0
# The deadline of API calls, which wait behind the deploys of the whole workload.
DEADLINE_S = 120.0
# A worker uses up to eight sockets, and some machines limit a process to 20,000.
WORKERS_PER_PROCESS = 2000
TASKS_PER_WORKER = 30


@dataclass(frozen=True)
class Size:
    """The size of a run."""

    managers: int
    workers: int
    services: int
    tasks: int
    rolled: int
    """Number of stacks to update concurrently."""
    lost: int
    """Number of nodes to fail."""
    clients: int


def size_for(workers: int) -> Size:
    """Return the size of a run with this many workers, which have a stack for every ten."""
    stacks = max(2, workers // 10)
    return Size(
        managers=3,
        workers=workers,
        services=3 * stacks,
        tasks=TASKS_PER_WORKER * workers,
        rolled=stacks,
        lost=max(1, workers * 6 // 100),
        clients=max(1, workers // 20),
    )


class Swarm:
    """The processes of one run."""

    def __init__(self, size: Size, directory: Path, managers: Managers) -> None:
        self.size = size
        self.managers = managers
        identities = managers.identities
        self.names = [f"w{number}" for number in range(size.workers)]
        self.failed: set[str] = set()
        """The workers and managers that were failed on purpose."""
        self._workers: list[subprocess.Popen[str]] = []
        for first in range(0, size.workers, WORKERS_PER_PROCESS):
            identities.directory = directory / f"workers-{first}"
            for name in self.names[first : first + WORKERS_PER_PROCESS]:
                identities.make(Role.WORKER, name)
            # Run the workers at a lower priority, so that their load does not skew the
            # measurements. At nice 10, the clients would make them miss heartbeats.
            arguments = ("bench.swarm.workers", str(identities.directory), *managers.addresses)
            self._workers.append(start(*arguments, prefix=("nice", "-n", "5")))

    def __enter__(self) -> Swarm:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def manager_pids(self) -> list[int]:
        """PIDs of the managers, which must all be running."""
        return [self.managers.pid(name) for name in self.managers.names]

    def read_traffic(self) -> dict[str, float]:
        """Return the "frames", "bytes" and "streams" of the simulated netproxies so far."""
        columns = zip(*(line.split() for line in self.send_command("traffic")), strict=True)
        totals = (sum(map(float, column)) for column in columns)
        return dict(zip(("frames", "bytes", "streams"), totals, strict=True))

    @property
    def pids(self) -> list[int]:
        """PIDs of the worker processes."""
        return [process.pid for process in self._workers]

    def send_command(self, command: str) -> list[str]:
        """Send a command to all worker processes and return their responses."""
        for process in self._workers:
            print(command, file=process.stdin, flush=True)
        return self._read_responses()

    def _read_responses(self) -> list[str]:
        return [
            process.stdout.readline().strip()
            for process in self._workers
            if process.stdout is not None
        ]

    async def wait_for_sessions(self, term: int) -> float:
        """Wait until all workers have an endpoint stream, and a session in `term` or later.

        Returns the elapsed seconds.
        """
        return await until(lambda: {*self.send_command(f"lacking {term}")} == {"0"})

    def wait_started(self, *, has_netproxies: bool = True) -> None:
        """Wait until all workers have started, optionally without their netproxies."""
        assert {*self._read_responses()} == {"started"}
        if has_netproxies:
            self.start_netproxies()

    def start_netproxies(self) -> None:
        """Open the workers' endpoint streams."""
        self.send_command("follow")

    def close(self) -> None:
        """Kill the worker processes."""
        for process in self._workers:
            process.kill()
            process.wait()


async def until(condition: Callable[[], bool]) -> float:
    """Wait until a condition is true, and return the elapsed seconds."""
    start_time = time.monotonic()
    while not condition():
        assert time.monotonic() - start_time < PHASE_LIMIT_S, (
            "timed out: the machine is overloaded or the cluster is stuck"
        )
        await asyncio.sleep(POLL_S)
    return time.monotonic() - start_time


def start(module: str, *arguments: str, prefix: tuple[str, ...] = ()) -> subprocess.Popen[str]:
    """Run a Python module on the workers' core."""
    return subprocess.Popen(
        [*prefix, *pinned(1), sys.executable, "-m", module, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def pinned(core: int) -> tuple[str, ...]:
    """Return a command prefix that pins a process to a core. It is empty in smoke tests."""
    return () if forked.is_enabled() else ("taskset", "-c", str(core % (os.cpu_count() or 1)))


def memory_kb(pid: int) -> int:
    """Return the resident memory of a process, in KB."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0])


def spec_of(number: int, replicas: int) -> ServiceSpec:
    """Return the spec of a service that replaces all its tasks at once during an update."""
    return ServiceSpec(
        name=f"s{number}",
        replicas=replicas,
        task=TaskSpec(run=RunSpec(command=("serve",))),
        update=UpdatePolicy(parallelism=0, monitor_ns=0, order=UpdateOrder.START_FIRST),
    )


async def leader_of(cluster: Cluster) -> str:
    """Wait for a leader and return its name."""
    while True:
        leader = (await cluster.info()).leader_id
        if leader is not None:
            return str(leader)
        await asyncio.sleep(POLL_S)
