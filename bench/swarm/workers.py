"""Simulated workers: many real agents in one process, each with its own certificate.

The engine, the disk and the gRPC client are replaced. Tasks have no processes, so one core can run
thousands of workers. Commands are read from standard input, one per line, and each produces one
line of output:

    lacking TERM   print 1 if any worker has no session in TERM or later, otherwise 0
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
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

import uvloop

from bench.swarm.link import Link, LinkSockets
from bench.swarm.machine import MemoryDisk, SimulatedEngine
from bench.swarm.transport import LightTransport
from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.nodes import NodeDescription
from skep.identity.adapters.credentials import Credentials
from skep.runtime.env import real_env
from skep.worker.agent.actor import AgentConfig, AgentRuntime
from skep.worker.agent.agent import Agent
from skep.worker.logs.lazy import LazyLogStore
from tests.sim.cluster.copies import SimCopyStore
from tests.sim.cluster.volumes import MachineVolumes
from tests.sim.environment.log_files import SimLogFiles

# Limit concurrent starts, because all workers share one core.
STARTING_AT_ONCE = 32
START_PERIOD_S = 0.005


@dataclass
class Swarm:
    """All workers of this process, by name."""

    agents: dict[str, Agent] = field(default_factory=dict)
    links: dict[str, Link] = field(default_factory=dict)
    # Workers not yet seen with a session, by term. Scanning all workers would use 10% of the core.
    _pending: dict[int, list[str]] = field(default_factory=dict)

    async def start(self, identities: Iterable[Path], managers: tuple[str, ...]) -> None:
        """Start one worker per identity, named after the identity."""
        starting: list[Agent] = []
        for directory in identities:
            name = directory.name.partition("-")[2]
            agent = _agent(directory, managers, self.links.setdefault(name, Link()))
            agent.start()
            self.agents[name] = agent
            starting.append(agent)
            while len(starting) >= STARTING_AT_ONCE:
                await asyncio.sleep(START_PERIOD_S)
                starting = [pending for pending in starting if not _has_session(pending, 0)]

    def _has_pending(self, term: int) -> bool:
        """Return whether any worker that had no session in this term still has none."""
        names = self._pending[term] = self._pending.get(term) or list(self.agents)
        while names and (
            names[-1] not in self.agents or _has_session(self.agents[names[-1]], term)
        ):
            names.pop()
        return bool(names)

    async def execute(self, command: str) -> str:
        """Execute a command and return its output."""
        match command.split():
            case ["lacking", term]:
                # The second call rescans all workers, in case one has lost its session again.
                return str(int(self._has_pending(int(term)) or self._has_pending(int(term))))
            case ["lose", name]:
                if name in self.agents:
                    await self.agents.pop(name).stop()
                return name
            case ["cut", *names]:
                for name in self.links.keys() & names:
                    self.links[name].is_cut = True
                return "cut"
            case ["restore"]:
                for link in self.links.values():
                    link.restore()
                return "restored"
        raise ValueError(command)


def _has_session(agent: Agent, term: int) -> bool:
    core = agent.view.core
    return core is not None and core.session_id is not None and core.highest_term >= term


def _agent(identity: Path, managers: tuple[str, ...], link: Link) -> Agent:
    credentials = Credentials(identity)
    name = credentials.identity.name
    env = real_env(name, LightTransport(credentials, link), MemoryDisk(), LinkSockets(link))
    config = AgentConfig(
        name=name,
        node_id=NodeId(name),
        cluster_id=credentials.identity.cluster_id,
        description=NodeDescription(
            hostname=name,
            address="192.0.2.1",
            os="linux",
            arch="x86_64",
            cpu_nano=64 * SECOND_NS,
            memory_bytes=256 << 30,
            engines=("process",),
        ),
        managers=managers,
    )

    def on_error(error: BaseException) -> None:
        print(f"{name}: {error!r}", file=sys.stderr, flush=True)

    volumes = SimCopyStore(MachineVolumes(name, {}), "process", ("process",))
    runtime = AgentRuntime(
        {"process": SimulatedEngine(env)},
        log_store=LazyLogStore(env, SimLogFiles(env.disk)),
        copies={"process": volumes},
    )
    return Agent(env, config, runtime, on_error)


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
