"""Graceful task shutdown: send the stop signal, wait for the grace period, then kill."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from skep.domain.base import SECOND_NS
from skep.domain.spec.stopping import StopPolicy

log = logging.getLogger(__name__)

# How long to wait for a killed task to exit. This normally takes milliseconds.
KILL_DEADLINE_S = 5.0


@dataclass(frozen=True)
class StopActions:
    """Engine-specific callbacks for stopping a task."""

    send: Callable[[str], Awaitable[None]]
    """Sends the named signal to the task."""
    kill: Callable[[], Awaitable[None]]
    """Kills the task."""
    force: Callable[[], Awaitable[None]]
    """Called when a killed task does not exit in time."""


class TaskStop:
    """An in-progress shutdown of one task.

    The stop policy can be changed during the shutdown. The engine sets `ended` when the task exits.
    """

    def __init__(self, policy: StopPolicy, ended: asyncio.Event) -> None:
        self._policy = policy
        self._ended = ended
        self._wait: asyncio.Timeout | None = None

    def change(self, policy: StopPolicy) -> None:
        """Replace the stop policy, effective immediately."""
        self._policy = policy
        if self._wait is not None and not self._wait.expired():
            self._wait.reschedule(0.0)

    async def run(self, name: str, actions: StopActions) -> None:
        """Stop the task, propagating any errors from the callbacks. `name` is used for logging."""
        # The callbacks refer to the task, which refers to this object. Storing them would create a
        # cycle that keeps each removed task in memory until a full garbage collection.
        if await self._stop_gracefully(actions):
            return
        log.info(
            "task=%s why=grace period of %s ns expired, killing task", name, self._policy.grace_ns
        )
        while True:
            await actions.kill()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(KILL_DEADLINE_S):
                    await self._ended.wait()
                    return
            await actions.force()

    async def _stop_gracefully(self, actions: StopActions) -> bool:
        """Send the stop signal and return whether the task exited within the grace period.

        The grace period is measured from the first signal.
        """
        clock = asyncio.get_running_loop().time
        started_at, sent_signal = clock(), None
        while (deadline := started_at + self._policy.grace_ns / SECOND_NS) > clock():
            if self._policy.signal != sent_signal:
                sent_signal = self._policy.signal
                await actions.send(sent_signal)
                continue  # The policy may have changed during the send.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline) as self._wait:
                    await self._ended.wait()
                    return True
        return self._ended.is_set()
