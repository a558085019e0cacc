"""Simulated workers: many real agents in one process, each with its own certificate.

The engine, the disk, the gRPC client, the netproxy and the metrics are simulated. Like a real node,
each worker has separate connections for its session, its endpoint stream and its metrics history.
Commands are read from standard input, one per line, and each produces one line of output:

    follow         start the netproxies
    lacking TERM   print 1 if any worker has no session in TERM or later, or no endpoint stream
    traffic        print the frames, bytes and number of all endpoint streams so far
    route NAME H   add the host H of a service to the routers' metrics
    lose NAME      stop a worker as if its machine had lost power
    cut NAME...    cut workers off from the managers, without notice
    restore        end all cuts
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import resource
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from pathlib import Path
from random import Random

import uvloop

from bench.swarm.link import Link, LinkSockets
from bench.swarm.machine import MemoryDisk, SimulatedEngine
from bench.swarm.meter import SimulatedMeter, read_counters
from bench.swarm.netproxy import SimulatedNetproxy, Traffic
from bench.swarm.transport import LightTransport
from skep import __version__
from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, RELEASE_ATTRIBUTE, NodeDescription
from skep.identity.adapters.credentials import Credentials
from skep.runtime.env import real_env
from skep.worker.adapters.recorder import Recorder
from skep.worker.agent.actor import AgentConfig, AgentRuntime
from skep.worker.agent.agent import Agent
from skep.worker.images.managers import ManagerClient
from skep.worker.logs.lazy import LazyLogStore
from tests.sim.cluster.copies import SimCopyStore
from tests.sim.cluster.volumes import MachineVolumes
from tests.sim.environment.log_files import SimLogFiles

# Limit concurrent starts, because all workers share one core.
STARTING_AT_ONCE, SYNCING_AT_ONCE = 32, 8
START_PERIOD_S = 0.005
FIRST_ADDRESS = IPv4Address("192.168.0.1")


class Worker:
    """One simulated node."""

    def __init__(
        self, identity: Path, managers: tuple[str, ...], routes: Sequence[tuple[str, str]]
    ) -> None:
        credentials = Credentials(identity)
        self.name = name = credentials.identity.name
        self.link = link = Link()
        env = real_env(name, LightTransport(credentials, link), MemoryDisk(), LinkSockets(link))
        config = _configure_agent(credentials, managers)
        volumes = SimCopyStore(MachineVolumes(name, {}), "process", ("process",))
        runtime = AgentRuntime(
            {"process": SimulatedEngine(env)},
            log_store=LazyLogStore(env, SimLogFiles(env.disk)),
            copies={"process": volumes},
            read_metrics=read_counters,
        )
        self._agent = agent = Agent(env, config, runtime, self._print_error)
        ids = config.cluster_id, config.node_id
        self.netproxy = SimulatedNetproxy(env, ids, config.description.address, managers)
        meter = SimulatedMeter(Random(name), lambda: agent.tasks, routes)
        recorder = Recorder(env, ManagerClient(env, lambda: managers), meter.read)
        agent.start()
        self._recording = env.spawn("history", agent.run_once_confirmed(recorder.run))

    def _print_error(self, error: BaseException) -> None:
        print(f"{self.name}: {error!r}", file=sys.stderr, flush=True)

    def has_session(self, term: int) -> bool:
        """Return whether the worker has a session in this term or later."""
        core = self._agent.view.core
        return core is not None and core.session_id is not None and core.highest_term >= term

    async def lose(self) -> None:
        """Stop without closing any connection."""
        self.link.is_cut = True
        self.netproxy.stop()
        self._recording.cancel()
        await self._agent.stop()


@dataclass
class Swarm:
    """All workers of this process, by name."""

    workers: dict[str, Worker] = field(default_factory=dict)
    traffic: Traffic = field(default_factory=Traffic)
    routes: list[tuple[str, str]] = field(default_factory=list)
    # Workers not yet seen connected, by term. Scanning all workers would use 10% of the core.
    _pending: dict[int, list[str]] = field(default_factory=dict)
    _has_netproxies: bool = False
    # Garbage collection would close the connections of lost workers.
    _lost: list[Worker] = field(default_factory=list)

    async def start(self, identities: Iterable[Path], managers: tuple[str, ...]) -> None:
        """Start one worker per identity, named after the identity."""
        starting: list[Worker] = []
        for directory in identities:
            worker = Worker(directory, managers, self.routes)
            worker.netproxy.traffic = self.traffic
            self.workers[worker.name] = worker
            starting.append(worker)
            while len(starting) >= STARTING_AT_ONCE:
                await asyncio.sleep(START_PERIOD_S)
                starting = [pending for pending in starting if not pending.has_session(0)]

    async def _start_netproxies(self) -> None:
        starting: list[SimulatedNetproxy] = []
        for worker in self.workers.values():
            worker.netproxy.start()
            starting.append(worker.netproxy)
            while len(starting) >= SYNCING_AT_ONCE:
                await asyncio.sleep(START_PERIOD_S)
                starting = [pending for pending in starting if not pending.is_synced]
        self._has_netproxies = True

    def _is_connected(self, name: str, term: int) -> bool:
        if (worker := self.workers.get(name)) is None:
            return True
        return worker.has_session(term) and (worker.netproxy.is_synced or not self._has_netproxies)

    def _has_pending(self, term: int) -> bool:
        """Return whether any worker that was not connected in this term still is not."""
        names = self._pending[term] = self._pending.get(term) or list(self.workers)
        while names and self._is_connected(names[-1], term):
            names.pop()
        return bool(names)

    async def execute(self, command: str) -> str:
        """Execute a command and return its output."""
        match command.split():
            case ["lacking", term]:
                # The second call rescans all workers, in case one has lost its session again.
                return str(int(self._has_pending(int(term)) or self._has_pending(int(term))))
            case ["follow"]:
                await self._start_netproxies()
            case ["traffic"]:
                return f"{self.traffic.frames} {self.traffic.size_bytes} {self.traffic.streams}"
            case ["route", service, host]:
                self.routes.append((service, host))
            case ["lose", name]:
                if name in self.workers:
                    self._lost.append(self.workers.pop(name))
                    await self._lost[-1].lose()
            case ["cut", *names]:
                for name in self.workers.keys() & names:
                    self.workers[name].link.is_cut = True
            case ["restore"]:
                for worker in self.workers.values():
                    worker.link.restore()
            case _:
                raise ValueError(command)
        return "done"


def _configure_agent(credentials: Credentials, managers: tuple[str, ...]) -> AgentConfig:
    name = credentials.identity.name
    return AgentConfig(
        name=name,
        node_id=NodeId(name),
        cluster_id=credentials.identity.cluster_id,
        description=NodeDescription(
            hostname=name,
            address=str(FIRST_ADDRESS + int(name.removeprefix("w"))),
            os="linux",
            arch="x86_64",
            cpu_nano=64 * SECOND_NS,
            memory_bytes=256 << 30,
            engines=("process",),
            attributes=((RELEASE_ATTRIBUTE, __version__), (BOOT_ATTRIBUTE, f"boot-{name}")),
            plane="kernel",
        ),
        managers=managers,
        router="/run/skep/router",
    )


async def _run(identities: list[Path], managers: tuple[str, ...]) -> None:
    swarm = Swarm()
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    # The tasks of 1,000 workers share one heap. Each garbage collection would pause every worker
    # for a second.
    gc.disable()
    await swarm.start(identities, managers)
    print("started", flush=True)
    while line := await reader.readline():
        print(await swarm.execute(line.decode()), flush=True)


def main() -> None:
    """Run until standard input is closed."""
    parser = argparse.ArgumentParser(prog="python -m bench.swarm.workers", description=__doc__)
    parser.add_argument("folder", type=Path, help="directory that contains the worker identities")
    parser.add_argument("managers", nargs="+", help="control API addresses of the managers")
    arguments = parser.parse_args()
    # Each worker has a few sockets.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    # Lost sessions are expected, so suppress the warnings about them.
    logging.disable(logging.WARNING)
    identities = sorted(arguments.folder.glob("worker-*"))
    uvloop.run(_run(identities, tuple(arguments.managers)))


if __name__ == "__main__":
    main()
