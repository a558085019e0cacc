"""Managers and simulated workers with their processes, each on a core of its own."""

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
# A worker has up to six sockets, and some machines allow a process no more than 20,000.
WORKERS_PER_PROCESS = 2500


@dataclass(frozen=True)
class Size:
    """How much of everything."""

    managers: int
    workers: int
    services: int
    tasks: int
    rolled: int
    lost: int
    clients: int


class Swarm:
    """The processes of one run."""

    def __init__(self, size: Size, folder: Path, managers: Managers) -> None:
        self.size = size
        self.managers = managers
        identities = managers.identities
        self.names = [f"w{number}" for number in range(size.workers)]
        self._workers: list[subprocess.Popen[str]] = []
        for first in range(0, size.workers, WORKERS_PER_PROCESS):
            identities.folder = folder / f"workers-{first}"
            for name in self.names[first : first + WORKERS_PER_PROCESS]:
                identities.make(Role.WORKER, name)
            # What measures goes first, or it would measure how busy the workers are. But with 10,
            # so many clients make workers miss their heartbeats.
            arguments = ("bench.swarm.workers", str(identities.folder), *managers.addresses)
            self._workers.append(start(*arguments, prefix=("nice", "-n", "5")))

    @property
    def pids(self) -> list[int]:
        """The workers' processes."""
        return [process.pid for process in self._workers]

    def ask(self, command: str) -> list[str]:
        """Have the workers' processes carry out a command. Returns their answers."""
        for process in self._workers:
            print(command, file=process.stdin, flush=True)
        return self._answers()

    def _answers(self) -> list[str]:
        return [each.stdout.readline().strip() for each in self._workers if each.stdout is not None]

    async def all_sessions(self, term: int) -> float:
        """Wait until all workers have a session of this term. Returns the seconds that it took."""
        return await until(lambda: {*self.ask(f"lacking {term}")} == {"0"})

    def started(self) -> None:
        """Wait until all workers were started."""
        assert {*self._answers()} == {"started"}

    def close(self) -> None:
        """End the workers."""
        for process in self._workers:
            process.kill()
            process.wait()


async def until(is_true: Callable[[], bool]) -> float:
    """Wait for something. Returns the seconds that it took."""
    began = time.monotonic()
    while not is_true():
        assert time.monotonic() - began < PHASE_LIMIT_S, "too busy, or something is stuck"
        await asyncio.sleep(POLL_S)
    return time.monotonic() - began


def start(module: str, *arguments: str, prefix: tuple[str, ...] = ()) -> subprocess.Popen[str]:
    """A process on the workers' core."""
    return subprocess.Popen(
        [*prefix, *pinned(1), sys.executable, "-m", module, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def pinned(core: int) -> tuple[str, ...]:
    """The beginning of a command that runs on this core, if figures count."""
    return () if forked.are_wanted() else ("taskset", "-c", str(core % (os.cpu_count() or 1)))


def memory_kb(pid: int) -> int:
    """A process's resident memory."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0])


def spec_of(number: int, replicas: int) -> ServiceSpec:
    """A service whose update replaces all of its tasks quickly."""
    return ServiceSpec(
        name=f"s{number}",
        replicas=replicas,
        task=TaskSpec(run=RunSpec(command=("serve",))),
        update=UpdatePolicy(parallelism=0, monitor_ns=0, order=UpdateOrder.START_FIRST),
    )


async def leader_of(cluster: Cluster) -> str:
    """The name of the leading manager."""
    while True:
        leader = (await cluster.info()).leader_id
        if leader is not None:
            return str(leader)
        await asyncio.sleep(POLL_S)
