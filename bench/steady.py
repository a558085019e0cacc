"""Checks that managers keep their leader on an overloaded machine.

Two programs use all of both cores, and each second one manager after the other, including the
leader, is stopped for 0.3 s. Every election would interrupt clients for about a second.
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
from bench.store.members import Members, ask, running
from bench.store.ours import SkepApi, skep
from skep.api import codec
from skep.domain.messages.control import GetClusterResponse

HOGS = 2
PAUSE_S = 0.3
EVERY_S = 1.0


def main() -> None:
    """Measure and print."""
    run("steady", "elections on a busy machine", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """One row, after ten minutes."""
    minutes = effort.of(10.0, 1.0, 0.0)
    with tempfile.TemporaryDirectory() as folder:
        elections = asyncio.run(_elections(Path(folder), minutes * 60.0))
    name = f"elections in {minutes:g} min, with {HOGS} hogs and pauses of {PAUSE_S} s"
    yield at_most(name, "", elections, 0)


@contextlib.contextmanager
def hogs() -> Iterator[None]:
    """Programs that use all processor time they get."""
    command = (sys.executable, "-S", "-c", "while True: pass")
    started = [subprocess.Popen(command) for _ in range(HOGS)]
    try:
        yield
    finally:
        for process in started:
            process.kill()
            process.wait()


async def _elections(folder: Path, span_s: float) -> int:
    async with running(skep(folder)) as members:
        before, ends = await _term(members), time.monotonic() + span_s
        with hogs():
            for name in itertools.cycle(members.servers):
                members.send(name, signal.SIGSTOP)
                await asyncio.sleep(PAUSE_S)
                members.send(name, signal.SIGCONT)
                if time.monotonic() > ends:
                    break
                await asyncio.sleep(EVERY_S - PAUSE_S)
        return await _term(members) - before


async def _term(members: Members) -> int:
    """The term in which all three know their leader."""
    leader = await members.leader()
    with contextlib.closing(await members.servers[leader].connect()) as line:
        answer = await ask(line, SkepApi.status_method, SkepApi.status)
    assert answer is not None, "the leader doesn't say which term it is"
    return codec.decode(GetClusterResponse, answer).term


if __name__ == "__main__":
    main()
