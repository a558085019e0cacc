"""Calls of Skep's own API that change something, as clients of Docker's expect them to end."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import TypeVar

from skep.domain.base import Struct
from skep.errors import CallError, Code
from skep.manager.dockerapi.context import Context
from skep.manager.dockerapi.core.errors import NO_LEADER

A = TypeVar("A", bound=Struct)

# Clients wait for longer, and only a few try again.
PATIENCE_S = 10.0
PAUSE_S = 0.1
# Most clients give up after 60 s.
REMOVAL_S = 50.0


class Calls:
    """Makes calls for the current caller."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def new_id(self) -> str:
        return self._context.env.ids.new_id()

    async def call(self, method: str, request: Struct, kind: type[A]) -> A:
        """Make a call, and wait until this manager's store has what it wrote. Managers need some
        seconds to replace a lost leader. A request that may have reached it is repeated, too: its
        id prevents that it is done twice."""
        env, why = self._context.env, ""
        ends_at = env.now() + PATIENCE_S
        while env.now() < ends_at:
            try:
                found = await self._context.channel.call(method, request, kind)
            except CallError as error:
                if error.code not in (Code.UNAVAILABLE, Code.UNKNOWN):
                    raise
                why = error.message
            else:
                await self._context.freshness.wait(has_written=True)
                return found
            await env.clock.sleep(PAUSE_S)
        raise CallError(Code.UNAVAILABLE, f"{NO_LEADER} ({why})")

    async def until(self, is_done: Callable[[], bool]) -> None:
        """Wait until the database says so, for as long as clients do."""
        changed = asyncio.Event()

        async def wait() -> None:
            while not is_done():
                changed.clear()
                await changed.wait()

        unsubscribe = self._context.store.subscribe(lambda _: changed.set())
        try:
            with contextlib.suppress(TimeoutError):
                await self._context.env.clock.within(REMOVAL_S, wait())
        finally:
            unsubscribe()
