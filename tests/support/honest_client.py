"""A client that keeps writing: python -m tests.support.honest_client ADDRESS IDENTITY."""

from __future__ import annotations

import asyncio
import itertools
import sys
import time

from skep import client
from skep.domain.spec.storage import ConfigSpec

# The timeout for a legitimate write, which normally takes tens of milliseconds.
CALL_LIMIT_S = 30.0


async def write_continuously(address: str, identity: str) -> None:
    """Create and remove configs until the process is killed, and print how long each took."""
    async with client.connect([address], identity=identity) as cluster:
        for number in itertools.count():
            started_at = time.monotonic()
            async with asyncio.timeout(CALL_LIMIT_S):
                spec = ConfigSpec(name=f"honest-{number}", data=b"x")
                created = await cluster.configs.create(spec)
                await cluster.configs.remove(created.config.id)
            print(f"{time.monotonic() - started_at:.2f}", flush=True)
            await asyncio.sleep(0.2)


if __name__ == "__main__":
    asyncio.run(write_continuously(*sys.argv[1:]))
