"""The simulated workers: real agents, many in a process, each with its own certificate.

The engine, the disk and gRPC's client are replaced. A task "runs" without a process, so one core
carries thousands of workers. Commands come as lines on standard input, and each is answered by a
line:

    lacking TERM   how many workers have no session with a leader of this term or a later one
    lose NAME      end a worker as if its machine had lost power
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

from bench.swarm.machine import MemoryDisk, SimulatedEngine
from bench.swarm.transport import LightTransport
from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.nodes import NodeDescription
from skep.identity.adapters.credentials import Credentials
from skep.rpc.datagrams import UdpSockets
from skep.runtime.env import real_env
from skep.worker.agent.actor import AgentConfig, Equipment
from skep.worker.agent.agent import Agent

# Workers that start at a time: here all have one core.
STARTING_AT_ONCE = 32
START_PERIOD_S = 0.005


@dataclass
class Swarm:
    """All workers of this process, by name."""

    agents: dict[str, Agent] = field(default_factory=dict)
    # By term: who had no session at the last look. To look at all would take a tenth of their core.
    _lacking: dict[int, list[str]] = field(default_factory=dict)

    async def start(self, identities: Iterable[Path], managers: tuple[str, ...]) -> None:
        """Start a worker for each identity, which is its name as well."""
        for folder in identities:
            agent = _agent(folder, managers)
            agent.start()
            name = folder.name.partition("-")[2]
            self.agents[name] = agent
            self._lacking.setdefault(0, []).append(name)
            while self._look(0) >= STARTING_AT_ONCE:  # noqa: ASYNC110 - agents give no sign
                await asyncio.sleep(START_PERIOD_S)

    def _look(self, term: int) -> int:
        """How many of those that had no session of this term still have none."""
        names = self._lacking.get(term) or self.agents
        self._lacking[term] = [
            name
            for name in names
            if name in self.agents and not _has_session(self.agents[name], term)
        ]
        return len(self._lacking[term])

    async def answer(self, command: str) -> str:
        """Carry out one command."""
        match command.split():
            case ["lacking", term]:
                # The second look is at all: one may have lost its session again.
                return str(self._look(int(term)) or self._look(int(term)))
            case ["lose", name]:
                if name in self.agents:
                    await self.agents.pop(name).stop()
                return name
        raise ValueError(command)


def _has_session(agent: Agent, term: int) -> bool:
    core = agent.view.core
    return core is not None and core.session_id is not None and core.highest_term >= term


def _agent(identity: Path, managers: tuple[str, ...]) -> Agent:
    credentials = Credentials(identity)
    name = credentials.identity.name
    env = real_env(name, LightTransport(credentials), MemoryDisk(), UdpSockets())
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

    def escalated(error: BaseException) -> None:
        print(f"{name}: {error!r}", file=sys.stderr, flush=True)

    return Agent(env, config, Equipment({"process": SimulatedEngine(env)}), escalated)


async def _run(identities: list[Path], managers: tuple[str, ...]) -> None:
    swarm = Swarm()
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    # All tasks of a thousand workers are in one heap. Looking through it would hold up every worker
    # for a second at a time.
    gc.disable()
    await swarm.start(identities, managers)
    print("started", flush=True)
    while line := await reader.readline():
        print(await swarm.answer(line.decode()), flush=True)


def main() -> None:
    """Run until standard input ends."""
    parser = argparse.ArgumentParser(prog="python -m bench.swarm.workers", description=__doc__)
    parser.add_argument("folder", type=Path, help="the folder of the workers' identities")
    parser.add_argument("managers", nargs="+", help="control addresses")
    arguments = parser.parse_args()
    # Each worker has a few sockets.
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    # A thousand lost sessions are part of the measurement.
    logging.disable(logging.WARNING)
    identities = sorted(arguments.folder.glob("worker-*"))
    uvloop.run(_run(identities, tuple(arguments.managers)))


if __name__ == "__main__":
    main()
