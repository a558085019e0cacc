"""Runs the agent as a real process, connected to a fake leader over gRPC."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from skep.domain.identity import Role
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import real_env
from tests.support.identities import Identities
from tests.unit.worker.fakes import FakeLeader

# Starting a Python process with gRPC takes half a second on an idle machine, and longer in CI.
DEADLINE_S = 30.0


async def until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, description
        await asyncio.sleep(0.01)


@functools.lru_cache
def identities_in(directory: Path) -> Identities:
    return Identities(directory / "identities", "cluster")


def fake_leader(directory: Path, disk: RealDisk) -> FakeLeader:
    """Return a leader that agents started in the same directory will trust."""
    manager = identities_in(directory).credentials(Role.MANAGER, "m1")
    return FakeLeader(real_env("m1", GrpcTransport((), manager), disk), "127.0.0.1:0")


class AgentProcess:
    """A `python -m skep.worker.main` process that can be started and stopped."""

    def __init__(self, directory: Path, **changes: object) -> None:
        self._config = directory / "agent.json"
        self._log = directory / "log"
        config = {
            "name": "w1",
            "node_id": "w1",
            "cluster_id": "cluster",
            "address": "127.0.0.1",
            "identity": str(identities_in(directory).make(Role.WORKER, "w1")),
            "data_dir": str(directory / "agent"),
            "tasks_dir": str(directory / "tasks"),
            **changes,
        }
        self._config.write_text(json.dumps(config))
        self.running: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self._log.open("ab") as log:
            self.running = subprocess.Popen(
                [sys.executable, "-m", "skep.worker.main", "--config", str(self._config)],
                stdout=subprocess.DEVNULL,
                stderr=log,
                # Linux divides CPU time between sessions, and each node of a test cluster has one.
                start_new_session=True,
            )

    def stop(self, signum: signal.Signals) -> int:
        assert self.running is not None
        self.running.send_signal(signum)
        status = self.running.wait(DEADLINE_S)
        self.running = None
        return status

    def wait(self) -> int:
        assert self.running is not None
        return self.running.wait(DEADLINE_S)

    @property
    def log(self) -> str:
        return self._log.read_text()


@contextlib.contextmanager
def agent_process(directory: Path, **changes: object) -> Iterator[AgentProcess]:
    agent = AgentProcess(directory, **changes)
    try:
        yield agent
    finally:
        if agent.running is not None:
            agent.running.kill()
            agent.running.wait()
