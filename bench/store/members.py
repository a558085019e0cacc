"""Three servers of a replicated database on loopback, for either system."""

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
from bench.store.http2 import Line, Tls, connect
from tests.support import forked

START_DEADLINE_S = 60.0
POLL_S = 0.02
ASK_DEADLINE_S = 1.0
# The placeholder for a number in a prepared message.
MARK = b"00000000"


class Standing(enum.Enum):
    """A server's status."""

    LEADS = "leads"
    FOLLOWS = "follows"
    LOST = "lost"


class Api(Protocol):
    """The differences between the two databases for a client. Methods are full gRPC names."""

    name: str
    write_method: str
    read_method: str
    status_method: str
    status: bytes

    def write(self, size_bytes: int) -> Message:
        """A request that creates an object of this size."""
        ...

    def read(self) -> Message:
        """A linearizable read of an object."""
        ...

    def standing(self, server: str, answer: bytes) -> Standing:
        """Parse the answer to `status`."""
        ...


class Message:
    """A prepared request in which only a number changes."""

    def __init__(self, example: bytes) -> None:
        self._parts = example.split(MARK)
        assert len(self._parts) > 1, example

    def numbered(self, number: int) -> bytes:
        """The request with that number."""
        return (b"%08d" % number).join(self._parts)


@dataclass(frozen=True)
class Server:
    """One of the three: its address, its command line, and how connections are encrypted."""

    address: str
    command: tuple[str, ...]
    tls: Tls | None = None

    async def connect(self) -> Line:
        """A line to it. Raises OSError."""
        return await connect(self.address, self.tls)


@dataclass
class Members:
    """All three, and the number of written objects."""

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
        """kill -9."""
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def send(self, name: str, number: signal.Signals) -> None:
        """Send a signal to one of them."""
        self._processes[name].send_signal(number)

    def cpu_s(self) -> float:
        """Seconds of processor time that all of them have used."""
        return cpu_s([process.pid for process in self._processes.values()])

    def next_number(self) -> int:
        """The number of the next object."""
        self.written += 1
        return self.written

    async def leader(self) -> str:
        """The leader, once all three report one. Raises TimeoutError."""
        async with asyncio.timeout(START_DEADLINE_S):
            while True:
                found = [await self._standing(name) for name in self.servers]
                if Standing.LOST not in found and found.count(Standing.LEADS) == 1:
                    return list(self.servers)[found.index(Standing.LEADS)]
                await asyncio.sleep(POLL_S)

    async def _standing(self, name: str) -> Standing:
        try:
            line = await self.servers[name].connect()
        except OSError:
            return Standing.LOST
        with contextlib.closing(line):
            answer = await ask(line, self.api.status_method, self.api.status)
        return Standing.LOST if answer is None else self.api.standing(name, answer)


async def ask(line: Line, method: str, message: bytes) -> bytes | None:
    """The answer to one call; None for an error, and after a second without an answer."""
    answer: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()

    def answered(got: bytes | None) -> None:
        if not answer.done():
            answer.set_result(got)

    line.call(method, message, answered)
    with contextlib.suppress(TimeoutError):
        return await asyncio.wait_for(answer, ASK_DEADLINE_S)
    return None


@asynccontextmanager
async def running(members: Members) -> AsyncIterator[Members]:
    """Three running servers with a leader; killed at the end."""
    try:
        for name in members.servers:
            members.start(name)
        await members.leader()
        yield members
    finally:
        for name in list(members._processes):
            members.kill(name)
