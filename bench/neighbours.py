"""Measure a deployer's write latency, and count leader elections, while another deployer generates
as much load as an account allows.

In the first attack, the other deployer concurrently creates unschedulable tasks, opens watches,
follows logs, executes commands and writes configs, up to the limits that the managers enforce. In
the second, that deployer and a viewer send small but expensive requests to the API and the web UI
of every manager. With `--beside COMMIT`, the attacks are then repeated against an earlier commit.
Everything runs on one machine, with the attacker at the lowest priority.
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
from bench.machine import checked_out
from bench.report import Row, at_most, percentile, run
from skep.cli.context import userfile
from skep.client import ClientError, Cluster, connect
from skep.client.errors import AlreadyExists, NotFound, OutcomeUnknown, Unavailable
from skep.domain.address import web_ui_url
from skep.domain.messages.execution import ExecSpec
from skep.domain.rows.users import UserRole
from skep.domain.spec.service import Placement, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import ConfigSpec
from skep.identity import certificates
from tests.support.local_cluster import LocalCluster, eventually, local_cluster

ROOT = Path(__file__).resolve().parent.parent
# Relative to the source tree: each commit runs its own copy, which matches its Python API.
SCRIPT = "bench/neighbours.py"
SPAN_S = 60.0
QUIET_S = 15.0
SETUP_S = 60.0
# Failed writes are counted with this latency.
DEADLINE_S = 10.0
VICTIM, ATTACKER, VIEWER = "eve", "dora", "vera"
LABELS = (("com.docker.stack.namespace", ATTACKER),)
SLEEPER = f"{ATTACKER}_sleeper"

WATCHES = 1_000
READERS = 100
EXECS = 150
REPLICAS = 10_000
CONFIG_BYTES = 500_000
CONFIG_WRITERS = 8
# Concurrent senders of each type of expensive request, per manager.
REQUESTERS = 2
ATTACKS = {"usage": "", "requests": "expensive requests: "}
"""The row label prefix of each attack."""


@dataclass(frozen=True)
class Result:
    """The measurements of one attack."""

    quiet_s: float
    """Median write latency before the attack."""
    median_s: float
    """Median write latency during the attack."""
    p90_s: float
    """90th percentile write latency during the attack."""
    elections: int
    """Number of leader elections during the attack."""


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--beside", metavar="COMMIT", help="an earlier commit to compare with")
    commit = parser.parse_known_args()[0].beside
    text = "measure write latency while another deployer generates maximum load"
    run("neighbours", text, lambda effort: measure(commit, effort), parser)


def measure(commit: str | None, effort: report.Effort) -> Iterator[Row]:
    """Measure the current build, then the earlier commit if one is specified."""
    size = effort.select((SPAN_S, 3, 1), (15.0, 3, 1), (0.1, 1, 100))
    for kind, prefix in ATTACKS.items():
        yield from _rows(prefix, _measure_build(ROOT, kind, *size), with_targets=True)
    if commit is not None:
        with tempfile.TemporaryDirectory() as directory:
            earlier = checked_out(commit, Path(directory))
            for kind, prefix in ATTACKS.items():
                result = _measure_build(earlier, kind, *size)
                yield from _rows(f"{commit}: {prefix}", result, with_targets=False)


def _rows(name: str, result: Result, *, with_targets: bool) -> Iterator[Row]:
    yield Row(f"{name}median write before the attack", "ms", 1000 * result.quiet_s)
    yield Row(f"{name}median write during the attack", "ms", 1000 * result.median_s)
    yield Row(f"{name}p90 write during the attack", "ms", 1000 * result.p90_s)
    ratio = result.median_s / result.quiet_s
    if with_targets:
        yield at_most(f"{name}median write, relative to before", "", ratio, 2.0)
        yield at_most(f"{name}elections", "", result.elections, 0)
    else:
        yield Row(f"{name}median write, relative to before", "", ratio)
        yield Row(f"{name}elections", "", result.elections)


def _measure_build(source: Path, *args: str | float) -> Result:
    """Measure the source tree in `source`, passing `args` to its `run_victim`."""
    done = subprocess.run(
        (sys.executable, "-P", str(source / SCRIPT), "victim", *map(str, args)),
        env={**os.environ, "PYTHONPATH": str(source)},
        cwd=source,
        stdout=subprocess.PIPE,
        check=True,
    )
    return Result(**json.loads(done.stdout.splitlines()[-1]))


# ------------------------------------------------------------------------------------- victim


def run_victim(kind: str, span_s: float, nodes: int, divisor: int) -> None:
    """Start a cluster with `nodes` managers and workers, attack it, and print the results as JSON.

    The size of the attack is divided by `divisor`.
    """
    flags = ("--managers", str(nodes), "--workers", str(nodes))
    with (
        tempfile.TemporaryDirectory() as home,
        local_cluster(Path(home), *flags, stack=None) as cluster,
    ):
        managers = cluster.sdk.info().managers
        identity_dirs = {}
        for name in (VICTIM, ATTACKER, VIEWER):
            key = certificates.new_key()
            patterns = (f"{name}*",)
            public = certificates.public_key(key)
            role = UserRole.VIEWER if name == VIEWER else UserRole.DEPLOYER
            user = cluster.sdk.users.create(name, role, public, stacks=patterns)
            identity_dirs[name] = Path(home) / name
            userfile.install_identity(
                identity_dirs[name], userfile.from_issued(managers, user.to_issued_identity(), key)
            )
        eventually(lambda: len(cluster.workers()) == nodes, within_s=60.0)
        address = ",".join(managers)
        before = asyncio.run(_victim(managers, str(identity_dirs[VICTIM]), min(QUIET_S, span_s)))
        term = _term(cluster)
        args = (kind, address, home, str(divisor))
        command = (sys.executable, "-P", __file__, *args)
        attack = subprocess.Popen(command, stdout=subprocess.PIPE)
        try:
            # Wait for the attack to start.
            assert attack.stdout is not None
            if select.select([attack.stdout], [], [], SETUP_S)[0]:
                print(attack.stdout.readline().decode().strip(), file=sys.stderr)
            during = asyncio.run(_victim(managers, str(identity_dirs[VICTIM]), span_s))
            assert attack.poll() is None, "the attacker exited unexpectedly"
            elections = eventually(lambda: _term(cluster), within_s=SETUP_S) - term
        finally:
            attack.kill()
            attack.wait()
    result = {
        "quiet_s": percentile(before, 0.5),
        "median_s": percentile(during, 0.5),
        "p90_s": percentile(during, 0.9),
        "elections": elections,
    }
    print(json.dumps(result), flush=True)


def _term(cluster: LocalCluster) -> int:
    """Return the Raft term reported by any manager, or 0 if none responds in time."""
    with contextlib.suppress(ClientError):
        return int(cluster.sdk.info(allow_stale=True).term)
    return 0


async def _victim(managers: tuple[str, ...], identity: str, span_s: float) -> list[float]:
    """Write sequentially for `span_s` and return the latency of each write."""
    times: list[float] = []
    small = ConfigSpec(name=f"{VICTIM}_x", data=b"x")
    async with connect(managers, identity=identity, deadline_s=DEADLINE_S) as cluster:
        deadline = time.monotonic() + span_s
        while time.monotonic() < deadline or not times:
            for write in (
                lambda: cluster.configs.create(small, stack=VICTIM),
                lambda: cluster.configs.remove(small.name),
            ):
                start_time = time.monotonic()
                try:
                    # A write that timed out may still have been applied.
                    with contextlib.suppress(AlreadyExists, NotFound):
                        await write()
                    times.append(time.monotonic() - start_time)
                except (Unavailable, OutcomeUnknown):
                    times.append(DEADLINE_S)
                await asyncio.sleep(0.02)
    return times


# --------------------------------------------------------------------------------------- attack


Receive = Callable[[], Awaitable[object]]
Start = Callable[[], Awaitable[Receive]]
"""Opens a stream, waits for its first message, and returns a function that receives the next."""


async def attack(managers: tuple[str, ...], identity: str, divisor: int) -> None:
    """Generate all types of load until killed. Print what was accepted once setup is complete."""
    async with connect(managers, identity=identity, deadline_s=DEADLINE_S) as cluster:
        await _create_sleeper(cluster)
        tasks = [
            await _create_unschedulable(cluster, number, REPLICAS // divisor) for number in range(3)
        ]

        def watch() -> Awaitable[Receive]:
            return _first(cluster.watch())

        def read() -> Awaitable[Receive]:
            return _first(cluster.logs((SLEEPER,), follow=True))

        async def start_exec() -> Receive:
            spec = ExecSpec(argv=("/bin/sleep", "1000"))
            return (await cluster.tasks.start_exec(f"{SLEEPER}.1", spec)).receive

        starts: list[Start] = [watch] * WATCHES + [read] * READERS + [start_exec] * EXECS
        starts = starts[::divisor]
        streams = await asyncio.gather(*(item() for item in starts), return_exceptions=True)
        opened = Counter(
            start.__name__
            for start, stream in zip(starts, streams, strict=True)
            if not isinstance(stream, BaseException)
        )
        _yield_cpu()
        print(f"accepted: {sum(tasks)} tasks, {dict(opened)}", flush=True)
        await asyncio.gather(
            *(_hold_open(*item) for item in zip(starts, streams, strict=True)),
            *(_write_configs(cluster, number) for number in range(CONFIG_WRITERS)),
        )


def _yield_cpu() -> None:
    """Use only spare CPU time, as if the attack came from another machine."""
    os.nice(19)
    with contextlib.suppress(OSError):
        os.setsid()
        Path("/proc/self/autogroup").write_text("19")


async def _first(stream: AsyncGenerator[Any, None]) -> Receive:
    await anext(stream)
    return lambda: anext(stream, None)


async def _hold_open(start: Start, receive: Receive | BaseException) -> None:
    """Read a stream, and reopen it whenever it is rejected or closed."""
    while True:
        with contextlib.suppress(ClientError):
            if isinstance(receive, BaseException):
                receive = await start()
            while await receive() is not None:
                pass
        await asyncio.sleep(1.0)
        receive = ClientError("stream closed")


async def _create_sleeper(cluster: Cluster) -> None:
    """Create a task that prints one line and keeps running."""
    command = ("/bin/sh", "-c", "echo here; exec sleep 1000000")
    task = TaskSpec(run=RunSpec(command=command, user="nobody"))
    await cluster.services.create(ServiceSpec(name=SLEEPER, task=task, labels=LABELS))
    await cluster.wait_converged((SLEEPER,), timeout_s=60.0)


async def _create_unschedulable(cluster: Cluster, number: int, replicas: int) -> int:
    """Create as many unschedulable tasks as the manager accepts, and return their number."""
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


async def _write_configs(cluster: Cluster, number: int) -> None:
    """Create configs as fast as possible, removing the oldest whenever a create is rejected."""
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
    """Repeat all requests until killed. Print the outcome counts of the first round."""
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
    """Yield stack files that expand when parsed, through variables and through YAML aliases."""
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
    """Yield stacks with many services, many tasks and many values."""
    task = TaskSpec(run=RunSpec(command=("x",), user="nobody"))
    templates = TaskSpec(run=RunSpec(command=("{{.Task.ID}}" * 20_000,), user="nobody"))
    many_args = TaskSpec(run=RunSpec(command=("x",) * 100_000, user="nobody"))
    for count, replicas, task_spec in (
        (900, 0, task),
        (20, REPLICAS, task),
        (8, 0, templates),
        (8, 0, many_args),
    ):
        names = (f"{ATTACKER}_{number}" for number in range(count // divisor))
        services = (ServiceSpec(name=name, task=task_spec, replicas=replicas) for name in names)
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
            run_victim(kind, float(span_s), int(nodes), int(divisor))
        case ["usage", managers, home, divisor]:
            asyncio.run(attack(tuple(managers.split(",")), f"{home}/{ATTACKER}", int(divisor)))
        case ["requests", managers, home, divisor]:
            asyncio.run(send_expensive_requests(tuple(managers.split(",")), home, int(divisor)))
        case _:
            main()
