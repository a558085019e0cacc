"""Send small but expensive requests to the API and the web UI of every manager."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any

import aiohttp

from bench.neighbours.attacker import (
    ATTACKER,
    DEADLINE_S,
    VIEWER,
    Attacker,
    Send,
    attempt,
    repeat,
)
from bench.neighbours.usage import REPLICAS
from skep.client import connect
from skep.domain.address import web_ui_url
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec

# Concurrent senders of each type of request, per manager.
REQUESTERS = 2


async def attack(attacker: Attacker) -> None:
    """Repeat all requests."""
    managers, home, divisor = attacker.managers, attacker.home, attacker.divisor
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
        outcomes = await asyncio.gather(*map(attempt, sends))
        attacker.report_started(f"first round: {dict(Counter(outcomes))}")
        await asyncio.gather(*map(repeat, sends * REQUESTERS))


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
