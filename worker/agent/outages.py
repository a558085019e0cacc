"""Detects the components of a node that have stopped working, and reports them to the leader.

Heartbeats prove only that the agent's event loop runs. The monitor runs next to the agent actor and
needs no disk, so it also reports when that actor is stuck.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping

from skep.domain.base import TaskId
from skep.domain.rows.outages import AGENT, NodeOutage
from skep.errors import Retryable
from skep.runtime.env import Env, Timer
from skep.worker.core.outages import OutageTracker

log = logging.getLogger(__name__)

# An engine is also pinged whenever one of its tasks starts or exits.
PERIOD_S = 5.0
# A ping takes a millisecond. A false alarm only makes new tasks prefer other nodes for a moment.
SLOW_PING_S = 1.0
# Limits the pings while many tasks start, and during an outage.
MIN_GAP_S = 0.25
NO_RESPONSE = "it does not respond"

Ping = Callable[[], Awaitable[None]]
"""Sends a request to an engine, and raises Retryable unless it responds in time."""


class OutageMonitor:
    """Pings the engines that have a daemon, and calls `on_change` with the node's outages."""

    def __init__(
        self,
        env: Env,
        pings: Mapping[str, Ping],
        on_change: Callable[[tuple[NodeOutage, ...]], None],
    ) -> None:
        self._env = env
        self._pings = pings
        self._on_change = on_change
        self._tracker = OutageTracker()
        self._reported: tuple[NodeOutage, ...] = ()
        self._requested = {engine: asyncio.Event() for engine in pings}
        self._timer: Timer | None = None
        self._watchers: list[asyncio.Task[None]] = []

    def start(self, check_agent: Callable[[], None]) -> None:
        """Start pinging the engines, and calling `check_agent` every `PERIOD_S`."""
        self._watchers = [
            self._env.spawn(f"outages/{AGENT}", self._repeat(check_agent)),
            *(self._env.spawn(f"outages/{name}", self._watch(name)) for name in self._pings),
        ]

    def stop(self) -> None:
        """Stop monitoring."""
        for watcher in self._watchers:
            watcher.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def ping_soon(self, engine: str) -> None:
        """Ping an engine without waiting for the next period."""
        if engine in self._requested:
            self._requested[engine].set()

    def suspect(self, engine: str) -> None:
        """Record that an engine has not responded to a request, until it responds to a ping."""
        if engine in self._requested:
            self.record(engine, NO_RESPONSE)
            self.ping_soon(engine)

    def find(self, component: str) -> NodeOutage | None:
        """Return a component's outage, or None if it is available."""
        return self._tracker.find(component)

    def record(
        self,
        component: str,
        failure: str,
        elapsed_s: float = 0.0,
        stale_task_ids: tuple[TaskId, ...] = (),
    ) -> None:
        """Record that a component has been failing for `elapsed_s`, or works if `failure` is ""."""
        if failure:
            since = self._env.now() - elapsed_s
            self._tracker.record_failure(component, failure, since, stale_task_ids)
        elif self._tracker.find(component) is None:
            return
        else:
            self._tracker.record_success(component)
        self._report()

    def _report(self) -> None:
        now = self._env.now()
        if self._timer is not None:
            self._timer.cancel()
        if (due := self._tracker.next_stage_at(now)) is not None:
            # A timer can fire slightly early.
            self._timer = self._env.clock.call_at(due + 0.01, self._report)
        if (outages := self._tracker.list_outages(now)) != self._reported:
            summary = [f"{item.component}:{item.stage.value}" for item in outages]
            reasons = "; ".join(item.reason for item in outages)
            log.warning("outages=%s why=%r", ",".join(summary) or "none", reasons)
            self._reported = outages
            self._on_change(outages)

    async def _repeat(self, check: Callable[[], None]) -> None:
        while True:
            await self._env.clock.sleep(self._env.until_tick(PERIOD_S))
            check()

    async def _watch(self, engine: str) -> None:
        env, requested = self._env, self._requested[engine]
        while True:
            was_requested = requested.is_set()
            requested.clear()
            await self._ping(engine)
            if was_requested or self.find(engine):
                await env.clock.sleep(MIN_GAP_S)
            if not self.find(engine):
                with contextlib.suppress(TimeoutError):
                    await env.clock.within(env.until_tick(PERIOD_S), requested.wait())

    async def _ping(self, engine: str) -> None:
        slow = self._env.clock.call_at(
            self._env.now() + SLOW_PING_S,
            lambda: self.record(engine, NO_RESPONSE, SLOW_PING_S),
        )
        try:
            await self._pings[engine]()
        except Retryable as error:
            self.record(engine, str(error))
        else:
            self.record(engine, "")
        finally:
            slow.cancel()
