"""Measures a deployer's writes while another deployer does the worst that an account allows, and
counts how often the leader changes.

The other one creates tasks that fit nowhere, watches, follows logs, runs programs and writes
configs, all at once and as much as managers accept. With `--beside COMMIT`, an earlier commit takes
the same afterwards. All of it runs on one machine, where the attack has the lowest priority.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import select
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench import report
from bench.leader import first_of
from bench.machine import checked_out
from bench.report import Row, at_most, percentile, run
from skep.cli.context import userfile
from skep.client import ClientError, Cluster, connect
from skep.client.errors import AlreadyExists, NotFound, OutcomeUnknown, Unavailable
from skep.identity import certificates
from tests.support.local_cluster import LocalCluster, eventually, local_cluster

ExecSpec = first_of("skep.domain.messages.execution:ExecSpec", "skep.domain.execution:ExecSpec")
UserRole = first_of("skep.domain.rows.people:UserRole", "skep.domain.people:UserRole")
ConfigSpec = first_of("skep.domain.spec.storage:ConfigSpec", "skep.domain.storage:ConfigSpec")
Placement, RunSpec, ServiceSpec, TaskSpec = (
    first_of(f"skep.domain.spec.service:{name}", f"skep.domain.spec:{name}")
    for name in ("Placement", "RunSpec", "ServiceSpec", "TaskSpec")
)

ROOT = Path(__file__).resolve().parent.parent
SPAN_S = 60.0
QUIET_S = 15.0
SETUP_S = 60.0
# Times of writes that fail count as this.
DEADLINE_S = 10.0
VICTIM, ATTACKER = "eve", "dora"
LABELS = (("com.docker.stack.namespace", ATTACKER),)
SLEEPER = f"{ATTACKER}_sleeper"

WATCHES = 1_000
READERS = 100
PROGRAMS = 150
REPLICAS = 10_000
CONFIG_BYTES = 500_000
CONFIG_WRITERS = 8


@dataclass(frozen=True)
class Figures:
    """The median write before and during the attack, in seconds, the slowest tenth of the latter,
    and the number of elections during it."""

    quiet_s: float
    median_s: float
    p90_s: float
    elections: int


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--beside", metavar="COMMIT", help="an earlier commit to compare with")
    commit = parser.parse_known_args()[0].beside
    text = "writes of others while a deployer does the worst"
    run("neighbours", text, lambda effort: measure(commit, effort), parser)


def measure(commit: str | None, effort: report.Effort) -> Iterator[Row]:
    """The present build, and the earlier one if there is any."""
    size = effort.of((SPAN_S, 3, 1), (15.0, 3, 1), (0.1, 1, 100))
    yield from _rows("", _figures(ROOT, size), has_aims=True)
    if commit is not None:
        with tempfile.TemporaryDirectory() as folder:
            earlier = checked_out(commit, Path(folder))
            yield from _rows(f"{commit}: ", _figures(earlier, size), has_aims=False)


def _rows(name: str, found: Figures, *, has_aims: bool) -> Iterator[Row]:
    yield Row(f"{name}median write before", "ms", 1000 * found.quiet_s)
    yield Row(f"{name}median write during the attack", "ms", 1000 * found.median_s)
    yield Row(f"{name}p90 of these", "ms", 1000 * found.p90_s)
    ratio = found.median_s / found.quiet_s
    if has_aims:
        yield at_most("median write, beside before", "", ratio, 2.0)
        yield at_most("elections", "", found.elections, 0)
    else:
        yield Row(f"{name}median write, beside before", "", ratio)
        yield Row(f"{name}elections", "", found.elections)


def _figures(source: Path, size: tuple[float, int, int]) -> Figures:
    """Measure with the packages in a folder; `size` has the arguments of `attacked`."""
    done = subprocess.run(
        (sys.executable, "-P", __file__, "victim", *map(str, size)),
        env={**os.environ, "PYTHONPATH": str(source)},
        cwd=source,
        stdout=subprocess.PIPE,
        check=True,
    )
    return Figures(**json.loads(done.stdout.splitlines()[-1]))


# ------------------------------------------------------------------------------------- victim


def attacked(span_s: float, nodes: int, divisor: int) -> None:
    """Start a cluster with so many managers and workers, attack it, and print the figures as JSON.
    The attack's numbers are divided by `divisor`."""
    flags = ("--managers", str(nodes), "--workers", str(nodes))
    with (
        tempfile.TemporaryDirectory() as home,
        local_cluster(Path(home), *flags, stack=None) as cluster,
    ):
        managers = cluster.sdk.info().managers
        folders = {}
        for name in (VICTIM, ATTACKER):
            key = certificates.new_key()
            patterns = (f"{name}*",)
            public = certificates.public_key(key)
            made = cluster.sdk.people.create(name, UserRole.DEPLOYER, public, stacks=patterns)
            folders[name] = Path(home) / name
            userfile.put(folders[name], userfile.of_issued(managers, made.issued(), key))
        eventually(lambda: len(cluster.workers()) == nodes, within_s=60.0)
        address = ",".join(managers)
        found = asyncio.run(_victim(managers, str(folders[VICTIM]), min(QUIET_S, span_s)))
        term = _term(cluster)
        words = ("attack", address, str(folders[ATTACKER]), str(divisor))
        command = (sys.executable, "-P", __file__, *words)
        attack = subprocess.Popen(command, stdout=subprocess.PIPE)
        try:
            # It has to be under way, which earlier managers didn't always survive.
            assert attack.stdout is not None
            if select.select([attack.stdout], [], [], SETUP_S)[0]:
                print(attack.stdout.readline().decode().strip(), file=sys.stderr)
            during = asyncio.run(_victim(managers, str(folders[VICTIM]), span_s))
            elections = eventually(lambda: _term(cluster), within_s=SETUP_S) - term
        finally:
            attack.kill()
            attack.wait()
    figures = {
        "quiet_s": percentile(found, 0.5),
        "median_s": percentile(during, 0.5),
        "p90_s": percentile(during, 0.9),
        "elections": elections,
    }
    print(json.dumps(figures), flush=True)


def _term(cluster: LocalCluster) -> int:
    """The term that any manager knows, whether one leads or not; 0 if none answers in time."""
    with contextlib.suppress(ClientError):
        return int(cluster.sdk.info(is_stale=True).term)
    return 0


async def _victim(managers: tuple[str, ...], identity: str, span_s: float) -> list[float]:
    """The times of one write after the other."""
    times: list[float] = []
    small = ConfigSpec(name=f"{VICTIM}_x", data=b"x")
    async with connect(managers, identity=identity, deadline_s=DEADLINE_S) as cluster:
        ends = time.monotonic() + span_s
        while time.monotonic() < ends or not times:
            for write in (
                lambda: cluster.configs.create(small, stack=VICTIM),
                lambda: cluster.configs.remove(small.name),
            ):
                began = time.monotonic()
                try:
                    # The last one may have been made after all.
                    with contextlib.suppress(AlreadyExists, NotFound):
                        await write()
                    times.append(time.monotonic() - began)
                except (Unavailable, OutcomeUnknown):
                    times.append(DEADLINE_S)
                await asyncio.sleep(0.02)
    return times


# --------------------------------------------------------------------------------------- attack


Receive = Callable[[], Awaitable[object]]
Start = Callable[[], Awaitable[Receive]]
"""Opens a stream, waits for its first message, and returns what waits for more."""


async def attack(managers: tuple[str, ...], identity: str, divisor: int) -> None:
    """Everything at once, until killed. A line says what was accepted, once all was tried."""
    async with connect(managers, identity=identity, deadline_s=DEADLINE_S) as cluster:
        await _sleeper(cluster)
        tasks = [await _crowd(cluster, number, REPLICAS // divisor) for number in range(3)]

        def watch() -> Awaitable[Receive]:
            return _first(cluster.watch())

        def read() -> Awaitable[Receive]:
            return _first(cluster.logs((SLEEPER,), is_follow=True))

        async def program() -> Receive:
            spec = ExecSpec(argv=("/bin/sleep", "1000"))
            return (await cluster.tasks.start_exec(f"{SLEEPER}.1", spec)).receive

        starts: list[Start] = [watch] * WATCHES + [read] * READERS + [program] * PROGRAMS
        starts = starts[::divisor]
        streams = await asyncio.gather(*(each() for each in starts), return_exceptions=True)
        opened = Counter(
            start.__name__
            for start, stream in zip(starts, streams, strict=True)
            if not isinstance(stream, BaseException)
        )
        # From now on it is another machine's: it takes what the cluster leaves.
        os.nice(19)
        print(f"accepted: {sum(tasks)} tasks, {dict(opened)}", flush=True)
        await asyncio.gather(
            *(_held(*each) for each in zip(starts, streams, strict=True)),
            *(_configs(cluster, number) for number in range(CONFIG_WRITERS)),
        )


async def _first(stream: AsyncGenerator[Any, None]) -> Receive:
    await anext(stream)
    return lambda: anext(stream, None)


async def _held(start: Start, receive: Receive | BaseException) -> None:
    """Read a stream, and open it again whenever it was refused or has ended."""
    while True:
        with contextlib.suppress(ClientError):
            if isinstance(receive, BaseException):
                receive = await start()
            while await receive() is not None:
                pass
        await asyncio.sleep(1.0)
        receive = ClientError("it has ended")


async def _sleeper(cluster: Cluster) -> None:
    """A task that says something and then runs on."""
    command = ("/bin/sh", "-c", "echo here; exec sleep 1000000")
    task = TaskSpec(run=RunSpec(command=command, user="nobody"))
    await cluster.services.create(ServiceSpec(name=SLEEPER, task=task, labels=LABELS))
    await cluster.wait_converged((SLEEPER,), timeout_s=60.0)


async def _crowd(cluster: Cluster, number: int, replicas: int) -> int:
    """As many of these tasks that fit nowhere as are accepted; returns their number."""
    nowhere = Placement(constraints=("node.labels.there == nowhere",))
    task = TaskSpec(run=RunSpec(command=("x",), user="nobody"), placement=nowhere)
    while replicas:
        name = f"{ATTACKER}_crowd{number}"
        try:
            spec = ServiceSpec(name=name, task=task, replicas=replicas, labels=LABELS)
            await cluster.services.create(spec)
            return replicas
        except ClientError:
            replicas //= 2
    return 0


async def _configs(cluster: Cluster, number: int) -> None:
    """Configs as fast as they are accepted, and the oldest removed once there are too many."""
    names: list[str] = []
    count = 0
    while True:
        count += 1
        name = f"{ATTACKER}_{number}_{count}"
        data = os.urandom(16) * (CONFIG_BYTES // 16)
        try:
            await cluster.configs.create(ConfigSpec(name=name, data=data), stack=ATTACKER)
            names.append(name)
        except ClientError:
            if names:
                with contextlib.suppress(ClientError):
                    await cluster.configs.remove(names.pop(0))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["victim", span_s, nodes, divisor]:
            attacked(float(span_s), int(nodes), int(divisor))
        case ["attack", managers, identity, divisor]:
            asyncio.run(attack(tuple(managers.split(",")), identity, int(divisor)))
        case _:
            main()
