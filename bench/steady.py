"""Verify that the managers keep their leader on an overloaded machine.

Two CPU-bound processes saturate both cores. Every second, the next manager in rotation, including
the leader, is paused for 0.3 s. Each election would interrupt clients for about a second.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from bench.report import Effort, Row, at_most, run
from bench.store.members import Members, running, unary_call
from bench.store.ours import SkepApi, skep
from skep.api import codec
from skep.domain.messages.control import GetClusterResponse

HOGS = 2
PAUSE_S = 0.3
EVERY_S = 1.0


def main() -> None:
    """Run the benchmark and print its results."""
    run("steady", "count leader elections on an overloaded machine", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Count the elections during a run, which lasts ten minutes at full effort."""
    minutes = effort.select(10.0, 1.0, 0.0)
    with tempfile.TemporaryDirectory() as directory:
        elections = asyncio.run(_elections(Path(directory), minutes * 60.0))
    name = f"elections in {minutes:g} min, with {HOGS} CPU hogs and pauses of {PAUSE_S} s"
    yield at_most(name, "", elections, 0)


@contextlib.contextmanager
def hogs() -> Iterator[None]:
    """Run CPU-bound processes for the duration of the context."""
    command = (sys.executable, "-S", "-c", "while True: pass")
    started = [subprocess.Popen(command) for _ in range(HOGS)]
    try:
        yield
    finally:
        for process in started:
            process.kill()
            process.wait()


async def _elections(directory: Path, span_s: float) -> int:
    async with running(skep(directory)) as members:
        before, deadline = await _term(members), time.monotonic() + span_s
        with hogs():
            for name in itertools.cycle(members.servers):
                members.send(name, signal.SIGSTOP)
                await asyncio.sleep(PAUSE_S)
                members.send(name, signal.SIGCONT)
                if time.monotonic() > deadline:
                    break
                await asyncio.sleep(EVERY_S - PAUSE_S)
        return await _term(members) - before


async def _term(members: Members) -> int:
    """Return the Raft term once all three managers know the leader."""
    leader = await members.leader()
    with contextlib.closing(await members.servers[leader].connect()) as connection:
        response = await unary_call(connection, SkepApi.status_method, SkepApi.status)
    assert response is not None, "the leader did not respond to the status request"
    return codec.decode(GetClusterResponse, response).term


if __name__ == "__main__":
    main()
