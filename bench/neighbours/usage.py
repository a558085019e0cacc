"""Create unschedulable tasks, open watches, follow logs, execute commands and write configs."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable
from typing import Any

from bench.neighbours.attacker import (
    ATTACKER,
    Attacker,
    Receive,
    Start,
    hold_open,
)
from skep.client import ClientError, Cluster
from skep.domain.messages.execution import ExecSpec
from skep.domain.spec.service import Placement, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import ConfigSpec

LABELS = (("com.docker.stack.namespace", ATTACKER),)
SLEEPER = f"{ATTACKER}_sleeper"

WATCHES = 1_000
READERS = 100
EXECS = 150
REPLICAS = 10_000
CONFIG_BYTES = 500_000
CONFIG_WRITERS = 8


async def attack(attacker: Attacker) -> None:
    """Generate all types of load."""
    divisor = attacker.divisor
    async with attacker.connect() as cluster:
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
        attacker.report_started(f"{sum(tasks)} tasks, {dict(opened)}")
        await asyncio.gather(
            *(hold_open(*item) for item in zip(starts, streams, strict=True)),
            *(_write_configs(cluster, number) for number in range(CONFIG_WRITERS)),
        )


async def _first(stream: AsyncGenerator[Any, None]) -> Receive:
    await anext(stream)
    return lambda: anext(stream, None)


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
