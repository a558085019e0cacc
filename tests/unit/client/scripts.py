"""Runs a script that uses the Python client against an in-process cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from skep.client import Cluster, connect
from tests.support.inprocess import ADDRESSES, InProcessCluster


def run(cluster: InProcessCluster, script: Callable[[Cluster], Awaitable[None]]) -> None:
    async def main() -> None:
        async with connect(ADDRESSES, env=cluster.env, deadline_s=20.0) as sdk:
            await script(sdk)

    asyncio.run(main())
