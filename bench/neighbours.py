"""Measures a deployer's writes while another deployer does the worst that an account allows, and
counts how often the leader changes.

In the first attack, the other deployer creates tasks that fit nowhere, watches, follows logs, runs
programs and writes configs, all at once and as much as managers accept. In the second, that
deployer and a viewer send requests that are small but expensive, to the API and the web UI of every
manager. With `--beside COMMIT`, an earlier commit takes the same afterwards. All of it runs on one
machine, where the attack has the lowest priority.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import select
import subprocess
import sys
import tempfile
import time
from base64 import b64encode
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp

from bench import report
from bench.leader import first_of
from bench.machine import checked_out
from bench.report import Row, at_most, percentile, run
from skep.cli.context import userfile
from skep.client import ClientError, Cluster, connect
from skep.client.errors import AlreadyExists, NotFound, OutcomeUnknown, Unavailable
from skep.domain.address import web_ui_url
from skep.identity import certificates
from tests.support.local_cluster import LocalCluster, eventually, local_cluster

ExecSpec = first_of("skep.domain.messages.execution:ExecSpec", "skep.domain.execution:ExecSpec")
UserRole = first_of("skep.domain.rows.users:UserRole", "skep.domain.people:UserRole")
ConfigSpec = first_of("skep.domain.spec.storage:ConfigSpec", "skep.domain.storage:ConfigSpec")
Placement, RunSpec, ServiceSpec, StackSpec, TaskSpec = (
    first_of(f"skep.domain.spec.service:{name}", f"skep.domain.spec:{name}")
    for name in ("Placement", "RunSpec", "ServiceSpec", "StackSpec", "TaskSpec")
)

ROOT = Path(__file__).resolve().parent.parent
SPAN_S = 60.0
QUIET_S = 15.0
SETUP_S = 60.0
# Times of writes that fail count as this.
DEADLINE_S = 10.0
VICTIM, ATTACKER, VIEWER = "eve", "dora", "vera"
LABELS = (("com.docker.stack.namespace", ATTACKER),)
SLEEPER = f"{ATTACKER}_sleeper"

WATCHES = 1_000
READERS = 100
PROGRAMS = 150
REPLICAS = 10_000
CONFIG_BYTES = 500_000
CONFIG_WRITERS = 8
# Of each kind of expensive request, at each manager.
REQUESTERS = 2
ATTACKS = {"usage": "", "requests": "expensive requests: "}
"""The prefix of each attack's rows."""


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
    for kind, prefix in ATTACKS.items():
        yield from _rows(prefix, _figures(ROOT, kind, size), has_aims=True)
    if commit is not None:
        with tempfile.TemporaryDirectory() as folder:
            earlier = checked_out(commit, Path(folder))
            for kind, prefix in ATTACKS.items():
                figures = _figures(earlier, kind, size)
                yield from _rows(f"{commit}: {prefix}", figures, has_aims=False)


def _rows(name: str, found: Figures, *, has_aims: bool) -> Iterator[Row]:
    yield Row(f"{name}median write before", "ms", 1000 * found.quiet_s)
    yield Row(f"{name}median write during the attack", "ms", 1000 * found.median_s)
    yield Row(f"{name}p90 of these", "ms", 1000 * found.p90_s)
    ratio = found.median_s / found.quiet_s
    if has_aims:
        yield at_most(f"{name}median write, beside before", "", ratio, 2.0)
        yield at_most(f"{name}elections", "", found.elections, 0)
    else:
        yield Row(f"{name}median write, beside before", "", ratio)
        yield Row(f"{name}elections", "", found.elections)


def _figures(source: Path, kind: str, size: tuple[float, int, int]) -> Figures:
    """Measure with the packages in a folder; `size` has the arguments of `attacked`."""
    done = subprocess.run(
        (sys.executable, "-P", __file__, "victim", kind, *map(str, size)),
        env={**os.environ, "PYTHONPATH": str(source)},
        cwd=source,
        stdout=subprocess.PIPE,
        check=True,
    )
    return Figures(**json.loads(done.stdout.splitlines()[-1]))


# ------------------------------------------------------------------------------------- victim


def attacked(kind: str, span_s: float, nodes: int, divisor: int) -> None:
    """Start a cluster with so many managers and workers, attack it, and print the figures as JSON.
    The attack's numbers are divided by `divisor`."""
    flags = ("--managers", str(nodes), "--workers", str(nodes))
    with (
        tempfile.TemporaryDirectory() as home,
        local_cluster(Path(home), *flags, stack=None) as cluster,
    ):
        managers = cluster.sdk.info().managers
        folders = {}
        for name in (VICTIM, ATTACKER, VIEWER):
            key = certificates.new_key()
            patterns = (f"{name}*",)
            public = certificates.public_key(key)
            role = UserRole.VIEWER if name == VIEWER else UserRole.DEPLOYER
            made = cluster.sdk.users.create(name, role, public, stacks=patterns)
            folders[name] = Path(home) / name
            userfile.install_identity(
                folders[name], userfile.from_issued(managers, made.to_issued_identity(), key)
            )
        eventually(lambda: len(cluster.workers()) == nodes, within_s=60.0)
        address = ",".join(managers)
        found = asyncio.run(_victim(managers, str(folders[VICTIM]), min(QUIET_S, span_s)))
        term = _term(cluster)
        words = (kind, address, home, str(divisor))
        command = (sys.executable, "-P", __file__, *words)
        attack = subprocess.Popen(command, stdout=subprocess.PIPE)
        try:
            # It has to be under way, which earlier managers didn't always survive.
            assert attack.stdout is not None
            if select.select([attack.stdout], [], [], SETUP_S)[0]:
                print(attack.stdout.readline().decode().strip(), file=sys.stderr)
            during = asyncio.run(_victim(managers, str(folders[VICTIM]), span_s))
            assert attack.poll() is None, "the attack has stopped"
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
        return int(cluster.sdk.info(allow_stale=True).term)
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
            return _first(cluster.logs((SLEEPER,), follow=True))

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
        _yield_cpu()
        print(f"accepted: {sum(tasks)} tasks, {dict(opened)}", flush=True)
        await asyncio.gather(
            *(_held(*each) for each in zip(starts, streams, strict=True)),
            *(_configs(cluster, number) for number in range(CONFIG_WRITERS)),
        )


def _yield_cpu() -> None:
    """Take only what the cluster leaves, as if the attack came from another machine."""
    os.nice(19)
    with contextlib.suppress(OSError):
        os.setsid()
        Path("/proc/self/autogroup").write_text("19")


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


# ------------------------------------------------------------------------- expensive requests


Send = Callable[[], Awaitable[object]]


async def send_expensive_requests(managers: tuple[str, ...], home: str, divisor: int) -> None:
    """Repeat all requests until killed. A line counts the outcomes of the first round."""
    _yield_cpu()
    sends: list[Send] = []
    async with contextlib.AsyncExitStack() as stack:
        for manager, user in itertools.product(managers, (ATTACKER, VIEWER)):
            client = connect([manager], identity=f"{home}/{user}", deadline_s=DEADLINE_S)
            cluster = await stack.enter_async_context(client)
            base = web_ui_url(manager.rpartition(":")[0])
            http = await stack.enter_async_context(aiohttp.ClientSession(base))
            http.headers["Origin"] = base
            token = (await cluster.users.create_login_link()).token
            async with http.post("/login", json={"token": token}) as response:
                http.headers["Authorization"] = f"Bearer {(await response.json())['key']}"
            sends += [partial(_upload, http, body) for body in _uploads(divisor)]
            for spec in _stacks(divisor):
                sends += [partial(cluster.stacks.plan, spec), partial(cluster.stacks.deploy, spec)]
        outcomes = await asyncio.gather(*map(_attempt, sends))
        print(f"first round: {dict(Counter(outcomes))}", flush=True)
        await asyncio.gather(*map(_repeat, sends * REQUESTERS))


def _uploads(divisor: int) -> Iterator[dict[str, object]]:
    """Stack files that grow when they are parsed: by variables, and by aliases."""
    service = f"name: {ATTACKER}\nservices:\n  web: {{image: web, x-engine: docker}}\n"
    variables = "V0=0123456789abcdef\n" + "".join(
        f"V{level + 1}=${{V{level}}}${{V{level}}}\n" for level in range(24 // divisor)
    )
    yield {"file": service, "files": {".env": b64encode(variables.encode()).decode()}}
    aliases = "x-0: &a0 [a, a]\n" + "".join(
        f"x-{level + 1}: &a{level + 1} [*a{level}, *a{level}]\n" for level in range(16 // divisor)
    )
    yield {"file": service + aliases}


def _stacks(divisor: int) -> Iterator[Any]:
    """Stacks with many services, many tasks, and many values."""
    task = TaskSpec(run=RunSpec(command=("x",), user="nobody"))
    templates = TaskSpec(run=RunSpec(command=("{{.Task.ID}}" * 20_000,), user="nobody"))
    words = TaskSpec(run=RunSpec(command=("x",) * 100_000, user="nobody"))
    for count, replicas, of_each in (
        (900, 0, task),
        (20, REPLICAS, task),
        (8, 0, templates),
        (8, 0, words),
    ):
        names = (f"{ATTACKER}_{number}" for number in range(count // divisor))
        services = (ServiceSpec(name=name, task=of_each, replicas=replicas) for name in names)
        yield StackSpec(name=ATTACKER, services=tuple(services))


async def _upload(http: aiohttp.ClientSession, body: dict[str, object]) -> None:
    timeout = aiohttp.ClientTimeout(DEADLINE_S)
    async with http.post("/do/deploy", json=body, timeout=timeout) as response:
        response.raise_for_status()


async def _attempt(send: Send) -> str:
    try:
        await send()
    except aiohttp.ClientResponseError as error:
        return f"HTTP {error.status}"
    except (ClientError, aiohttp.ClientError, TimeoutError) as error:
        return type(error).__name__
    return "accepted"


async def _repeat(send: Send) -> None:
    while True:
        await _attempt(send)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["victim", kind, span_s, nodes, divisor]:
            attacked(kind, float(span_s), int(nodes), int(divisor))
        case ["usage", managers, home, divisor]:
            asyncio.run(attack(tuple(managers.split(",")), f"{home}/{ATTACKER}", int(divisor)))
        case ["requests", managers, home, divisor]:
            asyncio.run(send_expensive_requests(tuple(managers.split(",")), home, int(divisor)))
        case _:
            main()
