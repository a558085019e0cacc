"""Runs a test's coroutine on a real event loop, with a deadline."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

DEADLINE_S = 60.0


def run(test: Awaitable[None]) -> None:
    async def with_timeout() -> None:
        async with asyncio.timeout(DEADLINE_S * 3):
            await test

    asyncio.run(with_timeout())
