"""Run a three-member cluster of either database on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import signal
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from bench.net.load import cpu_s
from bench.store.http2 import Connection, Tls, connect
from tests.support import forked

START_DEADLINE_S = 60.0
POLL_S = 0.02
ASK_DEADLINE_S = 1.0
# Placeholder for the object number in a prebuilt message.
MARK = b"00000000"


class RaftState(enum.Enum):
    """A server's Raft role. `LOST` means that it is unreachable or knows no leader."""

    LEADS = "leads"
    FOLLOWS = "follows"
    LOST = "lost"


class Api(Protocol):
    """The client-visible differences between the two databases. Methods are full gRPC names."""

    name: str
    write_method: str
    read_method: str
    status_method: str
    status: bytes

    def write(self, size_bytes: int) -> Message:
        """Return a request that creates an object of this size."""
        ...

    def read(self) -> Message:
        """Return a request for a linearizable read of an object."""
        ...

    def raft_state(self, server: str, response: bytes) -> RaftState:
        """Parse the response to the `status` request."""
        ...


class Message:
    """A prebuilt request in which only the object number varies."""

    def __init__(self, example: bytes) -> None:
        self._parts = example.split(MARK)
        assert len(self._parts) > 1, example

    def numbered(self, number: int) -> bytes:
        """Return the request for an object number."""
        return (b"%08d" % number).join(self._parts)


@dataclass(frozen=True)
class Server:
    """A cluster member: its address, command line and TLS settings."""

    address: str
    command: tuple[str, ...]
    tls: Tls | None = None

    async def connect(self) -> Connection:
        """Connect to the server. Raises OSError."""
        return await connect(self.address, self.tls)


@dataclass
class Members:
    """The three members of a cluster, and the number of objects written so far."""

    api: Api
    servers: Mapping[str, Server]
    log: Path
    written: int = 0
    _processes: dict[str, forked.Program | subprocess.Popen[bytes]] = field(default_factory=dict)

    def start(self, name: str) -> None:
        """Start a stopped server."""
        with self.log.open("ab") as log:
            self._processes[name] = forked.start(self.servers[name].command, log)

    def kill(self, name: str) -> None:
        """Kill a server with SIGKILL."""
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def send(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a server."""
        self._processes[name].send_signal(number)

    def cpu_s(self) -> float:
        """Return the total CPU time of all servers, in seconds."""
        return cpu_s([process.pid for process in self._processes.values()])

    def next_number(self) -> int:
        """Allocate the number of the next object."""
        self.written += 1
        return self.written

    async def leader(self) -> str:
        """Return the leader's name once all members report one. Raises TimeoutError."""
        async with asyncio.timeout(START_DEADLINE_S):
            while True:
                states = [await self._raft_state(name) for name in self.servers]
                if RaftState.LOST not in states and states.count(RaftState.LEADS) == 1:
                    return list(self.servers)[states.index(RaftState.LEADS)]
                await asyncio.sleep(POLL_S)

    async def _raft_state(self, name: str) -> RaftState:
        try:
            connection = await self.servers[name].connect()
        except OSError:
            return RaftState.LOST
        with contextlib.closing(connection):
            response = await unary_call(connection, self.api.status_method, self.api.status)
        return RaftState.LOST if response is None else self.api.raft_state(name, response)


async def unary_call(connection: Connection, method: str, message: bytes) -> bytes | None:
    """Make a unary call and return the response, or None on error or after a one-second timeout."""
    response: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()

    def on_response(got: bytes | None) -> None:
        if not response.done():
            response.set_result(got)

    connection.call(method, message, on_response)
    with contextlib.suppress(TimeoutError):
        return await asyncio.wait_for(response, ASK_DEADLINE_S)
    return None


@asynccontextmanager
async def running(members: Members) -> AsyncIterator[Members]:
    """Start all servers and wait for a leader. Kill them on exit."""
    try:
        for name in members.servers:
            members.start(name)
        await members.leader()
        yield members
    finally:
        for name in list(members._processes):
            members.kill(name)
