"""Passes the polls that webhooks request to the leader, at a bounded rate.

A signed request can be replayed. Requests are therefore merged and delayed, but never dropped:
one of them may announce a real push.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from skep.errors import CallError, Retryable
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# A stack gets this many polls at once, and then one per interval.
BURST = 10
INTERVAL_S = 5.0
# Bounds the writes for all stacks together.
WRITE_GAP_S = 0.25
RETRY_DELAY_S = 1.0


class PollRequests:
    """The stacks that wait for a poll. `send` makes one write for any number of them."""

    def __init__(self, env: Env, send: Callable[[tuple[str, ...]], Awaitable[object]]) -> None:
        self._env = env
        self._send = send
        self._pending: set[str] = set()
        # When each stack has its whole burst again.
        self._refilled_at: dict[str, float] = {}
        self._task: asyncio.Task[None] | None = None

    def add(self, stack: str) -> None:
        """Request a poll. This never blocks or fails."""
        self._pending.add(stack)
        if self._task is None or self._task.done():
            self._task = self._env.spawn("webhooks", self._send_pending())

    def close(self) -> None:
        """Drop the pending requests. The regular poll finds their commits."""
        if self._task is not None:
            self._task.cancel()

    async def _send_pending(self) -> None:
        while self._pending:
            now = self._env.now()
            refilled_at = {name: at for name, at in self._refilled_at.items() if at > now}
            self._refilled_at, limit = refilled_at, now + (BURST - 1) * INTERVAL_S
            due = sorted(name for name in self._pending if refilled_at.get(name, now) <= limit)
            # A request that arrives during the write needs another one.
            self._pending.difference_update(due)
            try:
                if due:
                    await self._send(tuple(due))
            except (CallError, Retryable) as error:
                log.debug("failed to request polls, will retry stacks=%d why=%s", len(due), error)
                self._pending.update(due)
                await self._env.clock.sleep(RETRY_DELAY_S)
                continue
            refilled_at.update((name, refilled_at.get(name, now) + INTERVAL_S) for name in due)
            await self._env.clock.sleep(WRITE_GAP_S)
