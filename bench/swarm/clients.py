"""Clients that call the control API continuously and time each call.

When standard input is closed, prints the start time and duration of each call as JSON, grouped by
call type.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable

from skep.client.cluster import Cluster, connect
from skep.client.errors import ClientError

# Pause between a client's calls.
PAUSE_S = 1.0


class Clients:
    """A group of clients, each of which updates a different service."""

    def __init__(self, managers: list[str], services: list[str]) -> None:
        self._managers = managers
        self._services = services
        self.calls: dict[str, list[tuple[float, float]]] = defaultdict(list)
        self.failures = 0

    async def run(self, number: int) -> None:
        """Cycle through list, get and scale calls while watching services."""
        name = self._services[number % len(self._services)]
        async with connect(self._managers) as cluster:
            watching = asyncio.create_task(self._watch(cluster))
            await asyncio.sleep(PAUSE_S * number / 50)
            replicas = (await cluster.services.get(name)).service.spec.replicas
            try:
                for turn in range(1 << 30):
                    await self._timed("list services", cluster.services.list())
                    await self._timed("list tasks", cluster.tasks.list(service=name))
                    await self._timed("get", cluster.services.get(name))
                    await self._timed("change", cluster.services.scale(name, replicas + turn % 2))
            finally:
                watching.cancel()

    async def _watch(self, cluster: Cluster) -> None:
        async for _ in cluster.watch(kinds=("service",)):
            pass

    async def _timed(self, kind: str, call: Awaitable[object]) -> None:
        start_time = time.monotonic()
        try:
            await call
        except ClientError:
            self.failures += 1
        self.calls[kind].append((start_time, time.monotonic() - start_time))
        await asyncio.sleep(PAUSE_S)


async def _run(count: int, managers: list[str], services: list[str]) -> None:
    clients = Clients(managers, services)
    tasks = [asyncio.create_task(clients.run(number)) for number in range(count)]
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    await reader.read()
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    print(json.dumps({"calls": clients.calls, "failures": clients.failures}))


def main() -> None:
    """Run until standard input is closed."""
    parser = argparse.ArgumentParser(prog="python -m bench.swarm.clients", description=__doc__)
    parser.add_argument("count", type=int)
    parser.add_argument("--managers", nargs="+", required=True)
    parser.add_argument("--services", nargs="+", required=True)
    arguments = parser.parse_args()
    asyncio.run(_run(arguments.count, arguments.managers, arguments.services))


if __name__ == "__main__":
    main()
